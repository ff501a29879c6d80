//! Tests for each rule of docs/internals/protocol.md. Each fails if its rule is removed.

use std::time::Duration;

use tidewater_proto::{
    ids::{Epoch, OpId, Position, ReplicaId, Sequence, ServerId, SessionId, Token},
    peer::{Action, Envelope, FromPrimary, PeerMessage, Refusal, Reply, Request, ToPrimary},
    record::{Member, Route, SetChange},
};

use super::world::{A, Answer, B, C, D, Refused, World, block, segment, timing};
use crate::replica::{Effect, Event, Replica, RequestId, Role, Time};

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) fn done(world: &World, id: u64) -> bool {
    matches!(world.answer(id), Some(Answer::Done(_)))
}

#[test]
fn rule_1_and_4_a_write_is_acknowledged_when_every_member_has_it_durable() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 42);
    while world.persist_one(A) {}
    world.deliver((A, B), 0);
    while world.persist_one(B) {}
    world.deliver((B, A), 0);
    assert!(!done(&world, 1), "one member has not got it");
    world.deliver((A, C), 0);
    assert!(!done(&world, 1), "one member has it in memory only");
    world.settle();
    assert!(done(&world, 1));
}

#[test]
fn rule_4_an_unsynced_entry_is_not_durable_even_if_its_predecessor_is() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.write(A, 2, 2);
    for to in [B, C] {
        world.deliver((A, to), 0);
        world.deliver((A, to), 0);
        // The group commit covers only the first entry.
        world.persist_one(to);
        while world.deliver((to, A), 0) {}
    }
    while world.persist_one(A) {}
    assert!(done(&world, 1), "durable everywhere");
    assert!(!done(&world, 2), "two members have it in memory only");
}

#[test]
fn rule_2_requests_are_validated_at_sequencing_not_on_arrival() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    // A compare-and-write waits for the write before it and holds the one behind it.
    world.request(A, 2, 2, Action::Compare { extent: block(), expect: 1, data: 2 });
    world.write(A, 3, 3);
    // Before the held write is given its sequence the volume is attached again.
    world.commit(|r| r.token = Token(2));
    world.configure(A);
    world.settle();
    assert_eq!(world.answer(3), Some(&Answer::Refused(Refused::Fenced)));
}

/// Whether a link carries any message but keepalives.
fn has_answered(world: &World, link: (ReplicaId, ReplicaId)) -> bool {
    world.links.get(&link).into_iter().flatten().any(|e| e.message != ToPrimary::KEEPALIVE.into())
}

#[test]
fn rule_3_a_newer_epoch_is_durable_before_anything_in_it_is_answered() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.change_primary(B, false);
    world.configure(A);
    world.configure(B);
    while world.persist_one(B) {}
    // A has stepped down and given its leases back; C hears of the epoch from B.
    while world.deliver((A, C), 0) {}
    world.deliver((B, C), 0);
    assert!(!has_answered(&world, (C, B)), "C answers before its promise is durable");
    while world.persist_one(C) {}
    assert!(has_answered(&world, (C, B)));
}

#[test]
fn rule_3_a_newer_epoch_of_the_same_primary_is_durable_before_anything_in_it_is_acknowledged() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.commit(|r| {
        r.epoch = r.epoch.next();
        r.members.pop().expect("C leaves");
    });
    // A remains primary without a new activation.
    world.configure(A);
    while world.deliver((A, B), 0) {}
    assert!(!has_answered(&world, (B, A)), "B answers before its promise is durable");
    while world.persist_one(B) {}
    assert!(has_answered(&world, (B, A)));
}

#[test]
fn rule_3_older_epochs_are_refused() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.change_primary(B, true);
    world.configure(C);
    world.deliver((A, C), 0);
    let refusals = world.links.get(&(C, A)).into_iter().flatten();
    assert!(refusals.into_iter().any(|e| e.message == ToPrimary::Stale.into()));
    assert!(
        world.replica(C).entries().all(|e| e.op.is_none()),
        "the old primary's write is not taken"
    );
}

#[test]
fn rule_3_a_gap_is_refused_and_resent() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.write(A, 2, 2);
    // Drop the first entry to B, so that the second leaves a gap.
    world.links.get_mut(&(A, B)).expect("under way").pop_front();
    world.settle();
    assert!(done(&world, 1) && done(&world, 2));
}

/// Restarts A and makes B primary, with C as a learner.
fn succeed_without_c(world: &mut World) {
    world.crash(A);
    world.restart(A);
    world.commit(|r| {
        r.epoch = r.epoch.next();
        r.primary = B;
        let cut_off = r.members.pop().expect("C");
        r.learners.push(cut_off);
    });
}

