//! The policy against a model of a store.

mod pieces;
mod prediction;
mod readers;
mod waits;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use proptest::prelude::*;

use super::{
    classes::{COLD, HOT, WARM},
    *,
};

const STEP: Duration = Duration::from_millis(10);
const BLOCK: u64 = 4_096;

#[derive(Default)]
struct Chunks {
    tiers: BTreeMap<ChunkId, usize>,
    draining: Option<usize>,
    /// The volume whose primary is elsewhere.
    secondary: Option<u64>,
    /// The chunk that a promotion is reading.
    promoting: Option<ChunkId>,
}

impl Placement for Chunks {
    fn list(&self, segment: SegmentKey, into: &mut Vec<Location>) -> bool {
        let own =
            self.tiers.range(ChunkId { segment, chunk: 0 }..=ChunkId { segment, chunk: u16::MAX });
        let draining = |tier| self.draining == Some(tier);
        into.extend(own.map(|(id, &tier)| Location {
            chunk: id.chunk,
            tier,
            draining: draining(tier),
        }));
        true
    }

    fn holds(&self, chunk: ChunkId) -> bool {
        self.tiers.contains_key(&chunk)
    }

    fn tier(&self, chunk: ChunkId) -> Option<usize> {
        self.tiers.get(&chunk).copied()
    }

    fn is_being_promoted(&self, chunk: ChunkId) -> bool {
        self.promoting == Some(chunk)
    }

    fn leads(&self, segment: SegmentKey) -> bool {
        self.secondary != Some(segment.0)
    }
}

/// A server on which moves finish at once. Each volume has one segment.
struct Model {
    policy: ShardTiering,
    chunks: Chunks,
    capacities: [u64; TIERS],
    used: [u64; TIERS],
    now: Duration,
    moves: u64,
}

fn id(volume: u64, chunk: u64) -> ChunkId {
    ChunkId { segment: (volume, 0), chunk: chunk as u16 }
}

impl Model {
    /// Volumes 1 and 2 start with `chunks` each on the slowest tier.
    fn new(capacities: [u64; TIERS], chunks: u64) -> Self {
        let policy = ShardTiering::new(STEP);
        let now = Duration::ZERO;
        let mut model =
            Self { policy, chunks: Chunks::default(), capacities, used: [0; TIERS], now, moves: 0 };
        for volume in [1, 2] {
            model.policy.inventory.add_segment((volume, 0));
            (0..chunks).for_each(|chunk| model.put(id(volume, chunk), 2));
        }
        model.wait(1);
        model
    }

    fn put(&mut self, id: ChunkId, tier: usize) {
        self.used[tier] += 1;
        if let Some(old) = self.chunks.tiers.insert(id, tier) {
            self.used[old] -= 1;
        }
    }

    /// Reports the free space to the policy, and continues its survey.
    fn update(&mut self) {
        self.policy.set_rooms(std::array::from_fn(|tier| {
            let capacity = self.capacities[tier];
            let used = self.used[tier];
            let spare = capacity.saturating_sub(used);
            let excess = used.saturating_sub(capacity);
            let is_usable = capacity > 0 && self.chunks.draining != Some(tier);
            is_usable.then(|| Room { capacity, spare, excess, ..Room::default() })
        }));
        self.policy.tick(self.now, &self.chunks);
    }

    fn step(&mut self, duration: Duration) {
        self.now += duration;
        loop {
            self.update();
            let Some((first, eviction)) = self.policy.choose_move(self.now, true) else { return };
            for moved in eviction.into_iter().chain([first]) {
                assert_eq!(self.chunks.tier(moved.chunk), Some(moved.from));
                self.policy.started(moved);
                self.put(moved.chunk, moved.to);
                self.policy.finished(moved, true, STEP);
                self.moves += 1;
                assert!(self.used[moved.to] <= self.capacities[moved.to], "{moved:?} overfills");
            }
        }
    }

    fn wait(&mut self, seconds: u64) {
        (0..2 * seconds).for_each(|_| self.step(Duration::from_millis(500)));
    }

    /// Returns whether the fastest tier served the request.
    fn access(&mut self, volume: u64, offset: u64, bytes: u64, is_read: bool) -> bool {
        let hit = self.chunks.tier(id(volume, offset / CHUNK_BYTES)) == Some(0);
        let access = Access { segment: (volume, 0), offset, bytes, is_read };
        self.request(&access);
        self.step(STEP);
        hit
    }

    /// Records a request. Completes the fill of its last chunk, and returns the source of that chunk.
    fn request(&mut self, access: &Access) -> Source {
        let mut source = Source::Chunk;
        self.policy.access_routed(self.now, access, &self.chunks, |_, routed| source = routed);
        if let (Source::Fill(run), Some(pieces)) = (&source, &mut self.policy.pieces) {
            run.ids().for_each(|id| pieces.loaded(id));
        }
        source
    }

