//! The replay's own model, and the traces that all tests share.

mod chunks;
mod fallback;
mod loads;
mod pieces;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{budget::Budget, *};

const SETUP: Setup =
    Setup { fast_share: 0.1, delay: Duration::from_millis(20), bytes_per_second: 64 << 20 };

fn reads(chunks: impl IntoIterator<Item = u64>, bytes: u32, gap_us: u64) -> Vec<Request> {
    let read = |(number, chunk): (u64, u64)| Request {
        time_us: number * gap_us,
        offset: chunk * CHUNK_BYTES,
        bytes,
        volume: 0,
        is_read: true,
    };
    (0..).zip(chunks).map(read).collect()
}

/// Eight passes over 200 chunks in one scattered order.
fn passes() -> Vec<u64> {
    let mut order: Vec<_> = (0..200).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    order.repeat(8)
}

fn scores<const N: usize>(requests: &[Request], names: [&str; N]) -> [Score; N] {
    let mut scores = replay(requests, SETUP).scores;
    scores.extend(replay_parts(requests, SETUP, &|_| ()));
    names.map(|name| *scores.iter().find(|score| score.name == name).unwrap())
}

#[test]
fn the_budget_limits_moves() {
    let moves = |mib: u64| {
        let mut budget = Budget::default();
        let mut moves = 0;
        for tick in 1..=400 {
            while budget.allows(Duration::from_millis(25 * tick), mib << 20) {
                budget.charge();
                moves += 1;
            }
        }
        moves
    };
    // The bucket may be in debt by one chunk.
    assert_eq!([32, 16, 2].map(moves), [321, 161, 21]);
}

#[test]
fn the_replay_charges_every_policy_the_same_delay() {
    // One pass over 200 chunks at one chunk per second.
    let request = |n: u64| Request {
        time_us: n * 62_500,
        offset: n << 16,
        bytes: 1 << 16,
        volume: 0,
        is_read: true,
    };
    let requests: Vec<_> = (0..200 * 16).map(request).collect();
    let hits = |delay| {
        let setup = Setup { fast_share: 0.25, delay, bytes_per_second: 64 << 20 };
        let scores = replay(&requests, setup).scores;
        scores.iter().map(|score| (score.hit_ratio * 16.0).round() as u8).collect::<Vec<_>>()
    };
    assert_eq!(hits(Duration::ZERO), [16, 0, 15, 0, 16, 16, 16]);
    assert_eq!(hits(Duration::from_secs(2)), [16, 0, 0, 0, 16, 16, 16]);
}

#[test]
fn a_read_waits_for_the_moves_ahead_of_it() {
    let [lru] = scores(&reads(passes(), 4_096, 0), ["lru"]);
    assert!(lru.mean_wait > 2 * Speed::HDD.seek, "{lru:?}");
}

#[test]
fn a_piece_is_filled_by_its_miss_and_dropped_by_a_write() {
    let mut requests = reads([0, 0, 0, 0], 4_096, 100_000);
    assert_eq!(replay_pieces(&requests, SETUP, CHUNK_BYTES).mean_wait, Duration::ZERO);
    requests[2].is_read = false;
    let score = replay_pieces(&requests, SETUP, CHUNK_BYTES);
    assert_eq!((score.mean_wait, score.bytes_moved), (Speed::HDD.random(256 << 10), 512 << 10));
}