#[test]
fn rule_3_the_sync_of_a_replaced_entry_does_not_cover_its_replacement() {
    let mut world = World::serving(&[A, B, C]);
    // C alone gets a write of A, and its disk is slow.
    world.write(A, 1, 1);
    world.deliver((A, C), 0);
    succeed_without_c(&mut world);
    world.configure_all();
    for _ in 0..20 {
        world.advance(ms(50));
        world.settle_between(&[A, B]);
        while world.deliver((B, C), 0) || world.deliver((C, B), 0) || world.give_turn() {}
    }
    let last = world.replica(C).last();
    assert_eq!((last.epoch, last.sequence), (Epoch(2), Sequence(2)), "it follows B");
    assert_eq!(world.replica(C).commit_point(), last.sequence);
    assert!(world.replica(C).freeze_point().committed < last.sequence, "its own disk lacks it");
    let claimed = |world: &World| {
        let link = world.links.get(&(C, B)).into_iter().flatten();
        let durable = link.filter_map(|envelope| match &envelope.message {
            PeerMessage::Answer(ToPrimary::Appended { durable, .. }) => Some(*durable),
            _ => None,
        });
        durable.max()
    };
    // The entry is the last record in C's disk queue.
    while world.has_queued(C) {
        assert!(claimed(&world) < Some(last.sequence), "C acknowledges what is not durable");
        world.persist_one(C);
    }
    assert_eq!(claimed(&world), Some(last.sequence));
}

#[test]
fn rule_3_a_tail_of_an_older_epoch_is_not_acknowledged_as_the_new_primarys() {
    let mut world = World::serving(&[A, B, C]);
    // Only C persists a write from A. A restarts without it, and B leads a set without C.
    world.write(A, 1, 1);
    world.deliver((A, C), 0);
    while world.persist_one(C) {}
    succeed_without_c(&mut world);
    let tail = world.replica(C).last();
    assert_eq!((tail.epoch, tail.sequence), (Epoch(1), Sequence(2)));
    // C follows B from the start, and the only journal completion it sees is for its promise.
    let mut claims = 0;
    world.configure_all();
    for _ in 0..60 {
        world.advance(ms(50));
        for _ in 0..20 {
            for id in [A, B, C] {
                world.persist_one(id);
            }
            claims += check_claims(&world);
            for link in world.links.keys().copied().collect::<Vec<_>>() {
                world.deliver(link, 0);
            }
        }
    }
    assert!(claims > 0, "C says nothing");
    assert_eq!(world.serves(B), Some(Epoch(2)));
    let at = |id| world.replica(id).log.entries.position(Sequence(2)).map(|at| at.epoch);
    assert_eq!([at(A), at(B), at(C)], [Some(Epoch(2)); 3], "the conflicting tail was replaced");
}

/// Counts C's acknowledgements to B and asserts that each matches B's log.
fn check_claims(world: &World) -> usize {
    let mut claims = 0;
    for envelope in world.links.get(&(C, B)).into_iter().flatten() {
        let PeerMessage::Answer(ToPrimary::Appended { received, durable, .. }) = &envelope.message
        else {
            continue;
        };
        claims += 1;
        for sequence in 1..=received.0.max(durable.0) {
            let at = |id| world.replica(id).log.entries.position(Sequence(sequence));
            assert_eq!(at(B), at(C), "C acknowledges what B does not have\n{world:?}");
        }
    }
    claims
}

#[test]
fn rule_5_recovery_applies_nothing_above_the_commit_point_it_finds() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.deliver((A, B), 0);
    while world.persist_one(B) {}
    world.crash(B);
    world.restart(B);
    let read = world.node(B).shelf.read(block());
    assert_eq!(read, [0; 8], "an uncommitted entry was applied");
    assert_eq!(world.replica(B).last().sequence, Sequence(2), "but it is kept in the log");
}

#[test]
fn rule_6_a_read_waits_for_writes_before_it_and_not_for_later_ones() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.write(A, 1, 1);
    world.request(A, 2, 2, Action::Read { extent: block() });
    assert_eq!(world.answer(2), None, "an uncommitted write is before it");
    world.settle();
    assert_eq!(world.answer(2), Some(&Answer::block(1)));
    world.request(A, 3, 3, Action::Read { extent: block() });
    world.write(A, 4, 4);
    assert_eq!(world.answer(3), Some(&Answer::block(1)));
}

