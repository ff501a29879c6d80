//! Seeded synthetic loads.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{CHUNK_BYTES, Request};

const BLOCK: u64 = 4_096;

/// A trace under construction.
pub(super) struct Load {
    random: StdRng,
    /// The mean time between two operations.
    gap_us: u64,
    now_us: u64,
    requests: Vec<Request>,
}

impl Load {
    pub(super) fn new(seed: u64, gap_us: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), gap_us, now_us: 0, requests: Vec::new() }
    }

    /// Adds an operation, which accesses `length` bytes in requests of `bytes` without a pause.
    fn push(&mut self, start: u64, length: u64, bytes: u64, is_read: bool) {
        self.now_us += self.random.random_range(0..=2 * self.gap_us);
        for offset in (start..start + length).step_by(bytes as usize) {
            let bytes = bytes.min(start + length - offset) as u32;
            self.requests.push(Request { time_us: self.now_us, offset, bytes, volume: 0, is_read });
        }
    }

    fn push_block(&mut self, chunk: u64, is_read: bool) {
        let block = self.random.random_range(0..CHUNK_BYTES / BLOCK);
        self.push(chunk * CHUNK_BYTES + block * BLOCK, BLOCK, BLOCK, is_read);
    }

    /// Reads an object of 2 to 8 MiB.
    fn push_object(&mut self, object: u64, bytes: u64) {
        self.push(object * 16 * CHUNK_BYTES, (2 + object % 7) * CHUNK_BYTES, bytes, true);
    }

    /// One of `count` items, with a probability of about one over its rank. Popular items are not adjacent.
    fn zipf(&mut self, count: u64) -> u64 {
        let rank = (count as f64).powf(self.random.random()) as u64;
        rank * 7_919 % count
    }

    /// Objects are read whole, in requests of `bytes`. Half of the reads repeat one of the last 200.
    pub(super) fn returning_objects(mut self, bytes: u64) -> Vec<Request> {
        let mut order = Vec::new();
        for new in 0..3_000 {
            let returns = new >= 200 && self.random.random();
            let object =
                if returns { order[new - self.random.random_range(20..200)] } else { new as u64 };
            order.push(object);
            self.push_object(object, bytes);
        }
        self.requests
    }

    /// Objects of a lasting popularity are read whole, in requests of `bytes`.
    pub(super) fn popular_objects(mut self, bytes: u64) -> Vec<Request> {
        for _ in 0..3_000 {
            let object = self.zipf(1_000);
            self.push_object(object, bytes);
        }
        self.requests
    }

    /// Nine in ten reads go to 100 of 2,000 chunks, and those change after each `period` reads.
    pub(super) fn shifting(mut self, period: u64) -> Vec<Request> {
        for number in 0..20_000 {
            let chunk = if self.random.random_bool(0.9) {
                (number / period * 100 + self.random.random_range(0..100)) * 7_919 % 2_000
            } else {
                self.random.random_range(0..2_000)
            };
            self.push_block(chunk, true);
        }
        self.requests
    }

    /// A scan of 1,500 chunks in requests of `bytes` repeats beside random reads of a hot set.
    pub(super) fn scans(mut self, bytes: u64) -> Vec<Request> {
        for number in 0..10_000 {
            let chunk = self.zipf(300);
            self.push_block(chunk, true);
            self.push(
                300 * CHUNK_BYTES + number * bytes % (1_500 * CHUNK_BYTES),
                bytes,
                bytes,
                true,
            );
        }
        self.requests
    }

    /// Blocks of chunks of a lasting popularity are read, or written with the probability `writes`.
    pub(super) fn skewed(mut self, writes: f64) -> Vec<Request> {
        for _ in 0..20_000 {
            let chunk = self.zipf(2_000);
            let is_write = self.random.random_bool(writes);
            self.push_block(chunk, !is_write);
        }
        self.requests
    }

    /// Each chunk is written once, and read a few times soon afterwards.
    pub(super) fn queue(mut self) -> Vec<Request> {
        for chunk in 100..3_000 {
            self.push(chunk * CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, false);
            for _ in 0..3 {
                let age = self.random.random_range(5..100);
                self.push_block(chunk - age, true);
            }
        }
        self.requests
    }

    /// A report reads the same 570 blocks of 330 chunks twelve times.
    pub(super) fn report(mut self) -> Vec<Request> {
        for _ in 0..570 {
            let chunk = self.random.random_range(0..330);
            self.push_block(chunk, true);
        }
        let pass = |number: u64| {
            let time_us = number * 6_000_000;
            self.requests.iter().map(move |&request| Request { time_us, ..request })
        };
        (0..12).flat_map(pass).collect()
    }
}
