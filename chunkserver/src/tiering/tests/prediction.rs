//! Prediction of reads from their earlier order.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::*;
use crate::tiering::{
    heat::ticks,
    history::{ENTRIES_MAX, History},
};

const CHUNKS: u64 = 200;

fn model() -> Model {
    Model::new([20, 0, 999], CHUNKS)
}

fn shuffled(seed: u64) -> Vec<u64> {
    let mut order: Vec<_> = (0..CHUNKS).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    order
}

/// Reads a block of each chunk of volume 1 in this order, and returns how many reads were slow.
fn slow_reads(model: &mut Model, order: &[u64]) -> usize {
    model.wait(30);
    order.iter().filter(|&&chunk| !model.access(1, chunk * CHUNK_BYTES, BLOCK, true)).count()
}

fn trained(order: &[u64]) -> Model {
    let mut model = model();
    for _ in 0..3 {
        slow_reads(&mut model, order);
    }
    model
}

#[test]
fn repeated_order_is_promoted_ahead_of_its_reads() {
    let order = shuffled(1);
    let mut model = trained(&order);
    let before = model.policy.benefit(1);
    let slow = slow_reads(&mut model, &order);
    let after = model.policy.benefit(1);
    assert!(slow < 20, "{slow} slow reads");
    assert!(after.early_reads - before.early_reads > 150 && after.wasted < 30, "{after:?}");
    assert_eq!(model.policy.benefit(2), Benefit::default());
}

#[test]
fn rule_turns_prediction_off() {
    let order = shuffled(1);
    let mut model = trained(&order);
    model.rule(1, Rule { no_prediction: true, ..Rule::default() });
    let before = model.policy.benefit(1).promotions;
    assert!(slow_reads(&mut model, &order) >= 180);
    assert_eq!(model.policy.benefit(1).promotions, before);
}

#[test]
fn prefetching_stops_when_the_read_order_no_longer_repeats() {
    let mut model = trained(&shuffled(1));
    for seed in 2..6 {
        slow_reads(&mut model, &shuffled(seed));
    }
    let before = model.policy.benefit(1).promotions;
    for seed in 6..10 {
        slow_reads(&mut model, &shuffled(seed));
    }
    let promotions = model.policy.benefit(1).promotions - before;
    assert!(promotions < 20, "{promotions} promotions in 800 reads");
}

#[test]
fn uniform_random_reads_cause_no_speculative_promotion() {
    let mut model = model();
    let mut random = StdRng::seed_from_u64(1);
    let order: Vec<_> = (0..5_000).map(|_| random.random_range(0..CHUNKS)).collect();
    slow_reads(&mut model, &order);
    assert_eq!(model.policy.benefit(1).promotions, 0);
}

#[test]
fn correct_guesses_are_suspended_while_they_save_nothing_and_then_resume() {
    let mut predictor = Predictor::default();
    predictor.miss_cost = STEP;
    // Follows every guess, each of which delays a read. Returns the number of guesses.
    let mut play = |passes: usize, delay: Duration| {
        let before = predictor.benefit(1).promotions;
        for chunk in shuffled(1).repeat(passes) {
            let is_miss = !predictor.is_unread(id(1, chunk));
            for guess in predictor.read(id(1, chunk), is_miss, 1_024, Terms::FREE, |_| true) {
                if !predictor.is_unread(guess) {
                    predictor.promoted(guess);
                    predictor.delayed(1, delay);
                }
            }
        }
        predictor.benefit(1).promotions - before
    };
    let futile = play(30, STEP);
    assert!((1..400).contains(&futile), "{futile} guesses in 6,000 reads");
    play(30, Duration::ZERO);
    assert_eq!(play(1, Duration::ZERO), CHUNKS);
}

#[test]
fn imported_history_predicts_the_first_pass() {
    let order = shuffled(1);
    let source = trained(&order);
    let slow_after = |bytes: Option<Vec<u8>>| {
        let mut model = model();
        model.policy.import((1, 0), &bytes.unwrap(), model.now, &model.chunks);
        slow_reads(&mut model, &order)
    };
    let with = slow_after(source.policy.export((1, 0), source.now));
    let without =
        slow_after(Some(source.policy.inventory.table.0[&(1, 0)].encode(ticks(source.now))));
    assert!(with < 30 && without >= 180, "{with} and {without} slow reads");
}

#[test]
fn older_history_does_not_replace_a_newer_one() {
    let mut model = trained(&shuffled(1));
    let old = model.policy.export((1, 0), model.now).unwrap();
    let order = shuffled(2);
    for _ in 0..3 {
        slow_reads(&mut model, &order);
    }
    model.policy.import((1, 0), &old, model.now, &model.chunks);
    assert!(slow_reads(&mut model, &order) < 30);
}

#[test]
fn history_of_a_full_segment_takes_at_most_8_kib() {
    let mut model = Model::new([20, 0, 9_999], 1_024);
    let mut random = StdRng::seed_from_u64(1);
    let before = model.policy.memory_bytes();
    let order: Vec<_> = (0..6_000).map(|_| random.random_range(0..1_024)).collect();
    slow_reads(&mut model, &order);
    let bytes = model.policy.memory_bytes() - before;
    assert!((2 * ENTRIES_MAX..=8 << 10).contains(&bytes), "{bytes} bytes");
}

proptest! {
    #[test]
    fn history_survives_encoding_and_refuses_a_truncated_one(
        chunks in prop::collection::vec(any::<u16>(), 0..100),
        limit in 1_usize..60,
        cut in any::<prop::sample::Index>(),
    ) {
        let (mut history, mut bytes) = (History::default(), Vec::new());
        for chunk in chunks {
            history.guesses(chunk).for_each(drop);
            history.push(chunk, limit);
        }
        history.encode(&mut bytes);
        prop_assert_eq!(History::decode(&bytes), Some((history, &[][..])));
        prop_assert_eq!(History::decode(&bytes[..cut.index(bytes.len())]), None);
    }
}