#[test]
fn rule_6_no_read_is_answered_without_a_lease_of_every_member() {
    for silent in [B, C] {
        let mut world = World::serving(&[A, B, C]);
        world.run_for(timing().renew);
        world.request(A, 1, 1, Action::Read { extent: block() });
        assert_eq!(world.answer(1), Some(&Answer::block(0)), "both members have granted a lease");
        // The other member keeps granting leases while the silent member's lease expires.
        let others: Vec<_> = [A, B, C].into_iter().filter(|id| *id != silent).collect();
        run_between(&mut world, &others, timing().lease);
        assert!(world.replica(A).leases_of(&others[1..], world.now), "the other one's lease");
        world.request(A, 2, 2, Action::Read { extent: block() });
        assert_eq!(world.answer(2), None, "the lease from {silent} may have expired");
        world.settle();
        assert_eq!(world.answer(2), None, "a lost message grants no lease");
        world.run_for(timing().renew);
        assert_eq!(world.answer(2), Some(&Answer::block(0)), "it is back");
    }
}

/// Runs the replicas in `ids` for `duration`, with the others partitioned away.
fn run_between(world: &mut World, ids: &[ReplicaId], duration: Duration) {
    let step = ms(50);
    for _ in 0..duration.as_millis() / step.as_millis() {
        world.advance(step);
        world.links.retain(|(from, to), _| ids.contains(from) && ids.contains(to));
        world.settle_between(ids);
        world.links.retain(|(from, to), _| ids.contains(from) && ids.contains(to));
    }
}

impl<P: Clone> Replica<P> {
    /// Whether this replica holds a valid lease from each of `granters`.
    fn leases_of(&self, granters: &[ReplicaId], now: Time) -> bool {
        match &self.role {
            Role::Serving(s) => s.leases.covers(granters.iter().copied(), now),
            Role::Idle | Role::Following(_) | Role::Activating(_) => false,
        }
    }
}

#[test]
fn rule_6_a_member_that_is_being_added_has_to_give_its_lease_too() {
    let mut world = with_learner();
    world.configure_all();
    world.run_for(ms(400));
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Promote { replica: D })));
    world.request(A, 1, 1, Action::Read { extent: block() });
    assert_eq!(world.answer(1), Some(&Answer::block(0)));
    run_between(&mut world, &[A, B, C], timing().lease);
    assert!(world.replica(A).leases_of(&[B, C], world.now), "the members' leases");
    world.request(A, 2, 2, Action::Read { extent: block() });
    assert_eq!(
        world.answer(2),
        None,
        "the epoch with D, and another primary, may be there already"
    );
    // Only a new epoch proves that D was not promoted.
    world.proposals.clear();
    world.decide(Epoch(1), SetChange::Remove { replica: D });
    for id in [A, B, C] {
        world.configure(id);
    }
    world.settle_between(&[A, B, C]);
    assert_eq!(world.answer(2), Some(&Answer::block(0)));
}

#[test]
fn rule_6_a_holder_times_its_grant_from_the_request_minus_clock_drift() {
    let mut world = World::serving(&[A, B, C]);
    world.advance(timing().renew);
    let asked = world.now;
    // Delay both the lease request and the grant.
    world.now = asked.after(ms(200));
    for to in [B, C] {
        while world.deliver((A, to), 0) {}
    }
    let granted = world.now;
    world.now = granted.after(ms(200));
    world.settle();
    let mut read = |number, now| {
        world.now = now;
        world.request(A, number, number, Action::Read { extent: block() });
        world.answer(number).is_some()
    };
    let lease = timing().lease;
    assert!(read(1, asked.after(lease * 94 / 100)), "a lease in hand");
    assert!(
        !read(2, asked.after(lease * 96 / 100)),
        "the lease may have expired on a granter with a fast clock"
    );
    assert!(!read(3, granted.after(lease * 94 / 100)), "counted from the granter's answer");
}

#[test]
fn rule_6_a_granter_times_its_grant_from_the_reply() {
    let mut world = World::serving(&[A, B, C]);
    world.advance(timing().renew);
    let asked = world.now;
    world.now = asked.after(ms(300));
    world.settle();
    let granted = world.now;
    world.change_primary(B, true);
    world.configure(B);
    world.configure(C);
    let mut serves_at = |now| {
        world.now = now;
        for id in [B, C] {
            world.step(id, Event::Tick);
        }
        world.links.retain(|(from, to), _| *from != A && *to != A);
        world.settle_between(&[B, C]);
        world.serves(B).is_some()
    };
    assert!(!serves_at(asked.after(timing().lease)), "A may have got the grant late");
    assert!(!serves_at(granted.after(timing().lease * 99 / 100)));
    assert!(serves_at(granted.after(timing().lease)));
}

