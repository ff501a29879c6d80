//! Pieces beside chunks.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{waits::passes, *};
use crate::{arm::Speed, tiering::pieces::PieceScope};

const PIECE: u64 = 64 << 10;

fn model() -> Model {
    model_with(32, 32)
}

/// A model with `flash` slots, of which pieces may fill `piece_slots`.
fn model_with(flash: u64, piece_slots: u64) -> Model {
    let mut model = Model::new([flash, 0, 9_999], 1_000);
    model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
    model.policy.enable_pieces(piece_slots);
    model.step(STEP);
    model
}

fn pieces(model: &mut Model) -> &mut PieceCache {
    model.policy.pieces.as_mut().unwrap()
}

/// The slots that promotions leave to pieces.
fn reserved(model: &Model) -> u64 {
    PieceScope::new(model.policy.pieces.as_deref(), &model.policy.inventory).slots()
}

/// Reads a block of volume 1, and completes its fill.
fn read(model: &mut Model, offset: u64) -> Source {
    read_and_pause(model, offset, STEP)
}

fn read_and_pause(model: &mut Model, offset: u64, pause: Duration) -> Source {
    let access = Access { segment: (1, 0), offset, bytes: BLOCK, is_read: true };
    let source = model.request(&access);
    pieces(model).take_dropped();
    model.step(pause);
    source
}

