//! Moves on a disk with one arm, where they delay reads.

use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::*;
use crate::{arm::Speed, tiering::waits::Waits};

/// Eight passes over 200 chunks in one scattered order.
pub(super) fn passes() -> Vec<u64> {
    let mut order: Vec<_> = (0..200).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    order.repeat(8)
}

/// A model with a hard disk, on which volume 1 has been read without pause.
fn contended() -> Model {
    let mut model = Model::new([20, 0, 2_000], 500);
    model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
    for chunk in 0..100 {
        model.access(1, chunk * 7 % 100 * CHUNK_BYTES, BLOCK, true);
    }
    model
}

#[test]
fn a_guess_does_not_evict_the_chunk_that_its_reader_has_just_reached() {
    let mut model = Model::new([20, 0, 999], 200);
    let mut evicted = 0;
    for (number, pair) in passes().windows(2).enumerate() {
        // Half of the chunks are read twice at once, which makes them more frequent without favouring recency.
        let offset = pair[1] * CHUNK_BYTES;
        if pair[1] % 2 == 0 {
            let read = Access { segment: (1, 0), offset, bytes: BLOCK, is_read: true };
            model.policy.access(model.now, &read, &model.chunks);
        }
        model.access(1, offset, BLOCK, true);
        evicted += usize::from(number >= 1_400 && model.chunks.tier(id(1, pair[0])) != Some(0));
    }
    assert!(evicted < 20, "{evicted} of 200 chunks");
}

#[test]
fn the_time_saved_excludes_waits_caused_by_prefetching() {
    let saved = |copies: bool| {
        let mut model = Model::new([20, 0, 999], 200);
        model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
        for chunk in passes() {
            model.step(4 * STEP);
            // A read of volume 2 arrives just as a guess starts to occupy the disk.
            let guessed = (0..200)
                .map(|chunk| id(1, chunk))
                .find(|&id| model.policy.prefetcher.is_guessed(id));
            if let Some(chunk) = guessed.filter(|_| copies) {
                model.policy.copies(model.now, Move { chunk, from: 2, to: 0 });
            }
            model.rule(2, Rule { pin: Some(2), no_prediction: true, ..Rule::default() });
            model.access(2, 0, BLOCK, true);
            model.step(4 * STEP);
            model.access(1, chunk * CHUNK_BYTES, BLOCK, true);
        }
        model.policy.benefit(1)
    };
    let free = saved(false);
    let charged = saved(true);
    // Guesses that save nothing are soon suspended.
    assert!(
        free.early_reads > 500 && (10..100).contains(&charged.early_reads),
        "{free:?} {charged:?}"
    );
    assert_eq!(free.saved, Speed::HDD.seek * free.early_reads as u32);
    assert!(charged.saved < Speed::HDD.seek * charged.early_reads as u32 / 10, "{charged:?}");
}

#[test]
fn a_guess_is_charged_for_its_move_only_once() {
    let mut waits = Waits::default();
    waits.timing = Timing { speed: Speed::HDD, latency: Duration::ZERO };
    waits.copy(Duration::ZERO, id(1, 0), true, false);
    // The device is faster than its model, so all of these reads arrive before the modelled end of the move.
    let delay = |number: u64| waits.slow_read(Duration::from_millis(number), number << 30, BLOCK).1;
    let charged: Duration = (1..6).map(delay).sum();
    assert!(!charged.is_zero() && charged <= Speed::HDD.random(CHUNK_BYTES), "{charged:?}");
}

#[test]
fn guesses_continue_if_their_reader_waits_only_for_the_end_of_the_promotion() {
    let guesses = |joins: bool| {
        let mut model = Model::new([20, 0, 999], 200);
        model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
        for chunk in passes().into_iter().map(|chunk| id(1, chunk)) {
            model.now += 4 * STEP;
            // The reader arrives after 10 of the 15 ms for which a promotion reads.
            let started = model.policy.choose_move(model.now, true);
            let moves = started.map(|(first, eviction)| eviction.into_iter().chain([first]));
            let moves: Vec<_> = moves.into_iter().flatten().collect();
            for &started in &moves {
                model.policy.started(started);
                if started.to == 0 {
                    model.policy.copies(model.now, started);
                    model.chunks.promoting = joins.then_some(started.chunk);
                }
            }
            model.now += STEP;
            let offset = u64::from(chunk.chunk) * CHUNK_BYTES;
            let read = Access { segment: chunk.segment, offset, bytes: BLOCK, is_read: true };
            model.policy.access(model.now, &read, &model.chunks);
            model.chunks.promoting = None;
            for moved in moves {
                model.put(moved.chunk, moved.to);
                model.policy.finished(moved, true, STEP);
            }
            model.update();
        }
        model.policy.benefit(1).promotions
    };
    let joined = guesses(true);
    let repeated = guesses(false);
    assert!(joined > 1_000 && repeated < 200, "{joined} and {repeated} guesses");
}

#[test]
fn promotions_of_unread_chunks_wait_for_idle_time_unless_prewarming() {
    for prewarm in [false, true] {
        let mut model = contended();
        model.rule(2, Rule { prewarm, ..Rule::default() });
        for step in 0..300 {
            model.access(1, (100 + step * 7 % 400) * CHUNK_BYTES, BLOCK, true);
            let write = Access { segment: (2, 0), offset: 0, bytes: BLOCK, is_read: false };
            model.policy.access(model.now, &write, &model.chunks);
        }
        assert_eq!(model.count(2, 0..1, 0), usize::from(prewarm));
        model.wait(3);
        assert_eq!(model.count(2, 0..1, 0), 1);
    }
}

#[test]
fn the_demotion_of_new_data_does_not_stop_prefetching() {
    let mut model = Model::new([20, 0, 999], 200);
    model.policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
    for chunk in 0..200 {
        model.policy.copies(model.now, Move { chunk: id(1, chunk), from: 0, to: 2 });
    }
    model.wait(10);
    for chunk in passes().into_iter().take(400) {
        model.step(Duration::from_millis(15));
        model.access(1, chunk * CHUNK_BYTES, BLOCK, true);
    }
    assert!(model.policy.benefit(1).early_reads > 100, "{:?}", model.policy.benefit(1));
}