#[test]
fn rule_6_a_late_lease_return_does_not_end_a_newer_lease() {
    for (older, waits) in [(1, true), (0, false)] {
        let mut world = World::serving(&[A, B, C]);
        world.run_for(timing().renew);
        let Role::Serving(serving) = &world.replica(A).role else { panic!("A leads") };
        let number = serving.leases.last_number();
        assert!(number > 1, "leases were asked for more than once");
        // A is partitioned, but a lease return from this or an earlier epoch still arrives.
        world.change_primary(B, true);
        world.links.clear();
        if !waits {
            // A primary that returns its latest lease has stopped serving reads.
            world.crash(A);
        }
        for to in [B, C] {
            let returned = FromPrimary::LeaseReturn { number: number - older }.into();
            let segment = segment();
            let epoch = Epoch(1);
            let envelope = Envelope { segment, from: A, to, epoch, message: returned };
            world.step(to, Event::Message(envelope));
        }
        world.configure(B);
        world.configure(C);
        world.settle_between(&[B, C]);
        let serves = world.serves(B).is_some();
        assert_eq!(serves, !waits, "{older} before the last number");
    }
}

#[test]
fn rule_6_a_member_answers_activation_when_its_grant_has_run_out() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    // A is alive but partitioned, so it cannot return its leases.
    world.change_primary(B, true);
    world.configure(B);
    world.configure(C);
    world.links.retain(|(from, to), _| *from != A && *to != A);
    world.settle_between(&[B, C]);
    assert_eq!(world.serves(B), None, "A may still answer reads");
    world.now = world.now.after(timing().lease);
    for id in [B, C] {
        world.step(id, Event::Tick);
    }
    world.settle_between(&[B, C]);
    assert_eq!(world.serves(B), Some(Epoch(2)));
}

#[test]
fn rule_6_returned_leases_make_a_handover_immediate() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.change_primary(B, false);
    world.configure_all();
    world.settle();
    assert_eq!(world.serves(B), Some(Epoch(2)), "without waiting for any lease to run out");
    assert_eq!(world.serves(A), None);
}

/// A restarted learner's old lease expires before it can grant a new one.
#[test]
fn rule_6_reads_do_not_wait_for_a_learner_that_cannot_give_its_lease_yet() {
    for away in [Duration::ZERO, timing().lease * 2] {
        let mut world = World::serving(&[A, B, C]);
        world.run_for(timing().renew);
        world.crash(C);
        world.commit(|r| {
            r.epoch = r.epoch.next();
            r.former.extend(r.members.pop());
        });
        world.configure_all();
        world.settle();
        world.run_for(away);
        world.restart(C);
        world.commit(|r| r.learners.extend(r.former.pop()));
        world.configure_all();
        for number in 1..=8 {
            world.run_for(timing().lease / 10);
            world.request(A, number, number, Action::Read { extent: block() });
            world.settle();
            let answer = world.answer(number);
            assert!(matches!(answer, Some(Answer::Read(_))), "{away:?}, {number}: {answer:?}");
        }
        world.run_for(timing().lease);
        assert!(!world.proposals.is_empty(), "it is to be a member again");
    }
}

#[test]
fn rule_6_a_restarted_member_waits_one_full_lease() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.crash(C);
    world.restart(C);
    world.change_primary(B, true);
    world.configure(B);
    world.configure(C);
    // B's own grant no longer blocks activation, but C has forgotten what it granted.
    let refused = |w: &World| match &w.replica(C).role {
        Role::Following(f) => f.queried,
        Role::Idle | Role::Activating(_) | Role::Serving(_) => false,
    };
    world.settle_between(&[B, C]);
    assert!(refused(&world), "C answered while an earlier run's lease may be alive");
}

#[test]
fn rule_7_a_silent_member_is_removed_and_service_continues_without_activation() {
    let mut world = World::serving(&[A, B, C]);
    world.crash(C);
    world.write(A, 1, 1);
    world.run_for(timing().silence + ms(100));
    assert!(!done(&world, 1));
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Remove { replica: C })));
    world.decide_all();
    assert!(done(&world, 1), "acks in hand count for the new set");
    assert_eq!(world.serves(A), Some(Epoch(2)));
}