    /// Reads one block of each chunk of each volume, `rounds` times.
    fn heat(&mut self, volumes: &[u64], chunks: Range<u64>, rounds: u64) {
        for round in 0..rounds {
            for (chunk, &volume) in chunks.clone().flat_map(|c| volumes.iter().map(move |v| (c, v)))
            {
                self.access(volume, chunk * CHUNK_BYTES + round * 7 % 200 * BLOCK, BLOCK, true);
            }
            self.step(Duration::from_millis(200));
        }
    }

    fn count(&self, volume: u64, chunks: Range<u64>, tier: usize) -> usize {
        chunks.filter(|&chunk| self.chunks.tier(id(volume, chunk)) == Some(tier)).count()
    }

    fn rule(&mut self, volume: u64, rule: Rule) {
        self.policy.set_rules(|id| if id == volume { rule } else { Rule::default() });
    }

    fn census(&self, volume: u64) -> Census {
        *self.policy.inventory.census().find(|(id, _)| *id == volume).expect("tracked").1
    }
}

#[test]
fn a_new_hot_set_replaces_the_old_one_within_a_few_accesses() {
    let mut model = Model::new([20, 0, 999], 200);
    model.heat(&[1], 0..20, 3);
    assert_eq!(model.count(1, 0..20, 0), 20);
    model.heat(&[1], 0..20, 200);
    model.heat(&[1], 100..120, 10);
    assert_eq!(model.count(1, 100..120, 0), 20);
}

#[test]
fn a_scan_is_read_ahead_and_leaves_the_hot_set_in_place() {
    let mut model = Model::new([24, 0, 999], 200);
    model.heat(&[1], 0..20, 10);
    let requests = 20 * 16..200 * 16;
    let hits = requests.clone().filter(|n| model.access(1, n << 16, 64 << 10, true)).count();
    assert!(hits * 100 > requests.count() * 99, "{hits} hits");
    for chunk in 0..200 {
        model.access(2, chunk * 77 % 200 * CHUNK_BYTES, BLOCK, true);
    }
    assert_eq!(model.count(1, 0..20, 0), 20);
}

#[test]
fn read_ahead_stops_before_the_snapshot_area() {
    let mut model = Model::new([24, 0, 2_200], 1_040);
    for n in 1_016_u64 * 16..1_024 * 16 {
        model.access(1, n << 16, 64 << 10, true);
    }
    assert_eq!(model.count(1, 1_024..1_040, 0), 0);
}

#[test]
fn new_writes_are_demoted_before_hot_chunks() {
    let mut model = Model::new([24, 0, 999], 20);
    model.heat(&[1], 0..20, 10);
    model.wait(30);
    for chunk in 20..400 {
        model.put(id(2, chunk), 0);
        model.access(2, chunk * CHUNK_BYTES, CHUNK_BYTES, false);
    }
    model.wait(2);
    assert_eq!((model.count(1, 0..20, 0), model.used[0]), (20, 24));
}

#[test]
fn a_load_without_reuse_moves_nothing() {
    let mut model = Model::new([100, 100, 2_000], 1_000);
    for chunk in 0..1_000 {
        model.access(1, chunk * 377 % 1_000 * CHUNK_BYTES, BLOCK, true);
        model.access(2, chunk * CHUNK_BYTES, CHUNK_BYTES, true);
    }
    assert_eq!(model.moves, 0);
}

#[test]
fn affinity_decides_which_volume_gets_a_scarce_tier() {
    for favoured in [1, 2] {
        let mut model = Model::new([20, 0, 999], 100);
        let affinity = |volume| Some(if volume == favoured { 80.0 } else { 30.0 });
        model.policy.set_rules(|volume| Rule { affinity: affinity(volume), ..Rule::default() });
        model.heat(&[1, 2], 0..20, 30);
        assert_eq!(model.count(favoured, 0..20, 0), 20);
    }
}

#[test]
fn a_working_set_returns_before_its_peak() {
    let mut model = Model::new([20, 0, 999], 100);
    model.heat(&[1], 0..16, 60);
    model.step(Duration::from_hours(20));
    model.heat(&[2], 0..20, 10);
    model.wait(60);
    assert_eq!(model.count(1, 0..16, 0), 0);
    model.rule(1, Rule { prewarm: true, ..Rule::default() });
    model.wait(3);
    assert_eq!((model.count(1, 0..16, 0), model.count(1, 16..100, 0)), (16, 0));
}

#[test]
fn classes_choose_the_tier_of_demoted_chunks() {
    let mut model = Model::new([30, 50, 999], 100);
    (20..30).for_each(|chunk| model.put(id(1, chunk), 0));
    model.heat(&[1], 10..20, 8);
    model.heat(&[1], 0..10, 100);
    model.policy.inventory.classes = fit(model.policy.chunks.samples().to_vec());
    model.capacities[0] = 10;
    model.wait(3);
    assert_eq!(model.census(1).classes, [10, 10, 80]);
    assert_eq!(
        [model.count(1, 0..10, 0), model.count(1, 10..20, 1), model.count(1, 20..30, 2)],
        [10; 3]
    );
}

