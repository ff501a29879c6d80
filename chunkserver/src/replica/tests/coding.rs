//! Sequencing of `Code` entries and thaws.

use std::collections::BTreeMap;

use tidewater_proto::{
    erasure::{Base, BaseId, BaseState, Scheme},
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, ServerId, Token},
    peer::{Action, Refusal, Room},
    record::{Durability, Member, SetChange},
};

use super::{
    super::{CodingEffect, CodingEvent, Event, RequestId},
    store::Value,
    world::{A, Answer, B, C, D, Refused, World, block, timing},
};

const CHUNKS: u32 = 4;
const BASE: BaseId = BaseId(1);
const THAW: u64 = 900;

fn halves(first: u32, count: u32) -> Extent {
    let half = CHUNK_BYTES / 2;
    Extent::new(u64::from(first) * half, u64::from(count) * half, 1 << 30).expect("valid")
}

fn chunk(number: u32) -> Extent {
    halves(2 * number, 2)
}

fn write(world: &mut World, number: u64, extent: Extent, data: Value) {
    world.request(A, number, number, Action::Write { extent, data });
}

fn is_done(world: &World, id: u64) -> bool {
    matches!(world.answer(id), Some(Answer::Done(_)))
}

/// Chunk i holds the value 10 + i, and the cut of `BASE` has been noted.
fn with_cut() -> World {
    let mut world = World::serving(&[A, B, C]);
    for number in 0..CHUNKS {
        write(&mut world, 100 + u64::from(number), chunk(number), 10 + number);
        world.settle();
    }
    world.step(A, Event::Coding(CodingEvent::Cut(BASE)));
    world
}

/// Makes `id` the record's only base, built in the current epoch.
fn list(world: &mut World, id: BaseId, state: BaseState) {
    world.commit(|r| {
        let scheme = Scheme { data: 2, parity: 1 };
        let chunks = (0..CHUNKS).collect();
        r.coding.bases =
            vec![Base { id, state, scheme, epoch: r.epoch, chunks, fragments: vec![] }];
    });
    world.configure_all();
}

fn code(world: &mut World, by: ReplicaId) {
    world.step(by, Event::Coding(CodingEvent::Code { base: BASE, chunks: 0..CHUNKS }));
}

fn all_coded() -> World {
    let mut world = with_cut();
    list(&mut world, BASE, BaseState::Ready);
    code(&mut world, A);
    world.run_for(timing().renew * 2);
    assert_eq!(coded(&world, B), [0, 1, 2, 3]);
    world
}

fn coded(world: &World, id: ReplicaId) -> Vec<u32> {
    world.replica(id).coded().chunks().iter().collect()
}

fn thaw(world: &mut World, by: ReplicaId, chunk: u32) {
    let event = CodingEvent::Thaw { id: RequestId(THAW), chunk, base: BASE, data: 10 + chunk };
    world.step(by, Event::Coding(event));
}

/// The values at the start of each half of a chunk, as the replica stores them.
fn stored(world: &World, id: ReplicaId, number: u32) -> [Value; 2] {
    let values = world.node(id).shelf.read(chunk(number));
    [values[0], values[values.len() / 2]]
}

#[test]
fn coding_3_only_the_building_primary_codes_and_only_while_the_base_is_ready() {
    for state in [BaseState::Building, BaseState::Draining] {
        let mut world = with_cut();
        list(&mut world, BASE, state);
        code(&mut world, A);
        world.settle();
        assert!(coded(&world, A).is_empty(), "{state:?}");
    }
    let mut world = with_cut();
    list(&mut world, BASE, BaseState::Ready);
    world.decide(world.record().epoch, SetChange::Withdraw);
    world.configure_all();
    world.settle();
    code(&mut world, A);
    world.settle();
    assert!(coded(&world, A).is_empty(), "the building epoch is over");

    let mut world = World::serving(&[A, B, C]);
    list(&mut world, BASE, BaseState::Ready);
    code(&mut world, A);
    world.settle();
    assert!(coded(&world, A).is_empty(), "this primary has noted no cut");
}