/// Counts the proposals of a primary that ticks after a long stall, before reading any replies.
fn proposed_after_a_standstill(mut world: World, primary: ReplicaId, notified: bool) -> usize {
    // The primary sends requests, and the replies stay queued.
    world.now = world.now.after(timing().renew);
    world.step(primary, Event::Tick);
    let away = timing().silence * 5;
    world.now = world.now.after(away);
    if notified {
        world.step(primary, Event::StoodStill);
    }
    world.step(primary, Event::Tick);
    world.proposals.len()
}

#[test]
fn rule_8_the_next_learner_is_proposed_after_a_proposed_learner_is_retired() {
    let mut world = World::serving(&[A, B, C]);
    let offered = |world: &World, replica| {
        let offer = (world.record().epoch, SetChange::Promote { replica });
        world.proposals.contains(&offer)
    };
    let learns = |replica: ReplicaId| Member { replica, server: ServerId(replica.0), fresh: true };
    for (learner, gone) in [(D, None), (ReplicaId(5), Some(D))] {
        world.add(learner);
        world.commit(|r| {
            r.learners.retain(|l| Some(l.replica) != gone);
            r.learners.push(learns(learner));
        });
        world.configure_all();
        world.settle();
        world.run_for(timing().renew);
        assert!(offered(&world, learner), "{:?}", world.proposals);
    }
}

#[test]
fn rule_7_a_member_busy_for_less_than_the_silence_timeout_is_not_removed() {
    let step = ms(50);
    for phase in 0..6 {
        let mut world = World::serving(&[A, B, C]);
        world.run_for(step * phase);
        let begun = world.now;
        let mut gone = None;
        while gone.is_none() && world.now.since(begun) < timing().silence * 3 {
            world.now = world.now.after(step);
            world.step(A, Event::Tick);
            world.settle_between(&[A, B]);
            gone = world.proposals.first().map(|_| world.now.since(begun));
        }
        let allowed = timing().silence..=timing().silence + timing().renew + step;
        assert!(gone.is_some_and(|gone| allowed.contains(&gone)), "phase {phase}: {gone:?}");
    }
}

#[test]
fn rule_7_a_stalled_replica_restarts_the_timeouts_of_its_peers() {
    let serving = World::serving(&[A, B, C]);
    let mut activating = serving.clone();
    activating.change_primary(B, false);
    activating.configure(B);
    for (world, primary) in [(serving, A), (activating, B)] {
        assert_eq!(proposed_after_a_standstill(world.clone(), primary, false), 1);
        assert_eq!(proposed_after_a_standstill(world, primary, true), 0);
    }
}

/// A serving primary with an open write, and an activating one.
fn waiting_primaries() -> [(World, ReplicaId); 2] {
    let mut serving = World::serving(&[A, B, C]);
    let mut activating = serving.clone();
    serving.commit(|r| r.epoch = r.epoch.next());
    serving.configure(A);
    serving.write(A, 1, 1);
    activating.change_primary(B, false);
    activating.configure(A);
    activating.configure(B);
    [(serving, A), (activating, B)]
}

#[test]
fn rule_7_a_member_still_syncing_its_promise_is_neither_removed_nor_counted() {
    for (mut world, primary) in waiting_primaries() {
        for _ in 0..60 {
            world.advance(ms(50));
            world.settle_between(&[A, B]);
            while world.deliver((primary, C), 0) || world.deliver((C, primary), 0) {}
        }
        assert!(world.proposals.is_empty(), "{:?}", world.proposals);
        assert!(!done(&world, 1) && !world.replica(primary).answers_reads(world.now));
        world.run_for(timing().lease);
        assert!(world.replica(primary).answers_reads(world.now));
    }
}

#[test]
fn rule_7_silence_counts_from_the_last_progress_of_a_saturated_link() {
    let silence = timing().silence;
    for (progress_for, removed_after) in [(silence * 5, silence * 6), (silence * 99, silence * 21)]
    {
        for (mut world, primary) in waiting_primaries() {
            let began = world.now;
            while world.proposals.is_empty() && world.now.since(began) < silence * 99 {
                let progress_at = world.now.min(began.after(progress_for));
                world.step(primary, Event::Saturated { peer: C, progress_at });
                world.advance(ms(50));
                world.settle_between(&[A, B]);
            }
            assert_eq!(world.now.since(began), removed_after, "{primary}");
            assert!(world.proposals.contains(&(Epoch(2), SetChange::Remove { replica: C })));
        }
    }
}

