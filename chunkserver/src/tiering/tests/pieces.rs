//! Pieces beside chunks. The replay itself asserts that hits find their pieces, that writes drop them, and that they fit.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    waits::{SETUP, passes, reads, scores},
    *,
};
use crate::{
    arm::Speed,
    tiering::{
        pieces::Source,
        replay::{Score, replay_hybrid},
    },
};

const PIECE: u64 = 64 << 10;

fn hybrid(requests: &[Request]) -> [Score; 2] {
    replay_hybrid(requests, SETUP, &|_| ())
}

fn model() -> Model {
    let mut model = Model::new([32, 0, 9_999], 1_000);
    model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
    model.policy.enable_pieces(32);
    model.step(STEP);
    model
}

/// Reads a block of volume 1, and completes its fill.
fn read(model: &mut Model, offset: u64) -> Source {
    let access = Access { segment: (1, 0), offset, bytes: BLOCK, is_read: true };
    let mut source = Source::Chunk;
    model.policy.access_routed(model.now, &access, &model.chunks, |_, routed| source = routed);
    if let Source::Fill(run) = &source {
        run.ids().for_each(|id| model.policy.loaded(id));
    }
    model.policy.take_dropped();
    model.step(STEP);
    source
}

#[test]
fn a_miss_fills_its_piece_until_a_write_or_the_removal_of_its_segment() {
    let mut model = model();
    assert!(matches!(read(&mut model, PIECE), Source::Fill(run) if run.pieces == (1..2)));
    assert_eq!(read(&mut model, PIECE + BLOCK), Source::Pieces);
    read(&mut model, CHUNK_BYTES);
    model.access(1, CHUNK_BYTES, BLOCK, false);
    assert_eq!(model.policy.take_dropped().len(), 1);
    model.policy.remove_segment((1, 0));
    assert!(model.policy.take_dropped().iter().any(|id| id.piece == 1));
}

#[test]
fn pins_take_precedence_over_pieces() {
    let mut model = model();
    model.rule(1, Rule { pin: Some(2), ..Rule::default() });
    assert_eq!(read(&mut model, 0), Source::Chunk);
    model.rule(2, Rule { pin: Some(0), ..Rule::default() });
    model.wait(3);
    assert_eq!(model.count(2, 0..1_000, 0), 32);
}

#[test]
fn a_miss_learns_to_read_the_neighbours_that_follow_it() {
    for gap_us in [0, 50_000] {
        // Each chunk is visited once, and read backwards, so that it is no stream.
        let mut requests = reads((0..600).flat_map(|chunk| [3 * chunk; 3]), 4_096, gap_us);
        for (request, piece) in requests.iter_mut().zip([6, 5, 4].into_iter().cycle()) {
            request.offset += piece * PIECE;
        }
        let [_, score] = hybrid(&requests);
        assert!(score.slow_read_ratio < 0.34 && score.bytes_moved < 300 * CHUNK_BYTES, "{score:?}");
    }
}

#[test]
fn pieces_are_loaded_in_the_order_of_earlier_misses() {
    let setup = Setup { fast_share: 0.01, ..SETUP };
    let [with, without] = replay_hybrid(&reads(passes(), 4_096, 30_000), setup, &|_| ());
    assert!(3 * with.mean_wait < without.mean_wait, "{with:?} {without:?}");
}

#[test]
fn streams_and_written_data_keep_the_benefit_of_chunks() {
    let mut stream = reads([0; 2_000], PIECE as u32, 2_000);
    (0..).zip(&mut stream).for_each(|(number, request)| request.offset = number * PIECE);
    let mut rewritten = reads((0..200).chain((0..2_000).map(|n| n / 2 % 5)), 4_096, 30_000);
    rewritten.iter_mut().step_by(2).for_each(|request| request.is_read = false);
    for requests in [stream, rewritten] {
        let [chunks] = scores(&requests, ["tidewater"]);
        let [both, _] = hybrid(&requests);
        assert!(both.mean_wait <= chunks.mean_wait, "{both:?} {chunks:?}");
    }
}

#[test]
fn flash_goes_to_the_side_whose_misses_it_would_prevent() {
    let mut model = model();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..5_000 {
        read(&mut model, random.random_range(0..600) * CHUNK_BYTES);
    }
    assert!(model.policy.reserved(0) > 28, "{}", model.policy.reserved(0));
    for chunk in 900..1_000 {
        model.access(1, chunk * CHUNK_BYTES, BLOCK, false);
        read(&mut model, chunk * CHUNK_BYTES);
    }
    assert!((1..12).contains(&model.policy.reserved(0)), "{}", model.policy.reserved(0));
}

#[test]
fn pieces_yield_to_chunks_under_uniform_reads_and_return_for_scattered_ones() {
    let mut model = model();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..6_000 {
        read(&mut model, random.random_range(0..16_000) * PIECE);
    }
    assert_eq!(model.policy.reserved(0), 0);
    let hits = passes()
        .into_iter()
        .filter(|chunk| read(&mut model, chunk * CHUNK_BYTES) == Source::Pieces);
    assert!(hits.count() > 600);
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
        replay_hybrid(&requests, Setup { fast_share, ..SETUP }, &|_| ());
    }
}