#[test]
fn coding_4_code_omits_chunks_that_changed_since_the_cut_or_are_being_compared() {
    let mut world = with_cut();
    world.run_for(timing().renew);
    write(&mut world, 1, halves(2, 1), 7);
    // The cut falls between the sequencing of that write and its commit.
    world.step(A, Event::Coding(CodingEvent::Cut(BASE)));
    list(&mut world, BASE, BaseState::Ready);
    world.settle();
    world.compared = Some(Vec::new());
    world.request(A, 2, 2, Action::Compare { extent: block(), expect: 10, data: 8 });
    write(&mut world, 3, halves(6, 1), 9);
    code(&mut world, A);
    world.finish_compares();
    world.settle();
    assert_eq!(coded(&world, A), [2]);
    assert!((1..=3).all(|id| is_done(&world, id)));
    assert_eq!([0, 1, 3].map(|number| stored(&world, A, number)), [[8, 10], [7, 11], [9, 13]]);
}

#[test]
fn coding_4_a_partial_write_behind_an_uncommitted_code_waits_for_a_thaw() {
    let mut world = with_cut();
    list(&mut world, BASE, BaseState::Ready);
    code(&mut world, A);
    write(&mut world, 1, halves(0, 1), 7);
    world.request(A, 2, 1, Action::Write { extent: halves(0, 1), data: 7 });
    world.settle();
    assert_eq!((world.answer(1), &world.coding[..]), (None, &[(A, CodingEffect::Thaw(0))][..]));
    thaw(&mut world, A, 0);
    world.settle();
    assert!(is_done(&world, 1));
    assert_eq!(world.answer(2), world.answer(1), "the retry is answered with the same position");
    assert_eq!((stored(&world, A, 0), coded(&world, A)), ([7, 10], vec![1, 2, 3]));
}

#[test]
fn coding_4_a_new_primary_sees_the_code_entries_of_the_tail_that_it_adopts() {
    let mut world = with_cut();
    list(&mut world, BASE, BaseState::Ready);
    world.settle();
    code(&mut world, A);
    world.deliver((A, C), 0);
    world.persist_one(C);
    world.crash(A);
    world.change_primary(B, true);
    world.configure_all();
    world.run_for(timing().lease * 2);
    world.request(B, 1, 1, Action::Write { extent: block(), data: 7 });
    assert_eq!(world.coding, [(B, CodingEffect::Thaw(0))]);
}

#[test]
fn coding_4_a_zero_thaws_both_edges_and_frees_the_chunks_between() {
    let mut world = all_coded();
    world.request(A, 1, 1, Action::Zero { extent: halves(1, 4), discard: true });
    for edge in [0, 2] {
        assert_eq!(world.coding.pop(), Some((A, CodingEffect::Thaw(edge))));
        thaw(&mut world, A, edge);
    }
    world.settle();
    assert!(is_done(&world, 1) && coded(&world, A) == [3]);
    assert_eq!([0, 1, 2].map(|number| stored(&world, A, number)), [[10, 0], [0, 0], [0, 12]]);
}

#[test]
fn coding_5_a_thaw_never_undoes_a_newer_write() {
    let mut world = all_coded();
    write(&mut world, 1, halves(0, 1), 7);
    write(&mut world, 2, chunk(0), 8);
    thaw(&mut world, A, 0);
    assert_eq!(world.answer(THAW), Some(&Answer::Differs));
    world.settle();
    assert_eq!(stored(&world, A, 0), [7, 8], "the whole write released the partial one");
}

#[test]
fn coding_5_a_compare_sees_the_thawed_data() {
    let mut world = all_coded();
    world.request(A, 1, 1, Action::Compare { extent: block(), expect: 10, data: 7 });
    thaw(&mut world, A, 0);
    world.settle();
    assert!(is_done(&world, 1));
    assert_eq!(stored(&world, A, 0), [7, 10]);
}

