//! Pieces beside chunks. The replay itself asserts that hits find their pieces, that writes drop them, and that they fit.

use proptest::prelude::{ProptestConfig, proptest};

use super::*;

const PIECE: u64 = 64 << 10;

/// The scores with pieces, with prediction and without it.
fn hybrid(requests: &[Request], setup: Setup) -> [Score; 2] {
    [replay(requests, setup).scores[0], replay_parts(requests, setup, &|_| ())[1]]
}

#[test]
fn a_miss_learns_to_read_the_neighbours_that_follow_it() {
    for gap_us in [0, 50_000] {
        // Each chunk is visited once, and read backwards, so that it is no stream.
        let mut requests = reads((0..600).flat_map(|chunk| [3 * chunk; 3]), 4_096, gap_us);
        for (request, piece) in requests.iter_mut().zip([6, 5, 4].into_iter().cycle()) {
            request.offset += piece * PIECE;
        }
        let [_, score] = hybrid(&requests, SETUP);
        assert!(score.slow_read_ratio < 0.34 && score.bytes_moved < 300 * CHUNK_BYTES, "{score:?}");
    }
}

#[test]
fn pieces_are_loaded_in_the_order_of_earlier_misses() {
    let setup = Setup { fast_share: 0.01, ..SETUP };
    let [with, without] = hybrid(&reads(passes(), 4_096, 30_000), setup);
    assert!(3 * with.mean_wait < without.mean_wait, "{with:?} {without:?}");
}

#[test]
fn streams_and_written_data_keep_the_benefit_of_chunks() {
    let mut stream = reads([0; 2_000], PIECE as u32, 2_000);
    (0..).zip(&mut stream).for_each(|(number, request)| request.offset = number * PIECE);
    let mut rewritten = reads((0..200).chain((0..2_000).map(|n| n / 2 % 5)), 4_096, 30_000);
    rewritten.iter_mut().step_by(2).for_each(|request| request.is_read = false);
    for requests in [stream, rewritten] {
        let [chunks] = scores(&requests, ["chunks-only"]);
        let [both, _] = hybrid(&requests, SETUP);
        assert!(both.mean_wait <= chunks.mean_wait, "{both:?} {chunks:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn any_trace_keeps_the_pieces_consistent_with_the_store(
        seed: u64,
        chunks in 1_u64..100,
        fast_share in 0.01..0.6,
        gap_us in 1_u64..100_000,
    ) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut requests = Vec::new();
        let mut end = 0;
        for _ in 0..500 {
            // The range spans two segments.
            let anywhere = 1_020 * CHUNK_BYTES + random.random_range(0..chunks * CHUNK_BYTES);
            let offset = if random.random_bool(0.5) { end } else { anywhere };
            let bytes = 1 << random.random_range(9..22);
            end = offset + u64::from(bytes);
            requests.push(Request { time_us: 0, offset, bytes, volume: 0, is_read: random.random_bool(0.8) });
        }
        let mut requests = requests.repeat(4);
        (0..).zip(&mut requests).for_each(|(number, request)| request.time_us = number * gap_us);
        hybrid(&requests, Setup { fast_share, ..SETUP });
    }
}
