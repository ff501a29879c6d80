//! Large writes reach each replica's disk once, and survive kills of the whole cluster.

use std::{
    fs,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_cli::{
    harness::{Daemon, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    observe::metric,
    scene::{IO_LIMIT, Scene, three_servers},
};

const BLOCK: usize = 4096;
const CHUNK: usize = 1 << 20;
const VOLUME_BYTES: usize = 32 * CHUNK;

/// A volume and its expected content.
struct Image {
    random: StdRng,
    bytes: Vec<u8>,
}

impl Image {
    fn new() -> Self {
        let seed = tidewater_proto::testing::seed();
        Self { random: StdRng::seed_from_u64(seed), bytes: vec![0; VOLUME_BYTES] }
    }

    /// Writes unique blocks. Returns them if the write was not acknowledged.
    fn write(&mut self, nbd: &mut NbdClient, range: Range<usize>) -> Result<(), Vec<u8>> {
        let mut data = vec![1; range.len()];
        data.chunks_mut(BLOCK).for_each(|block| self.random.fill(&mut block[..16]));
        if nbd.write(range.start as u64, &data, false).is_err() {
            return Err(data);
        }
        self.bytes[range].copy_from_slice(&data);
        Ok(())
    }

    /// Writes small and large ranges, often in sequence, and returns the offset and data of the first that fails.
    fn write_until_killed(&mut self, nbd: &mut NbdClient, count: &AtomicU64) -> (usize, Vec<u8>) {
        let mut start = 0;
        loop {
            if start == VOLUME_BYTES || self.random.random_bool(0.3) {
                start = self.random.random_range(0..VOLUME_BYTES / BLOCK) * BLOCK;
            }
            let end = (start + self.random.random_range(1..100) * BLOCK).min(VOLUME_BYTES);
            if let Err(data) = self.write(nbd, start..end) {
                return (start, data);
            }
            count.fetch_add(1, Relaxed);
            start = end;
        }
    }

    /// Reads the volume. Each block of the `unacknowledged` write may be old or new.
    fn check(&mut self, nbd: &mut NbdClient, (start, unacknowledged): &(usize, Vec<u8>)) {
        let mut found = vec![0; VOLUME_BYTES];
        for (chunk, at) in found.chunks_mut(CHUNK).zip((0..).step_by(CHUNK)) {
            nbd.read(at, chunk).expect("readable");
        }
        for (new, at) in unacknowledged.chunks(BLOCK).zip((*start..).step_by(BLOCK)) {
            if found[at..at + BLOCK] == *new {
                self.bytes[at..at + BLOCK].copy_from_slice(new);
            }
        }
        let wrong = found.chunks(BLOCK).zip(self.bytes.chunks(BLOCK)).position(|(a, b)| a != b);
        assert_eq!(wrong, None, "the first block that differs");
    }
}

fn first_chunkserver(scene: &Scene) -> Daemon {
    let is_chunkserver = |daemon: &Daemon| matches!(daemon, Daemon::Chunkserver(_));
    scene.cluster.daemons().find(is_chunkserver).expect("a chunkserver")
}

/// Bytes that the first chunkserver has sent to its disk.
fn written_bytes(scene: &Scene) -> usize {
    let pid = scene.cluster.pid(first_chunkserver(scene)).expect("running");
    let io = fs::read_to_string(format!("/proc/{pid}/io")).expect("readable");
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    bytes.expect("accounted").parse().expect("a number")
}

#[test]
fn large_writes_reach_the_disk_once_and_survive_kills_of_the_whole_cluster() {
    const WRITE: usize = 128 << 10;
    let mut scene = Scene::start(three_servers(16 << 20), VOLUME_BYTES as u64);
    let mut image = Image::new();
    let mut nbd = scene.nbd();
    // The first pass is sequential, and the other two visit every piece in a scattered order.
    let before = written_bytes(&scene);
    let pieces = VOLUME_BYTES / WRITE;
    for stride in [1, 37, 101] {
        for start in (0..pieces).map(|n| n * stride % pieces * WRITE) {
            assert!(image.write(&mut nbd, start..start + WRITE).is_ok(), "write at {start}");
        }
    }
    let ratio = (written_bytes(&scene) - before) as f64 / (3 * VOLUME_BYTES) as f64;
    assert!((1.0..1.4).contains(&ratio), "each byte was written {ratio:.2} times");
    let direct = r#"tidewater_large_write_bytes_total{path="direct"}"#;
    let counted = wait_until(direct, IO_LIMIT, || {
        let bytes = metric(&scene.cluster, first_chunkserver(&scene), direct) as usize;
        if bytes > 2 * VOLUME_BYTES { Ok(()) } else { Err(format!("{bytes} bytes")) }
    });
    counted.expect("the metric counts the writes");
    for _ in 0..3 {
        let count = AtomicU64::new(0);
        let unacknowledged = thread::scope(|scope| {
            let writer = scope.spawn(|| image.write_until_killed(&mut nbd, &count));
            let waited = wait_until("writes", 4 * IO_LIMIT, || match count.load(Relaxed) {
                200.. => Ok(()),
                some => Err(format!("{some} writes")),
            });
            scene.cluster.kill_all().expect("killed");
            waited.expect("the writer makes progress");
            writer.join().expect("no panic")
        });
        scene.cluster.start_all().expect("restarted");
        nbd = scene.nbd();
        image.check(&mut nbd, &unacknowledged);
    }
}