#[test]
fn rule_7_a_tail_is_sent_once_per_connection() {
    let mut world = World::serving(&[A, B, C]);
    for number in 1..=8 {
        world.write(A, number, 1);
    }
    world.settle_between(&[A, C]);
    world.crash(A);
    world.links.clear();
    world.change_primary(B, true);
    world.lapse(timing().lease);
    world.configure_all();
    let tails = |world: &World| {
        let queued = world.links.get(&(C, B)).into_iter().flatten();
        queued.filter(|e| matches!(e.message, PeerMessage::Answer(ToPrimary::Tail { .. }))).count()
    };
    let repeat_fetch = |world: &mut World| {
        world.advance(timing().repeat);
        while world.deliver((B, C), 0) {}
        tails(world)
    };
    world.settle_until(|world| tails(world) > 0);
    assert_eq!(tails(&world), 8);
    assert_eq!(repeat_fetch(&mut world), 9, "only the first entry is repeated");
    world.step(B, Event::Saturated { peer: C, progress_at: world.now });
    assert_eq!(repeat_fetch(&mut world), 9, "nothing is repeated while the link makes progress");
    world.links.remove(&(C, B));
    world.step(C, Event::Connected(B));
    world.now = world.now.after(timing().silence / 2);
    assert_eq!(repeat_fetch(&mut world), 8);
    world.run_for(timing().repeat);
    assert_eq!(world.replica(B).entries().filter_map(|e| e.op).count(), 8);
}

#[test]
fn rule_7_a_new_primary_sends_a_member_only_the_entries_that_it_lacks() {
    let mut world = World::serving(&[A, B, C]);
    for number in 1..=8 {
        world.write(A, number, 1);
    }
    for _ in 0..5 {
        assert!(world.deliver((A, C), 0));
    }
    world.settle_between(&[A, B]);
    world.crash(A);
    world.links.clear();
    world.change_primary(B, true);
    world.lapse(timing().lease);
    world.configure_all();
    let appends = |world: &World| {
        let queued = world.links.get(&(B, C)).into_iter().flatten();
        queued
            .filter(|e| matches!(e.message, PeerMessage::Primary(FromPrimary::Append { .. })))
            .count()
    };
    world.settle_until(|world| appends(world) > 0);
    assert_eq!(appends(&world), 4, "three writes and the epoch's first entry");
    world.settle();
    assert_eq!(world.serves(B), Some(Epoch(2)));
}

#[test]
fn rule_7_a_set_never_shrinks_below_its_floor() {
    let mut world = World::serving(&[A, B, C]);
    world.crash(C);
    world.run_for(timing().renew + timing().silence + ms(100));
    world.decide_all();
    world.crash(B);
    world.write(A, 1, 1);
    world.run_for(timing().silence * 3);
    assert!(world.proposals.is_empty(), "no proposal below the floor");
    assert!(!done(&world, 1), "writes wait");
}

#[test]
fn rule_7_activation_takes_the_longest_tail() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.settle();
    world.write(A, 2, 2);
    world.deliver((A, C), 0);
    while world.persist_one(C) {}
    world.crash(A);
    world.change_primary(B, true);
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(B), Some(Epoch(2)));
    let numbers: Vec<_> =
        world.replica(B).entries().filter_map(|e| e.op).map(|o| o.number).collect();
    assert_eq!(numbers, [1, 2]);
}

#[test]
fn activation_counts_each_entry_that_it_fetches_or_a_member_stores() {
    const TAIL: u64 = 4;
    for holder in [B, C] {
        let mut world = World::serving(&[A, B, C]);
        (1..=TAIL).for_each(|number| world.write(A, number, 1));
        world.settle_between(&[A, holder]);
        world.crash(A);
        world.links.clear();
        world.now = world.now.after(timing().lease);
        world.change_primary(B, true);
        world.configure_all();
        let mut counts = Vec::new();
        while let Some((epoch, steps)) = world.replica(B).activation_steps() {
            assert_eq!(epoch, Epoch(2));
            counts.push(steps);
            let has_moved = world.persist_one(B)
                || world.persist_one(C)
                || world.deliver((C, B), 0)
                || world.deliver((B, C), 0);
            assert!(has_moved, "{counts:?}");
        }
        counts.dedup();
        assert!(counts.is_sorted() && counts.len() as u64 > TAIL, "{counts:?}");
        assert_eq!(world.serves(B), Some(Epoch(2)));
    }
}

