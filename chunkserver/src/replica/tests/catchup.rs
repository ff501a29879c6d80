//! Learner catch-up under client writes: progress and resource bounds.

use std::{collections::VecDeque, time::Duration};

use tidewater_proto::{
    entry::Change,
    geometry::{CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{CopyId, ReplicaId, Revision, RunId, Sequence, ServerId},
    peer::{Action, Envelope, FromPrimary, Past, PeerMessage, Room, ToPrimary},
    record::{Member, SetChange},
};

use super::{
    super::{Effect, Event, Replica, Restored, Role, Time},
    store::Value,
    world::{A, Answer, B, C, D, World, segment, timing},
};

const CHUNKS: u64 = 16;
const SEGMENT: u64 = CHUNKS * CHUNK_BYTES;
/// A backlog, in entries, that is too large for promotion.
const BEHIND: u64 = 600;

fn extent(offset: u64, len: u64) -> Extent {
    Extent::new(offset, len, SEGMENT).expect("valid")
}

/// A block of a chunk.
fn block(chunk: u64, block: u64) -> Extent {
    extent(chunk * CHUNK_BYTES + block * 4096, 4096)
}

fn write(world: &mut World, number: u64, extent: Extent) {
    let action = Action::Write { extent, data: number as Value };
    world.request(A, number, number, action);
}

fn learner(id: ReplicaId) -> Member {
    Member { replica: id, server: ServerId(id.0), fresh: true }
}

/// Creates a primary with destaged data in every chunk, and a learner that needs a transfer.
fn with_learner_behind() -> (World, u64) {
    let mut world = World::serving(&[A, B, C]);
    for chunk in 0..CHUNKS {
        write(&mut world, chunk + 1, block(chunk, 0));
    }
    world.settle();
    world.destage(A);
    world.add(D);
    world.commit(|r| r.learners.push(learner(D)));
    (world, CHUNKS)
}

/// Like `with_learner_behind`, with the transfer started but no turn granted.
fn with_copy_begun() -> (World, u64) {
    let (mut world, number) = with_learner_behind();
    world.holds_turns = true;
    world.configure_all();
    world.settle();
    (world, number)
}

/// Creates a learner with a log backlog of `entries` small writes, too far behind for promotion. No turn is
/// granted.
fn with_follower_behind(entries: u64) -> World {
    let mut world = World::serving(&[A, B, C]);
    for number in 1..=entries {
        write(&mut world, number, block(0, number % 256));
        world.settle();
    }
    world.holds_turns = true;
    world.add(D);
    world.commit(|r| r.learners.push(learner(D)));
    world.configure_all();
    world.settle();
    assert!(!world.turns.is_empty() && !is_proposed(&world));
    world
}

fn is_proposed(world: &World) -> bool {
    world.proposals.iter().any(|(_, change)| *change == SetChange::Promote { replica: D })
}

fn sent_to_d(world: &World) -> Vec<(u32, bool)> {
    sent(world, D)
}

/// Entries in flight to a replica, as (chunk, has payload).
fn sent(world: &World, to: ReplicaId) -> Vec<(u32, bool)> {
    let link = world.links.get(&(A, to)).into_iter().flatten();
    link.filter_map(|envelope| match &envelope.message {
        PeerMessage::Primary(FromPrimary::Append { entry, .. }) => Some(match &entry.change {
            Change::Write { extent, .. } => (extent.chunks().start, true),
            Change::Activate
            | Change::Zero { .. }
            | Change::Code { .. }
            | Change::Inherit { .. }
            | Change::Copy { .. } => (u32::MAX, false),
        }),
        _ => None,
    })
    .collect()
}

fn same_content(world: &World) {
    let whole = extent(0, SEGMENT);
    let [a, d] = [A, D].map(|id| world.node(id).shelf.read(whole));
    let differs = a.iter().zip(&d).position(|(a, d)| a != d);
    assert_eq!(differs, None, "sector {differs:?} differs");
}

/// Asserts that the learner is proposed within `probes` probes and matches the primary.
fn gets_whole(mut world: World, probes: u32) {
    world.holds_turns = false;
    world.run_for(timing().repeat * probes);
    assert!(is_proposed(&world));
    same_content(&world);
}

#[test]
fn rule_8_writes_covered_by_a_pending_chunk_image_are_sent_without_data() {
    let (mut world, mut number) = with_copy_begun();
    // Send only chunk 0.
    assert!(world.give_turn(), "the transfer has started");
    world.settle();
    for chunk in [0, 5] {
        number += 1;
        write(&mut world, number, block(chunk, 1));
        world.settle_between(&[A, B, C]);
    }
    assert_eq!(sent_to_d(&world), [(0, true), (u32::MAX, false)]);
    gets_whole(world, 3);
}

#[test]
fn rule_8_a_learner_pins_no_entries_and_catches_up_under_heavy_writes() {
    let (mut world, mut number) = with_learner_behind();
    world.holds_turns = true;
    world.configure_all();
    let mut rounds = 0;
    while !is_proposed(&world) {
        // Between two turns clients write to every chunk, and everything is destaged.
        for chunk in 0..CHUNKS {
            number += 1;
            write(&mut world, number, block(chunk, number % 256));
        }
        world.settle();
        assert_eq!(world.node(D).shelf.pinned(), 0, "round {rounds}");
        for id in [A, D] {
            world.destage(id);
        }
        world.give_turn();
        world.advance(Duration::from_millis(25));
        rounds += 1;
        assert!(rounds < 100, "no progress: {:?}", world.proposals);
    }
    world.run_for(timing().renew * 2);
    same_content(&world);
}

/// Id of the most recently started transfer.
fn copy_number(world: &World) -> CopyId {
    let Role::Serving(serving) = &world.replica(A).role else { panic!("A serves") };
    serving.copies
}

#[test]
fn rule_8_entries_refused_by_a_full_learner_are_resent_and_the_transfer_continues() {
    for turns in [1, CHUNKS] {
        let (mut world, number) = with_copy_begun();
        for _ in 0..turns {
            assert!(world.give_turn());
            world.settle();
        }
        let copy = copy_number(&world);
        for number in number + 1..=number + 3 {
            write(&mut world, number, block(0, number));
            world.settle_between(&[A, B, C]);
        }
        // Drop the entries, so that the end of the transfer can arrive without them.
        let link = world.links.get_mut(&(A, D)).expect("entries are on their way");
        let is_entry = |e: &Envelope<Value>| {
            matches!(e.message, PeerMessage::Primary(FromPrimary::Append { .. }))
        };
        link.retain(|envelope| !is_entry(envelope));
        world.holds_turns = false;
        world.run_for(timing().repeat * 5);
        assert!(is_proposed(&world));
        assert_eq!(copy_number(&world), copy, "it was not begun again");
        same_content(&world);
    }
}

/// Writes full chunks, which D does not accept, until a write blocks. Returns the number acknowledged.
fn write_until_it_waits(world: &mut World, number: &mut u64) -> u64 {
    for written in 0..64 {
        *number += 1;
        write(world, *number, extent(*number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
        if world.answer(*number).is_none() {
            return written;
        }
    }
    panic!("clients leave the learner behind");
}

/// Otherwise the end message and the request for missing entries would alternate in a tight loop.
#[test]
fn rule_8_a_transfer_completes_only_once_the_learner_has_room_for_missing_data() {
    let (mut world, mut number) = with_copy_begun();
    world.full = vec![D];
    number += 1;
    write(&mut world, number, block(3, 1));
    world.settle_between(&[A, B, C]);
    world.holds_turns = false;
    world.settle();
    world.run_for(timing().repeat * 3);
    assert!(!is_proposed(&world));
    world.full.clear();
    gets_whole(world, 5);
}

/// The learner's repeated refusals must not extend the wait.
#[test]
fn rule_8_commits_do_not_wait_for_a_learner_whose_journal_is_full() {
    let (mut world, mut number) = with_copy_begun();
    world.full = vec![D];
    write_until_it_waits(&mut world, &mut number);
    world.run_for(timing().silence * 2);
    assert!(world.answer(number).is_some());
}

#[test]
fn rule_8_commits_wait_for_a_nearly_caught_up_learner_while_it_progresses() {
    let (mut world, mut number) = with_copy_begun();
    assert!((14..=16).contains(&write_until_it_waits(&mut world, &mut number)));
    world.settle();
    assert!(world.answer(number).is_some(), "D has taken what was on its way");
    write_until_it_waits(&mut world, &mut number);
    let waits = world.now;
    while world.answer(number).is_none() {
        world.advance(timing().repeat / 2);
        world.settle_between(&[A, B, C]);
    }
    let waited = world.now.since(waits);
    assert!(waited >= timing().silence && waited <= timing().silence * 2, "{waited:?}");
    for _ in 0..64 {
        number += 1;
        write(&mut world, number, extent(0, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
        assert!(world.answer(number).is_some(), "D is left behind");
    }
}

#[test]
fn rule_8_entries_after_a_transfer_do_not_depend_on_entries_still_in_flight() {
    let (mut world, number) = with_copy_begun();
    world.holds_turns = false;
    let has_ended = |world: &World| {
        let mut answers = world.links.get(&(D, A)).into_iter().flatten();
        answers.any(|e| matches!(e.message, PeerMessage::Answer(ToPrimary::CopyEnded { .. })))
    };
    world.settle_until(has_ended);
    for number in number + 1..=number + 4 {
        write(&mut world, number, block(0, number));
    }
    world.settle_between(&[A, B, C]);
    let overtaken = world.links.remove(&(A, D)).expect("entries are in flight");
    while world.deliver((D, A), 0) {}
    while world.deliver((A, D), 0) {}
    assert_eq!(world.replica(D).last(), world.replica(A).last());
    world.links.insert((A, D), overtaken);
    gets_whole(world, 5);
}

/// Lets D's promotion begin while it lacks committed entries.
fn with_promotion_begun() -> World {
    let mut world = with_follower_behind(BEHIND);
    world.holds_turns = false;
    world.settle_until(
        |world| matches!(&world.replica(A).role, Role::Serving(s) if s.adding == Some(D)),
    );
    world
}

#[test]
fn rule_8_the_log_is_kept_for_a_learner_that_is_being_promoted() {
    let mut world = with_promotion_begun();
    // The learner takes all but the last entry in flight.
    let is_entry =
        |e: &Envelope<Value>| matches!(e.message, PeerMessage::Primary(FromPrimary::Append { .. }));
    let link = world.links.get_mut(&(A, D)).expect("entries are in flight");
    link.remove(link.iter().rposition(is_entry).expect("an entry"));
    world.destage(A);
    world.run_for(timing().repeat * 5);
    assert!(is_proposed(&world) && world.images() == 0);
}

#[test]
fn rule_8_a_deep_queue_of_uncommitted_writes_does_not_prevent_a_promotion() {
    const DEPTH: u64 = 300;
    let mut world = with_follower_behind(DEPTH);
    for number in DEPTH + 1..=2 * DEPTH {
        write(&mut world, number, block(0, number % 256));
    }
    world.settle_between(&[A, D]);
    assert!(world.answer(DEPTH + 1).is_none(), "the members have not acknowledged the new writes");
    assert!(is_proposed(&world));
}

/// Runs for `duration` with a link to D that is saturated and makes progress. D handles its messages if it `answers`,
/// but its disk completes nothing.
fn run_saturated(world: &mut World, duration: Duration, answers: bool) {
    let end = world.now.after(duration);
    while world.now < end {
        world.step(A, Event::Saturated { peer: D, progress_at: world.now });
        world.advance(Duration::from_millis(50));
        world.settle_between(&[A, B, C]);
        while answers && world.deliver((A, D), 0) {}
        while world.deliver((D, A), 0) {}
    }
}

#[test]
fn rule_8_a_learner_whose_probes_wait_behind_data_is_not_silent() {
    let (mut world, _) = with_copy_begun();
    let passes_data = |e: &Envelope<Value>| {
        matches!(e.message, PeerMessage::Primary(FromPrimary::LeaseAsk { .. }))
    };
    // This exceeds the grace period that a peer gets while only its link makes progress.
    for _ in 0..30 {
        run_saturated(&mut world, timing().silence, false);
        while let Some(place) =
            world.links.get(&(A, D)).and_then(|link| link.iter().position(passes_data))
        {
            assert!(world.deliver((A, D), place));
        }
    }
    assert!(world.proposals.is_empty(), "{:?}", world.proposals);
}

#[test]
fn rule_8_a_saturated_link_excuses_a_learner_only_until_it_refuses_entries() {
    let (mut world, mut number) = with_copy_begun();
    world.full = vec![D];
    run_saturated(&mut world, timing().repeat, false);
    write_until_it_waits(&mut world, &mut number);
    run_saturated(&mut world, timing().silence * 3, false);
    assert!(world.answer(number).is_none(), "the entries may still be on their way");
    run_saturated(&mut world, timing().silence + timing().repeat * 2, true);
    assert!(world.answer(number).is_some());
    write(&mut world, number + 1, extent(0, CHUNK_BYTES));
    world.settle_between(&[A, B, C]);
    assert!(world.answer(number + 1).is_some(), "commits wait for D again");
}

#[test]
fn rule_8_a_saturated_link_does_not_excuse_a_learner_whose_disk_stalls_before_its_promotion() {
    let mut world = with_promotion_begun();
    write(&mut world, BEHIND + 1, block(0, 0));
    run_saturated(&mut world, timing().silence / 2, true);
    assert!(world.answer(BEHIND + 1).is_none() && !is_proposed(&world));
    run_saturated(&mut world, timing().silence, true);
    assert!(world.answer(BEHIND + 1).is_some());
}

#[test]
fn rule_8_a_promotion_survives_gaps_in_the_progress_of_a_saturated_link() {
    let mut world = with_promotion_begun();
    for _ in 0..4 {
        world.step(A, Event::Saturated { peer: D, progress_at: world.now });
        world.advance(timing().repeat * 3);
        world.settle_between(&[A, B, C]);
        let Role::Serving(serving) = &world.replica(A).role else { panic!("A serves") };
        assert_eq!(serving.adding, Some(D));
    }
}

#[test]
fn rule_8_commits_wait_for_a_learner_whose_entries_queue_behind_images() {
    let (mut world, mut number) = with_copy_begun();
    assert!(world.give_turn());
    let image = |world: &World| {
        world.links.get(&(A, D))?.iter().find_map(|envelope| match envelope.message {
            PeerMessage::Primary(FromPrimary::CopyChunk { copy, chunk, .. }) => Some((copy, chunk)),
            _ => None,
        })
    };
    world.settle_until(|world| image(world).is_some());
    let (copy, chunk) = image(&world).expect("the turn has sent an image");
    write_until_it_waits(&mut world, &mut number);

    world.advance(timing().silence * 2 / 3);
    world.settle_between(&[A, B, C]);
    world.step(D, Event::ChunkTaken { copy, chunk });
    while world.deliver((D, A), 0) {}
    // The wait restarts at the next tick, and ends one silence timeout later.
    for is_abandoned in [false, false, true] {
        world.advance(timing().silence * 2 / 3);
        world.settle_between(&[A, B, C]);
        assert_eq!(world.answer(number).is_some(), is_abandoned);
    }
}

#[test]
fn rule_8_commits_do_not_wait_for_a_learner_without_space() {
    let (mut world, number) = with_copy_begun();
    world.step(D, Event::Room(Room::NONE));
    world.settle();
    for number in number + 1..=number + 64 {
        write(&mut world, number, extent(number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
        assert!(world.answer(number).is_some(), "write {number} waits");
    }
}

/// A learner on a slow server follows as best it can, and is promoted after the server recovers.
#[test]
fn rule_8_commits_do_not_wait_for_a_learner_on_a_slow_server() {
    let mut world = World::serving(&[A, B, C, D]);
    assert!(world.decide(world.record().epoch, SetChange::Remove { replica: D }));
    world.commit(|r| {
        r.learners.push(Member { fresh: false, ..learner(D) });
        r.aside.push(D);
    });
    world.configure_all();
    for number in 1..=CHUNKS {
        write(&mut world, number, block(number - 1, 0));
        world.settle();
    }
    let last = |world: &World, id| world.replica(id).entries().last().map(|entry| entry.position);
    assert_eq!(last(&world, D), last(&world, A), "it follows");
    // From here on the learner accepts no entries.
    let last = CHUNKS + 64;
    for number in CHUNKS + 1..=last {
        write(&mut world, number, extent(number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
        assert!(world.answer(number).is_some(), "write {number} waits");
    }
    assert_eq!(sent_to_d(&world).len(), 1, "no more is on its way than it may take long for");
    world.destage(A);
    assert_eq!(world.replica(A).entries().count(), 0, "no entries are retained for the learner");
    world.run_for(timing().repeat * 5);
    assert!(world.images() == 0 && !is_proposed(&world), "it is left alone");
    world.commit(|r| r.aside.clear());
    world.configure_all();
    gets_whole(world, 5);
}

#[test]
fn rule_8_a_learner_that_does_not_answer_is_sent_a_bounded_amount() {
    let mut world = with_follower_behind(BEHIND);
    // Clients write 32 MiB, of which D takes nothing.
    for number in BEHIND + 1..=BEHIND + 32 {
        write(&mut world, number, extent(number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
        while world.give_turn() {}
    }
    let last = world.answer(BEHIND + 32);
    assert!(matches!(last, Some(Answer::Done(_))), "clients do not wait for it");
    let entries = sent_to_d(&world).len();
    let all = BEHIND as usize + 32;
    assert!(entries > 300 && entries < all - 20, "{entries} of {all} entries are on the way");
    world.holds_turns = false;
    world.run_for(timing().repeat * 5);
    same_content(&world);
}

/// While the member's journal is full, probes must not each trigger a resend of its entire backlog.
#[test]
fn resends_to_a_full_member_are_limited_until_it_has_space() {
    for writes in [4, 32] {
        let mut world = World::serving(&[A, B, C]);
        world.full = vec![B];
        for number in 1..=writes {
            write(&mut world, number, extent(number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
            world.settle();
        }
        let mut resent = Vec::new();
        for _ in 0..4 {
            world.now = world.now.after(timing().repeat);
            world.step(A, Event::Tick);
            while world.deliver((A, B), 0) {}
            while world.deliver((B, A), 0) {}
            resent.push(sent(&world, B).len());
        }
        assert!(
            resent[0] <= 9 && resent[1..].iter().all(|sent| *sent <= 1),
            "INV-BOUND: resends {resent:?}"
        );
        assert_eq!(world.answer(writes), None, "every commit waits for it");
        world.full.clear();
        world.run_for(timing().repeat * 3);
        assert!(matches!(world.answer(writes), Some(Answer::Done(_))));
    }
}

#[test]
fn rule_8_log_retention_for_a_following_learner_is_bounded() {
    let mut world = with_follower_behind(BEHIND);
    let kept = |world: &World| world.replica(A).entries().count();
    world.destage(A);
    assert!(kept(&world) as u64 >= BEHIND, "D is yet to be sent them");
    world.give_turn();
    world.settle();
    world.destage(A);
    assert!((1..BEHIND).contains(&(kept(&world) as u64)), "{} are kept", kept(&world));
    for number in BEHIND + 1..=BEHIND + 32 {
        write(&mut world, number, extent(number % CHUNKS * CHUNK_BYTES, CHUNK_BYTES));
        world.settle_between(&[A, B, C]);
    }
    world.destage(A);
    assert_eq!(kept(&world), 0, "D is too far behind");
    gets_whole(world, 5);
}

#[test]
fn rule_8_discarded_data_does_not_reappear_on_a_learner_after_a_later_write() {
    let mut world = World::serving(&[A, B, C, D]);
    for number in 1..=2 {
        write(&mut world, number, block(number, 0));
    }
    world.settle();
    world.crash(D);
    world.decide(world.record().epoch, SetChange::Remove { replica: D });
    world.configure_all();
    world.settle();
    world.request(
        A,
        3,
        3,
        Action::Zero { extent: extent(CHUNK_BYTES, CHUNK_BYTES), discard: true },
    );
    world.settle();
    world.destage(A);
    // D returns with a stale chunk 1, which is rewritten during the transfer.
    world.commit(|r| r.learners.push(learner(D)));
    world.restart(D);
    world.configure_all();
    world.settle_until(|w| w.node(D).disk.copying.is_some());
    write(&mut world, 4, block(1, 1));
    // After its restart, D cannot grant a lease for one lease period.
    world.run_for(timing().lease * 2);
    assert!(is_proposed(&world));
    same_content(&world);
}

/// Returns the in-flight `CopyBegin` message, if any.
fn beginning(world: &World) -> Option<Envelope<Value>> {
    let mut link = world.links.get(&(A, D)).into_iter().flatten();
    let begins = |envelope: &&Envelope<Value>| {
        matches!(envelope.message, PeerMessage::Primary(FromPrimary::CopyBegin { .. }))
    };
    link.find(begins).cloned()
}

/// Delivers a stale `CopyBegin` to a promoted learner. The message assumes that it is `behind` entries
/// further back than it is.
fn begun_late(behind: u64) -> World {
    let (mut world, _) = with_learner_behind();
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    let mut late = beginning(&world).expect("reached");
    world.settle_until(is_proposed);
    world.decide_all();
    world.settle();
    let PeerMessage::Primary(FromPrimary::CopyBegin { copy, at, have, .. }) = &mut late.message
    else {
        unreachable!("it begins a copy")
    };
    *copy = CopyId(copy.0 + 1);
    let commit = world.replica(D).commit_point();
    at.sequence = commit.next();
    *have = Sequence(commit.0 - behind);
    late.epoch = world.record().epoch;
    world.step(D, Event::Message(late));
    world
}

fn with_a_member_that_is_being_filled() -> World {
    let world = begun_late(0);
    assert!(world.node(D).disk.copying.is_some(), "a transfer is in progress");
    world
}

/// Otherwise the learner's journal would have to retain the entries in between until the transfer ends.
#[test]
fn rule_8_a_transfer_never_starts_before_the_learners_position() {
    let mut world = begun_late(1);
    assert_eq!(world.node(D).disk.copying, None);
    world.run_for(timing().repeat * 5);
    same_content(&world);
}

#[test]
fn rule_8_a_member_with_an_incomplete_transfer_is_reported_as_damaged() {
    let mut world = with_a_member_that_is_being_filled();
    world.run_for(timing().repeat * 5);
    let lost = (world.record().epoch, SetChange::Damaged { replica: D });
    assert!(world.proposals.contains(&lost), "{:?}", world.proposals);
}

#[test]
fn rule_7_a_primary_with_an_incomplete_transfer_reports_its_replica_lost() {
    let mut world = with_a_member_that_is_being_filled();
    world.crash(A);
    world.commit(|record| record.primary = D);
    world.configure_all();
    world.run_for(timing().repeat * 5);
    let lost = (world.record().epoch, SetChange::Damaged { replica: D });
    assert!(world.proposals.contains(&lost), "{:?}", world.proposals);
}

#[test]
fn rule_8_a_transfer_restarted_during_its_final_write_is_not_marked_complete() {
    let (mut world, number) = with_learner_behind();
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    // A new commit moves the learner past the start of its transfer.
    write(&mut world, number + 1, block(3, 1));
    let mut again = beginning(&world).expect("reached");
    let PeerMessage::Primary(FromPrimary::CopyBegin { copy, at, .. }) = &mut again.message else {
        unreachable!("it begins a copy")
    };
    copy.0 += 1;
    let copy = *copy;
    let at = *at;
    let applied = Past::default();
    let end = FromPrimary::CopyEnd { copy, at, applied }.into();
    let end = Envelope { message: end, ..again.clone() };
    world.ends = Some(Vec::new());
    world.settle_until(|world| world.ends.as_ref().is_some_and(|ends| !ends.is_empty()));
    let commit = world.replica(D).commit_point();
    world.step(D, Event::Message(again));
    let sent_count = |world: &World| world.links.get(&(D, A)).map_or(0, VecDeque::len);
    let before = sent_count(&world);
    world.step(D, Event::Message(end));
    assert_eq!(
        sent_count(&world),
        before,
        "it is asked for once, and not before the end is written"
    );
    world.finish_ends();
    assert_eq!(world.replica(D).commit_point(), commit, "the last known commit point");
    gets_whole(world, 5);
}

/// Drops the learner's replies that match `lost` and reconnects only its outgoing link, optionally while it
/// has no space.
fn lose_an_answer(has_space: bool, lost: impl Fn(&PeerMessage<Value>) -> bool) {
    let (mut world, number) = with_learner_behind();
    world.configure_all();
    let is_lost = |world: &World| {
        let mut link = world.links.get(&(D, A)).into_iter().flatten();
        link.any(|envelope| lost(&envelope.message))
    };
    world.settle_until(is_lost);
    world.links.remove(&(D, A));
    if !has_space {
        world.configure(D);
        world.step(D, Event::Room(Room::NONE));
    }
    world.step(D, Event::Connected(A));
    world.step(D, Event::Room(Room::ANY));
    write(&mut world, number + 1, block(3, 1));
    gets_whole(world, 20);
}

#[test]
fn rule_8_a_transfer_continues_after_a_disconnect_loses_its_replies() {
    for has_space in [true, false] {
        lose_an_answer(has_space, |message| {
            matches!(message, PeerMessage::Answer(ToPrimary::CopyTaken { .. }))
        });
        lose_an_answer(has_space, |message| {
            matches!(message, PeerMessage::Answer(ToPrimary::CopyEnded { .. }))
        });
    }
}

#[test]
fn rule_8_a_transfer_continues_if_the_learner_sees_a_new_epoch_first() {
    let (mut world, _) = with_learner_behind();
    world.configure_all();
    let answers = |world: &World| {
        let mut link = world.links.get(&(D, A)).into_iter().flatten();
        let taken = |e: &Envelope<Value>| {
            matches!(e.message, PeerMessage::Answer(ToPrimary::CopyTaken { .. }))
        };
        link.any(taken)
    };
    world.settle_until(answers);
    // D learns of the next epoch while storing the chunk, so it replies in an epoch that A does not know yet.
    world.commit(|r| r.epoch = r.epoch.next());
    let epoch = world.record().epoch;
    for envelope in world.links.get_mut(&(D, A)).into_iter().flatten() {
        envelope.epoch = epoch;
    }
    while world.deliver((D, A), 0) {}
    world.configure_all();
    gets_whole(world, 20);
}

#[test]
fn rule_8_reads_for_an_aborted_transfer_are_not_reused_by_the_next() {
    let (mut world, number) = with_copy_begun();
    assert!(world.give_turn(), "chunk 0 is being read");
    world.links.retain(|(from, to), _| *from != D && *to != D);
    world.step(A, Event::Connected(D));
    world.settle_between(&[A, B, C, D]);
    // This write is sent without payload, so the restarted transfer's image must include it.
    write(&mut world, number + 1, block(0, 1));
    world.settle_between(&[A, B, C, D]);
    assert!(world.give_turn(), "chunk 0 is being read again");
    gets_whole(world, 5);
}

#[test]
fn rule_8_a_late_transfer_start_leaves_a_complete_replica_complete() {
    let (mut world, mut number) = with_learner_behind();
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    let late = beginning(&world).expect("reached");
    world.settle_until(is_proposed);
    world.step(D, Event::Message(late));
    world.decide_all();
    world.configure_all();
    number += 1;
    write(&mut world, number, block(3, 1));
    world.settle();
    assert!(world.record().members.iter().any(|m| m.replica == D), "a member");
    assert!(matches!(world.answer(number), Some(Answer::Done(_))), "writes are acknowledged");
    world.run_for(timing().repeat * 5);
    same_content(&world);
}

/// The primary waits for the image's acknowledgement and never resends it unprompted.
#[test]
fn rule_8_an_image_that_arrives_after_newer_entries_is_requested_again() {
    let (mut world, number) = with_copy_begun();
    assert!(world.give_turn() && world.finish_read(), "chunk 0 is sent");
    let image = world.links.get_mut(&(A, D)).and_then(VecDeque::pop_back).expect("it was sent");
    write(&mut world, number + 1, block(0, 1));
    world.settle();
    world.step(D, Event::Message(image));
    gets_whole(world, 5);
}

/// The learner must ask again despite an earlier refusal, because no later image will prompt it.
#[test]
fn rule_8_a_transfer_end_that_arrives_before_the_start_is_requested_again() {
    let mut world = World::serving(&[A, B, C]);
    world.destage(A);
    world.add(D);
    world.commit(|r| r.learners.push(learner(D)));
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    let link = world.links.get_mut(&(A, D)).expect("it is in use");
    link.make_contiguous().reverse();
    world.run_for(timing().repeat * 5);
    assert!(is_proposed(&world));
}

/// The primary never resends an image unprompted.
#[test]
fn rule_8_an_image_that_arrives_before_the_transfer_start_is_requested_again() {
    let (mut world, _) = with_learner_behind();
    world.holds_turns = true;
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    assert!(world.give_turn() && world.finish_read(), "chunk 0 is sent");
    let link = world.links.get_mut(&(A, D)).expect("it is in use");
    link.make_contiguous().reverse();
    gets_whole(world, 5);
}

/// The primary may see a set change first, while the learner is still receiving the previous record.
#[test]
fn rule_8_a_completed_transfer_is_reported_despite_a_stale_record() {
    for is_lost in [false, true] {
        become_whole_behind_with_the_record(is_lost);
    }
}

/// Completes a transfer under a stale record. With `is_lost`, a connection failure drops the learner's
/// report.
fn become_whole_behind_with_the_record(is_lost: bool) {
    let (mut world, _) = with_learner_behind();
    let mut before = world.record().clone();
    before.revision = Revision(before.revision.0 - 1);
    before.learners = Vec::new();
    world.ends = Some(Vec::new());
    for id in [A, B, C] {
        world.configure(id);
    }
    world.run_for(timing().repeat * 5);
    world.step(D, Event::Configure(before));
    world.finish_ends();
    if is_lost {
        world.links.remove(&(D, A));
        world.step(D, Event::Connected(A));
    }
    world.configure(D);
    gets_whole(world, 5);
}

/// Otherwise the learner would treat the lost chunk as a hole.
#[test]
fn rule_8_a_transfer_that_omits_data_missing_on_the_learner_is_refused() {
    let (mut world, _) = with_learner_behind();
    world.configure_all();
    world.settle_until(|world| beginning(world).is_some());
    let begin = beginning(&world).expect("reached");
    let restored = Restored {
        promised: begin.epoch,
        copying: Some(Sequence(0)),
        lacks: vec![(2, 3)],
        ..Restored::empty(D, segment())
    };
    let now = Time(1_000_000);
    let (mut learner, _) = Replica::restore(restored, RunId(9), timing(), now);
    learner.step(now, Event::Configure(world.record().clone()), &mut Vec::new());
    for (brings, is_taken) in [(vec![2], false), (vec![2, 3], true)] {
        let mut begin = begin.clone();
        let PeerMessage::Primary(FromPrimary::CopyBegin { follow, .. }) = &mut begin.message else {
            unreachable!("it was found as one")
        };
        *follow = brings;
        let mut out = Vec::new();
        learner.step(now, Event::Message(begin), &mut out);
        let begins = out.iter().any(|e| matches!(e, Effect::BeginCopy { .. }));
        let asks = |e: &Effect<Value>| {
            let Effect::Send(Envelope { message: PeerMessage::Answer(answer), .. }) = e else {
                return false;
            };
            matches!(answer, ToPrimary::CopyAsk { lacks, .. } if *lacks == [(2, 3)])
        };
        assert_eq!((begins, out.iter().any(asks)), (is_taken, !is_taken), "{out:?}");
    }
}

#[test]
fn rule_8_an_unreadable_chunk_does_not_block_other_chunks() {
    let (mut world, _) = with_learner_behind();
    world.unreadable = vec![3];
    world.configure_all();
    world.run_for(timing().repeat * 10);
    let held = |world: &World| (0..CHUNKS as u32).filter(|c| world.node(D).shelf.holds(*c)).count();
    assert_eq!(held(&world) as u64, CHUNKS - 1);
    assert!(!is_proposed(&world), "the replica is incomplete");
    world.unreadable.clear();
    gets_whole(world, 5);
}

const VERSION: u32 = SNAPSHOT_AREA.start + 1;

/// The value that a replica has at the start of [`VERSION`].
fn version_at(world: &World, id: ReplicaId) -> Value {
    world.node(id).shelf.read(Extent::of_blocks(VERSION * 256..VERSION * 256 + 1))[0]
}

#[test]
fn a_transfer_finishes_because_no_chunk_copy_is_sequenced_beside_it() {
    let (mut world, mut number) = with_copy_begun();
    for _ in 0..CHUNKS {
        number += 1;
        world.request(A, number, number, Action::Copy { from: 5, to: VERSION });
        assert_eq!(world.answer(number), Some(&Answer::Differs));
        assert!(world.give_turn());
        world.settle();
    }
    world.holds_turns = false;
    world.run_for(timing().repeat * 3);
    assert!(is_proposed(&world));
    assert_eq!(world.images(), CHUNKS as usize);

    world.request(A, number + 1, number + 1, Action::Copy { from: 5, to: VERSION });
    world.run_for(timing().repeat * 3);
    assert_eq!([A, D].map(|id| version_at(&world, id)), [6, 6]);
}

/// The other members delay the commit until the learner has none, some or all of the images.
#[test]
fn a_chunk_copy_that_commits_during_a_transfer_reaches_the_learner() {
    for turns in [0, 3, 8, CHUNKS] {
        let (mut world, number) = with_learner_behind();
        world.request(A, number + 1, number + 1, Action::Copy { from: 5, to: VERSION });
        write(&mut world, number + 2, block(5, 0));
        world.holds_turns = true;
        world.ends = Some(Vec::new());
        world.configure_all();
        world.settle_between(&[A, D]);
        for _ in 0..turns {
            assert!(world.give_turn());
            while world.finish_read() {}
            world.settle_between(&[A, D]);
        }
        assert_eq!(world.answer(number + 1), None, "the copy is not committed");
        world.settle();
        world.holds_turns = false;
        world.finish_ends();
        world.run_for(timing().repeat * 3);
        assert!(is_proposed(&world), "after {turns} turns");
        assert_eq!([A, D].map(|id| version_at(&world, id)), [6, 6], "after {turns} turns");
        same_content(&world);
    }
}
