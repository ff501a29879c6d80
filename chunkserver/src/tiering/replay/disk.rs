//! The time that a rotating disk would spend on the slow tier's reads and moves.

use super::{CHUNK_BYTES, Request};

const SEEK_SECONDS: f64 = 0.008;
const BYTES_PER_SECOND: f64 = 150e6;

#[derive(Default)]
pub(super) struct Disk {
    /// The volume and offset at which the last read ended.
    head: Option<(u32, u64)>,
    pub(super) seconds: f64,
}

impl Disk {
    pub(super) fn read(&mut self, request: &Request) {
        let seeks = self.head != Some((request.volume, request.offset));
        self.seconds += f64::from(u8::from(seeks)) * SEEK_SECONDS;
        self.seconds += f64::from(request.bytes) / BYTES_PER_SECOND;
        self.head = Some((request.volume, request.offset + u64::from(request.bytes)));
    }

    pub(super) fn move_chunks(&mut self, chunks: u64) {
        self.seconds += chunks as f64 * (SEEK_SECONDS + CHUNK_BYTES as f64 / BYTES_PER_SECOND);
    }
}
