//! Loads that defeat the production policy unless it falls back to a plain one. ADR 0033 explains each limit above 1.05.

use super::{loads::Load, *};

const SEED: u64 = 1;

/// Asserts that the mean wait is within `limits` times that of the best baseline, with flash for 5, 10 and 20 %.
fn assert_within(requests: &[Request], limits: [f64; 3]) {
    for (fast_share, limit) in [0.05, 0.1, 0.2].into_iter().zip(limits) {
        let trace = Trace::new(requests, Setup { fast_share, ..SETUP });
        let wait = |contender: &mut dyn Contender| trace.score("", contender, &|_| ()).mean_wait;
        let lru = wait(&mut Reactive::lru(trace.ids.len()));
        let lfu = wait(&mut Reactive::lfu(trace.ids.len()));
        let best = lru.min(lfu).min(wait(&mut trace.production(true)));
        let own = wait(&mut trace.hybrid(false));
        let result = format!("seed {SEED}, flash {fast_share}: {own:?} against {best:?}");
        println!("{result}");
        assert!(own <= best.mul_f64(limit), "{result}");
    }
}

#[test]
fn large_objects_that_return_late() {
    assert_within(&Load::new(SEED, 10_000_000).returning_objects(8 << 20), [1.05, 1.08, 1.05]);
    assert_within(&Load::new(SEED, 10_000_000).returning_objects(256 << 10), [1.05; 3]);
}

#[test]
fn large_objects_of_lasting_popularity() {
    assert_within(&Load::new(SEED, 10_000_000).popular_objects(8 << 20), [1.05; 3]);
    assert_within(&Load::new(SEED, 10_000_000).popular_objects(256 << 10), [1.05, 1.06, 1.3]);
}

#[test]
fn shifting_popularity() {
    assert_within(&Load::new(SEED, 50_000).shifting(2_000), [1.05; 3]);
    assert_within(&Load::new(SEED, 1_000_000).shifting(5_000), [1.05; 3]);
}

#[test]
fn scans_beside_a_hot_set() {
    assert_within(&Load::new(SEED, 2_000).scans(1 << 20), [1.05, 1.05, 1.06]);
}

#[test]
fn skewed_reads_and_writes() {
    assert_within(&Load::new(SEED, 2_000).skewed(0.0), [1.05; 3]);
    assert_within(&Load::new(SEED, 50_000).skewed(0.5), [1.05; 3]);
}

#[test]
fn data_that_is_read_soon_after_its_write() {
    let [own] = scores(&Load::new(SEED, 50_000).queue(), ["tidewater"]);
    assert!(own.slow_read_ratio < 0.01, "{own:?}");
}

/// Pieces need a few passes to detect the loop, and a fallback in that time would forfeit their gain.
#[test]
fn a_report_that_slightly_exceeds_the_flash_keeps_its_pieces() {
    let scores = replay(&Load::new(SEED, 0).report(), SETUP).scores;
    assert!(scores[0].slow_read_ratio < 0.3, "{scores:?}");
}