#[test]
fn activation_waits_for_links_only_while_those_of_all_awaited_members_progress() {
    for is_new_token in [false, true] {
        let mut world = World::serving(&[A, B, C]);
        world.now = world.now.after(timing().lease);
        world.write(A, 1, 1);
        let (primary, other) = if is_new_token {
            world.commit(|record| record.token.0 += 1);
            (A, B)
        } else {
            world.change_primary(B, false);
            (B, A)
        };
        world.configure_all();
        assert!(world.replica(primary).activation_steps().is_some());
        let waits = |world: &World, now| world.replica(primary).activation_waits_for_links(now);
        world.step(primary, Event::Saturated { peer: C, progress_at: world.now });
        assert!(!waits(&world, world.now), "the link to {other} is not saturated");
        world.settle_between(&[A, B]);
        assert!(waits(&world, world.now));
        assert!(!waits(&world, world.now.after(timing().silence)), "the link has stalled");
        world.settle();
        assert!(!waits(&world, world.now));
        assert_eq!(world.replica(primary).activation_steps(), None);
    }
}

/// Returns the replica whose tail B fetches in epoch 9, given the last positions of A and C.
fn fetched_from(ends: [(u64, u64); 2]) -> Option<ReplicaId> {
    let mut world = World::serving(&[A, B, C]);
    // Let all leases expire.
    world.now = world.now.after(timing().lease);
    world.commit(|r| (r.epoch, r.primary) = (Epoch(9), B));
    world.configure(B);
    while world.persist_one(B) {}
    world.links.clear();
    for (from, (epoch, sequence)) in [A, C].into_iter().zip(ends) {
        let last = Position { epoch: Epoch(epoch), sequence: Sequence(sequence) };
        let message = ToPrimary::Answer { last, commit: Sequence(1) }.into();
        let segment = segment();
        let epoch = Epoch(9);
        let answer = Envelope { segment, from, to: B, epoch, message };
        world.step(B, Event::Message(answer));
    }
    let fetches = |queue: &std::collections::VecDeque<Envelope<_>>| {
        queue.iter().any(|e| matches!(e.message, PeerMessage::Primary(FromPrimary::Fetch { .. })))
    };
    let asked = world.links.iter().filter(|(_, queue)| fetches(queue));
    let asked: Vec<_> = asked.map(|((_, to), _)| *to).collect();
    assert!(asked.len() <= 1, "{asked:?}");
    let settles = matches!(world.replica(B).role, Role::Serving(_));
    assert_eq!(settles, asked.is_empty(), "{ends:?}");
    asked.first().copied()
}

#[test]
fn rule_7_tails_are_compared_by_the_epoch_of_the_last_entry_and_then_by_sequence() {
    for (ends, expected) in [
        ([(1, 5), (2, 3)], Some(C)),
        ([(2, 3), (1, 5)], Some(A)),
        ([(2, 3), (2, 4)], Some(C)),
        ([(2, 4), (2, 3)], Some(A)),
        ([(1, 1), (1, 2)], Some(C)),
        // B's own log ends at (1, 1).
        ([(1, 1), (1, 1)], None),
        ([(0, 7), (1, 1)], None),
    ] {
        assert_eq!(fetched_from(ends), expected, "{ends:?}");
    }
}

#[test]
fn rule_7_nothing_is_served_before_the_first_entry_of_the_epoch_is_everywhere() {
    let mut world = World::new(&[A, B, C]);
    world.configure_all();
    world.settle_until(|w| matches!(w.replica(A).role, Role::Serving(_)));
    world.write(A, 1, 1);
    assert_eq!(world.answer(1), None);
    assert_eq!(world.replica(A).uncommitted().count(), 1, "the write is not sequenced");
    assert_eq!(world.serves(A), None);
}

#[test]
fn rule_7_a_member_that_waits_for_a_lease_to_run_out_is_not_silent() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.crash(A);
    world.change_primary(B, true);
    world.configure_all();
    world.proposals.clear();
    world.run_for(timing().lease + ms(200));
    assert_eq!(world.serves(B), Some(Epoch(2)));
    assert!(world.proposals.is_empty(), "{:?}", world.proposals);
}

#[test]
fn rule_7_a_member_that_answered_is_not_silent_while_another_waits_for_a_lease_to_run_out() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.change_primary(B, false);
    world.configure_all();
    // A's lease return to C is lost, so A answers B immediately and C one lease period later.
    world.links.remove(&(A, C));
    world.proposals.clear();
    world.settle();
    assert_eq!(world.serves(B), None, "C may not answer yet");
    world.run_for(timing().lease + ms(200));
    assert_eq!(world.serves(B), Some(Epoch(2)));
    assert!(world.proposals.is_empty(), "{:?}", world.proposals);
}

#[test]
fn rule_7_an_epoch_is_served_by_one_process_run() {
    let mut world = World::serving(&[A, B, C]);
    world.crash(A);
    world.restart(A);
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(A), None, "a restarted primary does not go on in its epoch");
    world.commit(|r| r.epoch = r.epoch.next());
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(A), Some(Epoch(2)), "it does in the next one");
}