#[test]
fn coding_5_waiting_requests_are_checked_again_or_refused() {
    let waiting = || {
        let mut world = all_coded();
        write(&mut world, 1, block(), 7);
        world.request(A, 2, 2, Action::Compare { extent: block(), expect: 10, data: 8 });
        world
    };
    let are_refused = |world: &World, why| {
        assert_eq!([world.answer(1), world.answer(2)], [Some(&Answer::Refused(why)); 2]);
    };
    let mut world = waiting();
    world.commit(|r| r.token = Token(2));
    world.configure_all();
    thaw(&mut world, A, 0);
    are_refused(&world, Refused::Fenced);

    let mut world = waiting();
    world.commit(|r| r.snapshots.live.push(5));
    world.configure_all();
    are_refused(&world, Refused::Busy);

    let mut world = waiting();
    world.change_primary(B, false);
    world.configure_all();
    are_refused(&world, Refused::WrongEpoch);

    let mut world = waiting();
    world.step(A, Event::Coding(CodingEvent::ThawEnded { chunk: 0, refusal: None }));
    assert_eq!(world.coding, [(A, CodingEffect::Thaw(0)); 2], "the chunk is still coded");
    let refusal = Some(Refusal::Corrupt);
    world.step(A, Event::Coding(CodingEvent::ThawEnded { chunk: 0, refusal }));
    are_refused(&world, Refused::Other);
}

#[test]
fn coding_5_a_thaw_needs_room_for_a_new_chunk() {
    let mut world = all_coded();
    world.step(B, Event::Room(Room::NONE));
    world.settle();
    write(&mut world, 1, block(), 7);
    thaw(&mut world, A, 0);
    for id in [1, THAW] {
        assert_eq!(world.answer(id), Some(&Answer::Refused(Refused::NoSpace)));
    }
    world.request(A, 2, 2, Action::Zero { extent: chunk(0), discard: true });
    world.settle();
    assert!(is_done(&world, 2), "a discard needs no thaw");
}

#[test]
fn coding_6_slots_stay_until_the_code_entry_is_durable_everywhere_in_flush_mode() {
    let mut world = with_cut();
    world.commit(|r| r.durability = Durability::Flush);
    list(&mut world, BASE, BaseState::Ready);
    world.settle();
    code(&mut world, A);
    world.deliver((A, C), 0);
    world.deliver((C, A), 0);
    world.settle_between(&[A, B]);
    assert!([A, B, C].iter().all(|id| world.node(*id).shelf.holds(0)));
    world.run_for(timing().renew * 2);
    assert!([A, B, C].iter().all(|id| !world.node(*id).shelf.holds(0)));
}

#[test]
fn coding_7_a_transfer_carries_the_map_including_thaws_that_it_sent_as_no_ops() {
    let mut world = all_coded();
    thaw(&mut world, A, 0);
    world.settle();
    world.destage(A);
    world.add(D);
    world.commit(|r| r.learners.push(Member { replica: D, server: ServerId(4), fresh: true }));
    world.holds_turns = true;
    world.configure_all();
    world.settle();
    assert!(world.replica(D).is_being_filled());
    // Chunk 0 has yet to be read when it is coded and thawed again.
    let base = BaseId(2);
    world.step(A, Event::Coding(CodingEvent::Cut(base)));
    list(&mut world, base, BaseState::Ready);
    world.step(A, Event::Coding(CodingEvent::Code { base, chunks: 0..2 }));
    write(&mut world, 1, chunk(0), 7);
    thaw(&mut world, A, 2);
    world.settle();
    world.holds_turns = false;
    world.run_for(timing().renew * 2);
    world.crash(D);
    world.restart(D);
    assert!(!world.replica(D).is_being_filled());
    assert_eq!(
        (coded(&world, D), world.replica(D).coded()),
        (vec![1, 3], world.replica(A).coded())
    );
    assert_eq!([stored(&world, D, 0), stored(&world, D, 2)], [[7, 7], [12, 12]]);
}