#[test]
fn a_miss_fills_its_piece_until_a_write_or_the_removal_of_its_segment() {
    let mut model = model();
    assert!(matches!(read(&mut model, PIECE), Source::Fill(run) if run.pieces == (1..2)));
    assert_eq!(read(&mut model, PIECE + BLOCK), Source::Pieces);
    read(&mut model, CHUNK_BYTES);
    model.access(1, CHUNK_BYTES, BLOCK, false);
    assert_eq!(pieces(&mut model).take_dropped().len(), 1);
    model.policy.remove_segment((1, 0));
    assert!(pieces(&mut model).take_dropped().iter().any(|id| id.piece == 1));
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
fn pins_and_quotas_bind_while_the_shard_follows_lru() {
    let mut model = model();
    for volume in [3, 4] {
        model.policy.inventory.add_segment((volume, 0));
        (0..8).for_each(|chunk| model.put(id(volume, chunk), 2));
    }
    let mut hits = 0;
    for chunk in 0..1_000 {
        let quota_ratio = Some(2.0 / model.census(4).demand.max(1.0));
        model.policy.set_rules(|volume| match volume {
            2 => Rule { pin: Some(2), ..Rule::default() },
            3 => Rule { pin: Some(0), ..Rule::default() },
            4 => Rule { quota_ratio, ..Rule::default() },
            _ => Rule::default(),
        });
        // Only LRU promotes a chunk for a single write.
        model.access(1, chunk * CHUNK_BYTES, BLOCK, false);
        hits += usize::from(model.access(1, chunk.saturating_sub(5) * CHUNK_BYTES, BLOCK, true));
        model.heat(&[2, 4], chunk % 8..chunk % 8 + 1, 1);
    }
    assert!(hits > 800, "{hits} hits");
    assert_eq!([2, 3, 4].map(|volume| model.count(volume, 0..8, 0)), [0, 8, 2]);
}

#[test]
fn flash_goes_to_the_side_whose_misses_it_would_prevent() {
    let mut model = model();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..5_000 {
        read(&mut model, random.random_range(0..600) * CHUNK_BYTES);
    }
    assert!(reserved(&model) > 28, "{}", reserved(&model));
    for chunk in 900..1_000 {
        model.access(1, chunk * CHUNK_BYTES, BLOCK, false);
        read(&mut model, chunk * CHUNK_BYTES);
    }
    assert!((1..12).contains(&reserved(&model)), "{}", reserved(&model));
}

/// Issues random reads to volume 1 over a working set larger than the flash, so that the piece cache grows to its limit.
fn crowd_flash(model: &mut Model, random: &mut StdRng, reads: usize) {
    for _ in 0..reads {
        let piece = random.random_range(0..1_000) * 16 + random.random_range(0..2);
        read(model, piece * PIECE);
    }
}

#[test]
fn a_stream_gets_flash_beside_pieces_on_a_partly_usable_device() {
    // Only 100 of the device's 200 slots are usable. The first case models other shards or the write reserve
    // taking the rest, and the second pins 100 chunks.
    for (flash, pinned) in [(100, 0), (200, 100)] {
        let mut model = model_with(flash, 200);
        model.policy.inventory.add_segment((3, 0));
        model.rule(3, Rule { pin: Some(0), ..Rule::default() });
        (0..pinned).for_each(|chunk| model.put(id(3, chunk), 0));
        crowd_flash(&mut model, &mut StdRng::seed_from_u64(1), 10_000);
        let hits = (0..400).filter(|part| model.access(2, part * 4 * PIECE, 4 * PIECE, true));
        let hits = hits.count();
        assert!(hits > 300, "{hits} of 400 reads hit, with {pinned} pinned chunks");
    }
}

#[test]
fn a_forecast_peak_takes_up_to_half_of_the_flash_from_pieces() {
    for (working_set, warmed) in [(20, 20), (80, 50)] {
        let mut model = model_with(100, 100);
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..4 {
            model.heat(&[2], 0..working_set, 2);
            model.wait(30);
        }
        crowd_flash(&mut model, &mut random, 10_000);
        assert!(model.count(2, 0..working_set, 0) < 10);

        model.rule(2, Rule { prewarm: true, ..Rule::default() });
        crowd_flash(&mut model, &mut random, 1_000);
        assert_eq!(model.count(2, 0..working_set, 0), warmed);
        assert!(pieces(&mut model).room() <= 100 - warmed as u64);

        model.rule(2, Rule::default());
        crowd_flash(&mut model, &mut random, 10_000);
        assert!(reserved(&model) > 90, "{}", reserved(&model));
    }
}

#[test]
fn pieces_yield_to_chunks_under_uniform_reads_and_return_for_scattered_ones() {
    let mut model = model();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..6_000 {
        read(&mut model, random.random_range(0..16_000) * PIECE);
    }
    assert_eq!(reserved(&model), 0);
    let hits = passes()
        .into_iter()
        .filter(|chunk| read(&mut model, chunk * CHUNK_BYTES) == Source::Pieces);
    assert!(hits.count() > 600);
}

/// Returns the offset of piece number `position` in each of the first `count` chunks, in shuffled order.
fn scattered(count: u64, position: u64) -> Vec<u64> {
    let mut offsets: Vec<_> = (0..count).map(|n| n * CHUNK_BYTES + position * PIECE).collect();
    offsets.shuffle(&mut StdRng::seed_from_u64(position));
    offsets
}

/// Reads each offset once, and returns the number of hits.
fn hits(model: &mut Model, offsets: &[u64]) -> usize {
    offsets.iter().filter(|&&offset| read(model, offset) == Source::Pieces).count()
}

#[test]
fn a_loop_that_exceeds_the_flash_keeps_most_of_its_pieces_until_the_load_changes() {
    let mut model = model();
    model.rule(1, Rule { no_prediction: true, ..Rule::default() });
    // The flash holds 512 pieces.
    let long_loop = scattered(640, 0);
    let passes: Vec<_> = (0..16).map(|_| hits(&mut model, &long_loop)).collect();
    assert!(passes[4..].iter().all(|&hits| hits > 400), "{passes:?}");

    let short_loop = scattered(400, 8);
    let passes: Vec<_> = (0..6).map(|_| hits(&mut model, &short_loop)).collect();
    assert_eq!(passes[5], 400, "{passes:?}");
}

#[test]
fn a_load_does_not_evict_the_piece_whose_read_has_just_begun() {
    let mut model = model();
    let offsets = scattered(640, 0);
    // Run the loop without prediction first, so that the cache detects it and makes new pieces transient.
    model.rule(1, Rule { no_prediction: true, ..Rule::default() });
    hits(&mut model, &offsets.repeat(4));
    model.rule(1, Rule::default());
    let mut loads = 0;
    for &offset in offsets.iter().cycle().take(8 * offsets.len()) {
        read(&mut model, offset);
        if let Some(run) = model.policy.next_load(model.now) {
            loads += 1;
            run.ids().for_each(|id| pieces(&mut model).loaded(id));
        }
        let piece = PieceId { segment: (1, 0), piece: (offset / PIECE) as u32 };
        assert!(!pieces(&mut model).take_dropped().contains(&piece), "after {loads} loads");
    }
    assert!(loads > 200, "{loads} loads");
}

#[test]
fn a_scan_that_outruns_its_read_ahead_does_not_replace_the_pieces() {
    let mut model = model();
    read(&mut model, 900 * CHUNK_BYTES);
    for offset in (0..200).map(|chunk| chunk * CHUNK_BYTES) {
        let scan = Access { segment: (1, 0), offset, bytes: CHUNK_BYTES, is_read: true };
        model.policy.access(model.now, &scan, &model.chunks);
    }
    assert_eq!(read(&mut model, 900 * CHUNK_BYTES), Source::Pieces);
}

#[test]
fn a_new_rule_drops_the_pieces_that_would_evade_it() {
    let mut model = model();
    read(&mut model, 0);
    model.rule(1, Rule { pin: Some(2), ..Rule::default() });
    assert_eq!(pieces(&mut model).take_dropped().len(), 1);
    assert_eq!(reserved(&model), 0);
}

#[test]
fn flash_that_can_hold_all_slow_chunks_gets_no_pieces() {
    assert_eq!(read(&mut model_with(2_000, 2_000), 0), Source::Chunk);
}

#[test]
fn chunks_use_the_flash_that_the_memory_for_pieces_cannot_cover() {
    let mut model = model_with(300, 2);
    for chunk in passes() {
        read(&mut model, chunk * CHUNK_BYTES);
    }
    assert!(model.count(1, 0..200, 0) > 150, "{}", model.count(1, 0..200, 0));
}

#[test]
fn a_chunk_is_promoted_once_all_its_pieces_are_in_use() {
    let mut model = model();
    for _ in 0..5 {
        for piece in (0..16).rev() {
            read(&mut model, piece * PIECE);
            read(&mut model, 5 * CHUNK_BYTES + piece / 2 * PIECE);
        }
        model.wait(2);
    }
    assert_eq!([0, 5].map(|chunk| model.chunks.tier(id(1, chunk))), [Some(0), Some(2)]);
}

#[test]
fn a_working_set_that_fits_moves_whole_after_its_pieces_took_the_flash() {
    for seed in 0..20 {
        let mut model = model_with(17, 24);
        // A secondary replica starts with 6 of the 17 flash slots. The 15 MiB working set does not fit into the
        // other 11, so some of its pieces are evicted and enter the ghost list.
        model.chunks.secondary = Some(2);
        (0..6).for_each(|chunk| model.put(id(2, chunk), 0));
        model.wait(1);
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..5_000 {
            // Reads arrive faster than a background load completes, so each miss also fetches the adjacent pieces.
            // That brings evicted pieces back to flash without a miss of their own.
            read_and_pause(&mut model, random.random_range(0..15 * 256) * BLOCK, STEP / 3);
        }
        assert_eq!(model.count(1, 0..15, 0), 15, "seed {seed}");
        assert_eq!(reserved(&model), 0, "seed {seed}");
    }
}

#[test]
fn a_secondary_warms_all_its_flash_with_chunks() {
    let mut primary = model();
    for _ in 0..6 {
        for chunk in 0..30 {
            read(&mut primary, chunk * 7 % 30 * 3 * CHUNK_BYTES);
        }
        primary.wait(1);
    }
    assert_eq!(primary.count(1, 0..1_000, 0), 0);
    let heat = primary.policy.export((1, 0), primary.now).unwrap();
    for has_pieces in [true, false] {
        let mut secondary = model();
        if !has_pieces {
            secondary.policy.pieces = None;
        }
        secondary.chunks.secondary = Some(1);
        secondary.policy.import((1, 0), &heat, secondary.now, &secondary.chunks);
        secondary.wait(5);
        assert_eq!(secondary.count(1, 0..1_000, 0), 30);
        assert_eq!(secondary.policy.has_history((1, 0)), has_pieces);
    }
}

#[test]
fn new_chunks_do_not_displace_pieces_while_they_can_be_demoted() {
    let mut model = model();
    for chunk in 0..16 {
        model.put(id(2, chunk), 0);
    }
    model.wait(1);
    for chunk in 0..64 {
        read(&mut model, chunk * 27 % 64 * CHUNK_BYTES);
    }
    for chunk in 16..32 {
        model.put(id(2, chunk), 0);
    }
    model.step(STEP);
    assert!(pieces(&mut model).take_dropped().is_empty());
    assert!(model.used[0] <= 28, "{:?}", model.used);
}