fn with_learner() -> World {
    let mut world = World::serving(&[A, B, C]);
    world.add(D);
    world.commit(|r| {
        let fresh = tidewater_proto::record::Member {
            replica: D,
            server: tidewater_proto::ids::ServerId(4),
            fresh: true,
        };
        r.learners.push(fresh);
    });
    world
}

#[test]
fn rule_8_a_learner_follows_the_journal_and_is_promoted_by_the_primary() {
    let mut world = with_learner();
    world.write(A, 1, 1);
    world.configure_all();
    world.run_for(ms(400));
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Promote { replica: D })));
    world.decide_all();
    world.write(A, 2, 2);
    world.settle();
    assert!(done(&world, 2) && world.node(D).disk.has(world.replica(A).last()));
}

#[test]
fn rule_8_commits_require_a_learner_once_its_promotion_is_proposed() {
    let mut world = with_learner();
    world.configure_all();
    world.run_for(ms(400));
    assert!(!world.proposals.is_empty(), "proposed");
    world.crash(D);
    world.write(A, 1, 1);
    world.settle();
    assert!(!done(&world, 1), "the epoch with D may be committed already");
    // Only an epoch change withdraws the promotion; a timeout does not.
    world.proposals.clear();
    world.run_for(timing().silence + ms(200));
    assert!(!done(&world, 1));
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Remove { replica: D })));
    world.decide(Epoch(1), SetChange::Remove { replica: D });
    world.configure_all();
    world.settle();
    assert!(done(&world, 1));
}

#[test]
fn rule_8_a_learner_too_far_behind_the_journal_catches_up_by_chunks() {
    let mut world = with_learner();
    world.write(A, 1, 7);
    world.settle();
    world.destage(A);
    world.configure_all();
    world.run_for(ms(400));
    assert_eq!(world.node(D).shelf.read(block()), [7; 8], "the chunk was copied");
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Promote { replica: D })));
    assert_eq!(world.applied_of(D), world.applied_of(A), "with the applied operations");
}

#[test]
fn rule_8_an_interrupted_transfer_restarts_from_where_the_learners_log_ended() {
    let mut world = with_learner();
    world.write(A, 1, 7);
    world.settle();
    world.destage(A);
    world.configure_all();
    world.settle_until(|w| w.replica(D).incoming.have.is_some());
    world.crash(D);
    world.restart(D);
    assert_eq!(world.replica(D).incoming.have, Some(Sequence(0)));
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.replica(D).incoming.have, None);
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Promote { replica: D })));
}

#[test]
fn rule_10_a_wrong_epoch_refusal_carries_the_current_route() {
    let mut world = World::serving(&[A, B, C]);
    let token = world.record().token;
    let refusal = |world: &World, by| {
        let mut replica = world.replica(by).clone();
        let op = OpId { session: SessionId(7), number: 1 };
        let action = Action::Read { extent: block() };
        let segment = segment();
        let lowest_open = 1;
        let request = Request { segment, epoch: Epoch(1), token, op, lowest_open, action };
        let mut out = Vec::new();
        replica.step(
            world.now,
            Event::Request { id: RequestId(1), request, fresh: vec![] },
            &mut out,
        );
        match out.as_slice() {
            [Effect::Reply(RequestId(1), Reply::Refused(refusal))] => refusal.clone(),
            other => panic!("{other:?}"),
        }
    };
    world.change_primary(B, true);
    assert_eq!(refusal(&world, C), Refusal::NotPrimary, "C has not heard of it");
    world.configure_all();
    world.settle();
    let way = Route::from(world.record());
    assert_eq!((way.epoch, way.primary.0), (Epoch(2), B.0), "of the epoch that B leads");
    assert_eq!(way.servers, [ServerId(2), ServerId(3)]);
    // The old primary, which has left, and a member that follows.
    for by in [A, C] {
        assert_eq!(refusal(&world, by), Refusal::WrongEpoch(way.clone()), "{by}");
    }
}

#[test]
fn replicas_a_member_missing_acknowledged_entries_is_reported_lost() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.settle();
    world.crash(C);
    world.nodes.remove(&C);
    world.add(C);
    // The replica returns empty under the same id, as after a disk swap.
    world.acked.clear();
    world.step(A, Event::Connected(C));
    world.configure(C);
    world.settle();
    assert!(world.proposals.contains(&(Epoch(1), SetChange::Lost { replica: C })));
}