#[test]
fn reads_and_extent_queries_of_coded_chunks_do_not_reach_the_store() {
    let mut world = all_coded();
    world.request(A, 1, 0, Action::Read { extent: block() });
    world.request(A, 2, 0, Action::Extents { extent: block() });
    world.request(A, 3, 0, Action::Read { extent: halves(2 * CHUNKS, 1) });
    let read = RequestId(1);
    let extents = RequestId(2);
    let expected = [CodingEffect::Read(read, block()), CodingEffect::Extents(extents, block())];
    assert_eq!(world.coding, expected.map(|effect| (A, effect)));
    assert!(matches!(world.answer(3), Some(Answer::Read(_))));
}

/// A client, a builder and a thawer that act at random on one segment.
struct Run {
    world: World,
    random: u64,
    /// Writes by operation number. Unanswered ones are retried.
    writes: BTreeMap<u64, (Extent, Value)>,
    /// The uniform chunks that each base read after its cut.
    bases: BTreeMap<(BaseId, u32), Value>,
    last_base: BaseId,
    /// Fetched thaws that have not been offered.
    fetched: Vec<(ReplicaId, u32, BaseId)>,
}

impl Run {
    fn below(&mut self, bound: u32) -> u32 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as u32 % bound
    }

    fn primary(&self) -> ReplicaId {
        self.world.record().primary
    }

    fn send(&mut self, number: u64) {
        let (extent, data) = self.writes[&number];
        let action = match data {
            0 => Action::Zero { extent, discard: true },
            _ => Action::Write { extent, data },
        };
        self.world.request(self.primary(), number, number, action);
    }

    fn step(&mut self) {
        let primary = self.primary();
        match self.below(16) {
            0..=3 => {
                let number = self.writes.len() as u64 + 1;
                let which = self.below(2 * CHUNKS);
                let extent = if self.below(3) == 0 { halves(which, 1) } else { chunk(which / 2) };
                let data = if self.below(6) == 0 { 0 } else { number as Value };
                self.writes.insert(number, (extent, data));
                self.send(number);
            }
            4 if self.world.serves(primary).is_some() => self.build(),
            5 | 6 => {
                let base = self.last_base;
                let read = self.bases.range((base, 0)..).map(|(&(_, chunk), _)| chunk);
                for chunk in read.collect::<Vec<_>>() {
                    let event = CodingEvent::Code { base, chunks: chunk..chunk + 1 };
                    self.world.step(primary, Event::Coding(event));
                }
            }
            7 | 8 => self.fetch(),
            9 => self.offer(),
            10 if self.below(4) == 0 => {
                let to = [A, B, C][self.below(3) as usize];
                self.world.change_primary(to, false);
                self.world.configure_all();
            }
            11 => self.world.settle(),
            _ => {
                let ids = [A, B, C];
                let from = ids[self.below(3) as usize];
                let to = ids[self.below(3) as usize];
                self.world.deliver((from, to), 0);
                self.world.persist_one(to);
            }
        }
    }

    fn build(&mut self) {
        let primary = self.primary();
        let base = BaseId(self.last_base.0 + 1);
        self.world.step(primary, Event::Coding(CodingEvent::Cut(base)));
        for chunk in 0..CHUNKS {
            let [first, second] = self.contents(primary, chunk);
            if first == second && first != 0 {
                self.bases.insert((base, chunk), first);
            }
        }
        self.last_base = base;
        list(&mut self.world, base, BaseState::Ready);
    }

    fn fetch(&mut self) {
        for (by, effect) in std::mem::take(&mut self.world.coding) {
            let CodingEffect::Thaw(chunk) = effect else { unreachable!("nothing is read") };
            let base = self.world.replica(by).coded_tail().and_then(|tail| tail.base_of(chunk));
            self.fetched.extend(base.map(|base| (by, chunk, base)));
        }
    }

    fn offer(&mut self) {
        for (by, chunk, base) in std::mem::take(&mut self.fetched) {
            let id = RequestId(THAW);
            let data = self.bases[&(base, chunk)];
            self.world.step(by, Event::Coding(CodingEvent::Thaw { id, chunk, base, data }));
            self.world.step(by, Event::Coding(CodingEvent::ThawEnded { chunk, refusal: None }));
        }
    }

    fn contents(&self, id: ReplicaId, chunk: u32) -> [Value; 2] {
        match self.world.replica(id).coded().base_of(chunk) {
            Some(base) => [self.bases[&(base, chunk)]; 2],
            None => stored(&self.world, id, chunk),
        }
    }

    /// Completes every write, and compares each replica with the writes in the order of their positions.
    fn check(&mut self, seed: u64) {
        for _ in 0..4 {
            self.world.run_for(timing().renew);
            let open = self.writes.keys().copied().filter(|number| !is_done(&self.world, *number));
            for number in open.collect::<Vec<_>>() {
                self.send(number);
            }
            self.fetch();
            self.offer();
        }
        self.world.run_for(timing().renew * 2);
        let position = |number: &u64| match self.world.answer(*number) {
            Some(Answer::Done(at)) => at.sequence,
            other => panic!("seed {seed}: write {number} ends with {other:?}"),
        };
        let ordered: BTreeMap<_, _> = self.writes.iter().map(|(n, w)| (position(n), w)).collect();
        let mut expected = [0; 2 * CHUNKS as usize];
        for (extent, value) in ordered.into_values() {
            let half = |offset: u64| (2 * offset / CHUNK_BYTES) as usize;
            expected[half(extent.offset())..half(extent.end())].fill(*value);
        }
        for id in [A, B, C] {
            let found: Vec<_> = (0..CHUNKS).flat_map(|chunk| self.contents(id, chunk)).collect();
            assert_eq!(found, expected, "seed {seed}: {id}");
        }
    }
}