#[test]
fn clustering_handles_empty_tiny_and_uniform_samples() {
    let sample = |heat: f32, age: f32| [heat, heat, age, 0.25, 0.0];
    let busy = sample(4.0, 0.0);
    let idle = sample(0.5, 4.0);
    for samples in [vec![], vec![busy], vec![busy; 100], vec![[f32::NAN; 5]; 100]] {
        assert_eq!(fit(samples).of(Some(&busy)), HOT);
    }
    assert_eq!(fit(vec![idle; 100]).of(Some(&idle)), COLD);
    let noisy: Vec<_> = (0..100_u8).map(|n| sample(4.0 + f32::from(n) / 500.0, 0.0)).collect();
    let classes = fit(noisy.clone());
    assert!(noisy.iter().all(|features| classes.of(Some(features)) == HOT));
    // The fixed thresholds would call the middle group hot.
    let groups = [sample(7.0, 0.0), sample(3.0, 0.0), sample(1.0, 1.0)];
    let classes = fit(groups.repeat(20));
    assert_eq!(groups.map(|features| classes.of(Some(&features))), [HOT, WARM, COLD]);
}

#[test]
fn deferral_holds_back_expired_chunks_but_not_pinned_ones() {
    let mut model = Model::new([99, 0, 999], 40);
    model.policy.inventory.is_deferring = true;
    model.rule(1, Rule { pin: Some(0), ..Rule::default() });
    model.wait(5);
    assert_eq!(model.count(1, 0..40, 0), 40);
    model.rule(1, Rule { cold_after: Some(Duration::from_secs(20)), ..Rule::default() });
    model.wait(60);
    assert_eq!(model.count(1, 0..40, 0), 40);
    model.policy.inventory.is_deferring = false;
    model.wait(5);
    assert_eq!(model.count(1, 0..40, 0), 0);
}

#[test]
fn pins_quotas_expiry_and_drains_are_enforced() {
    let mut model = Model::new([30, 0, 999], 40);
    model.rule(1, Rule { pin: Some(0), ..Rule::default() });
    model.heat(&[2], 0..20, 10);
    model.wait(2);
    assert_eq!((model.count(1, 0..40, 0), model.census(1).blocked), (30, 10));

    model.rule(1, Rule { cold_after: Some(Duration::from_secs(20)), ..Rule::default() });
    model.heat(&[1], 0..10, 100);
    assert_eq!((model.count(1, 0..10, 0), model.count(1, 10..40, 0)), (10, 0));

    model.rule(1, Rule { quota_ratio: Some(4.0 / model.census(1).demand), ..Rule::default() });
    model.heat(&[1], 0..10, 20);
    assert_eq!((model.count(1, 0..40, 0), model.policy.inventory.home_tier(1)), (4, Some(2)));

    model.chunks.draining = Some(0);
    model.heat(&[2], 0..20, 10);
    assert_eq!(model.used[0], 0);
}

#[test]
fn imported_heat_promotes_the_working_set_without_any_request() {
    let mut primary = Model::new([20, 0, 999], 100);
    primary.heat(&[1], 50..70, 20);
    let records = primary.policy.export((1, 0), primary.now).expect("tracked");
    let mut secondary = Model::new([20, 0, 999], 100);
    (0..20).for_each(|chunk| secondary.put(id(1, chunk), 0));
    secondary.policy.import((1, 0), &records, secondary.now, &secondary.chunks);
    secondary.wait(2);
    assert_eq!(secondary.count(1, 50..70, 0), 20);
    assert!((secondary.census(1).reads - 400.0).abs() < 40.0, "{:?}", secondary.census(1));
}

#[test]
fn a_stored_chunk_costs_under_16_bytes() {
    let model = Model::new([20, 0, 9_999], 1_024);
    assert!(model.policy.memory_bytes() <= 16 * 2 * 1_024);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The model asserts that each move starts where the chunk is and fits its target.
    #[test]
    fn any_load_and_any_imported_bytes_leave_the_tiers_within_capacity(
        steps in prop::collection::vec((0_u8..20, 1_u64..3, 0_u64..40 << 8, 1_u64..600), 0..300),
        records in prop::collection::vec(0_u8..4, 0..100),
    ) {
        let mut model = Model::new([6, 10, 999], 30);
        for (kind, volume, block, blocks) in steps {
            match kind {
                0 => model.rule(volume, Rule { pin: Some(block as usize % TIERS), ..Rule::default() }),
                1 => model.rule(volume, Rule { quota_ratio: Some(0.5), prewarm: true, ..Rule::default() }),
                2 => model.policy.import((volume, 0), &records, model.now, &model.chunks),
                3 => model.wait(2),
                _ => drop(model.access(volume, block * BLOCK, blocks * BLOCK, kind % 2 == 0)),
            }
        }
        model.rule(1, Rule { pin: Some(2), ..Rule::default() });
        model.wait(3);
        prop_assert_eq!(model.count(1, 0..30, 2), 30);
    }
}
