//! Moves of whole chunks on a disk with one arm, where they delay reads.

use super::*;

#[test]
fn predicted_chunks_are_prefetched_only_if_the_reader_leaves_idle_time() {
    let compared =
        |gap_us| scores(&reads(passes(), 4_096, gap_us), ["chunks-only", "no-prediction"]);
    let [with, without] = compared(25_000);
    assert!(10 * with.mean_wait < without.mean_wait, "{with:?} {without:?}");
    let [with, without] = compared(0);
    assert_eq!((with.mean_wait, with.bytes_moved), (without.mean_wait, without.bytes_moved));
}

#[test]
fn guesses_that_come_true_by_chance_are_rarely_followed() {
    let mut random = StdRng::seed_from_u64(1);
    // The cold chunks only size the flash, at half of the hot ones.
    let chunks = (40..200).chain((0..10_000).map(|_| random.random_range(0..40)));
    let [with, without] = scores(&reads(chunks, 4_096, 30_000), ["chunks-only", "no-prediction"]);
    // About 5,000 reads miss.
    assert!(with.bytes_moved < without.bytes_moved + 50 * CHUNK_BYTES, "{with:?} {without:?}");
}

#[test]
fn misses_are_not_promoted_if_that_costs_more_than_their_reuse_saves() {
    // A quarter of the chunks are read a second time, soon after the first.
    let chunks = (0..4_000).flat_map(|n| [Some(2 * n + 20), (n % 4 == 0).then_some(2 * n)]);
    let requests = reads(chunks.flatten(), 4_096, 0);
    let [own, chunks, lru] = scores(&requests, ["tidewater", "chunks-only", "lru"]);
    assert!(chunks.slow_disk_time < 1.2, "{chunks:?}");
    assert!(own.slow_disk_time < 1.2 && lru.slow_disk_time > 2.0, "{own:?} {lru:?}");
}