#[test]
fn random_coding_thawing_and_handovers_lose_no_write() {
    let mut thawed = 0;
    let mut left_coded = 0;
    for seed in 0..24 {
        let mut run = Run {
            world: World::serving(&[A, B, C]),
            random: seed,
            writes: BTreeMap::new(),
            bases: BTreeMap::new(),
            last_base: BaseId(0),
            fetched: Vec::new(),
        };
        for _ in 0..70 {
            run.step();
            // Keeps the model store's overlay, which every read replays, short.
            if run.below(8) == 0 {
                for id in [A, B, C] {
                    run.world.destage(id);
                }
            }
        }
        run.check(seed);
        thawed += run.world.acked.iter().filter(|(id, _)| id.0 == THAW).count();
        left_coded += coded(&run.world, A).len();
    }
    assert!(thawed > 0 && left_coded > 0, "{thawed} thaws, {left_coded} coded chunks");
}

#[test]
fn a_chunk_with_inherited_blocks_is_never_coded() {
    let mut world = World::serving(&[A, B, C]);
    world.step(A, Event::Inherit(Box::new((0..CHUNKS).collect())));
    for (number, extent) in (1..).zip([chunk(0), halves(2, 1), chunk(2), chunk(3)]) {
        write(&mut world, number, extent, 10);
        world.settle();
    }
    world.step(A, Event::Coding(CodingEvent::Cut(BASE)));
    list(&mut world, BASE, BaseState::Ready);
    code(&mut world, A);
    world.settle();
    assert_eq!(coded(&world, A), [0, 2, 3]);
}

#[test]
fn a_coded_chunk_is_not_the_source_of_a_chunk_copy() {
    let mut world = with_cut();
    list(&mut world, BASE, BaseState::Ready);
    // The `Code` entry is not yet committed.
    code(&mut world, A);
    world.request(A, 1, 1, Action::Copy { from: 1, to: 1_025 });
    assert_eq!(world.answer(1), Some(&Answer::Differs));
}
