//! Input that breaks the protocol is refused, and trips no assertion.

use std::time::Duration;

use proptest::{collection::vec, prelude::*};
use tidewater_proto::{
    entry::{Change, Entry},
    ids::{CopyId, Epoch, Position, ReplicaId, RunId, Sequence, Token},
    peer::{Envelope, FromPrimary, Past, PeerMessage, Room, ToPrimary},
};

use super::{
    store::Value,
    world::{A, B, C, World, segment, timing},
};
use crate::replica::{Effect, Event, Replica, Restored};

fn at(epoch: u64, sequence: u64) -> Position {
    Position { epoch: Epoch(epoch), sequence: Sequence(sequence) }
}

fn entry(position: Position) -> Entry<Value> {
    Entry { position, token: Token(1), op: None, lowest_open: 0, change: Change::Activate }
}

fn append(previous: Position, position: Position, commit: Sequence) -> PeerMessage<Value> {
    FromPrimary::Append { previous, entry: entry(position), commit, copy: CopyId::NONE }.into()
}

fn begin(copy: u64, at: Position, have: Sequence) -> PeerMessage<Value> {
    FromPrimary::CopyBegin { copy: CopyId(copy), at, have, live: vec![], follow: vec![] }.into()
}

fn to_b(from: ReplicaId, epoch: Epoch, message: PeerMessage<Value>) -> Event<Value> {
    Event::Message(Envelope { segment: segment(), from, to: B, epoch, message })
}

/// Replica B, with two committed entries of epoch 2 and an uncommitted one.
fn restored(world: &World, promised: u64) -> Replica<Value> {
    let found = Restored {
        promised: Epoch(promised),
        entries: (1..=3).map(|sequence| entry(at(2, sequence))).collect(),
        commit: Sequence(2),
        ..Restored::empty(B, segment())
    };
    Replica::restore(found, RunId(7), timing(), world.now).0
}

/// A record that makes B the primary of `epoch`, with A as the other member.
fn leads(world: &World, epoch: Epoch) -> Event<Value> {
    let mut record = world.record().clone();
    record.epoch = epoch;
    record.primary = B;
    record.primary_run = RunId(7);
    Event::Configure(record)
}

#[test]
fn a_follower_refuses_positions_that_contradict_its_log() {
    let world = World::new(&[A, B]);
    for message in [
        append(at(2, 1), at(3, 2), Sequence(0)),
        append(at(2, 2), at(1, 3), Sequence(0)),
        append(at(2, 3), at(4, 4), Sequence(0)),
        append(at(2, u64::MAX), at(2, 0), Sequence(0)),
        begin(1, at(4, 9), Sequence(2)),
        begin(1, at(3, u64::MAX), Sequence(2)),
    ] {
        let mut replica = restored(&world, 3);
        let mut out = Vec::new();
        replica.step(world.now, to_b(A, Epoch(3), message.clone()), &mut out);
        let [Effect::Send(reply)] = &out[..] else { panic!("{message:?} caused {out:?}") };
        assert!(matches!(reply.message, PeerMessage::Answer(ToPrimary::Mismatch { .. })));
        assert_eq!((replica.committed(), replica.last()), (at(2, 2), at(2, 3)), "{message:?}");
    }
}

#[test]
fn a_new_primary_refuses_a_tail_with_an_impossible_epoch() {
    let world = World::new(&[A, B]);
    let mut replica = restored(&world, 4);
    let now = world.now.after(timing().lease);
    let last = at(3, 3);
    let commit = Sequence(2);
    let mut step = |event| {
        replica.step(now, event, &mut Vec::new());
        replica.last()
    };
    step(leads(&world, Epoch(4)));
    step(to_b(A, Epoch(4), ToPrimary::Answer { last, commit }.into()));
    for (epoch, expected) in [(1, at(2, 3)), (5, at(2, 3)), (3, at(4, 4))] {
        let tail = ToPrimary::Tail { entry: entry(at(epoch, 3)), last };
        assert_eq!(step(to_b(A, Epoch(4), tail.into())), expected, "epoch {epoch}");
    }
}

#[test]
fn a_lost_epoch_promise_is_recovered_from_a_log_entry() {
    let world = World::new(&[B]);
    let mut replica = restored(&world, 1);
    replica.step(world.now.after(timing().lease), leads(&world, Epoch(1)), &mut Vec::new());
    assert_eq!((replica.promised(), replica.leads()), (Epoch(2), false));
}

#[test]
fn a_late_checkpoint_does_not_pass_the_commit_point() {
    let world = World::new(&[A, B]);
    let mut replica = restored(&world, 3);
    for event in [to_b(A, Epoch(3), begin(1, at(3, 1), Sequence(2))), Event::Destaged(at(2, 2))] {
        replica.step(world.now, event, &mut Vec::new());
    }
    assert_eq!((replica.committed(), replica.last()), (at(3, 1), at(3, 1)));
}

/// Builds an event from small numbers. Positions are near the end of the log, so that many of them fit it.
fn event(world: &World, replica: &Replica<Value>, (kind, n): (u8, [u64; 5])) -> Event<Value> {
    let promised = replica.promised().0;
    let last = replica.last().sequence.0;
    let sequence = |n: u64| if n == 5 { u64::MAX } else { (last + n).saturating_sub(2) };
    let position = |epoch: u64, n| at((promised + epoch).saturating_sub(3), sequence(n));
    let some = position(n[0], n[1]);
    let commit = Sequence(sequence(n[2]));
    let copy = CopyId(n[3]);
    let epoch = Epoch(promised + u64::from(n[4] == 0));
    let message = match kind {
        0 => return leads(world, epoch),
        1 => return Event::Tick,
        2 => return Event::Persisted(u64::MAX),
        3 => return Event::Destaged(replica.committed()),
        4 => return Event::Connected(A),
        5 => append(replica.last(), some, commit),
        6 => append(some, position(n[3], n[1] + 1), commit),
        7 => FromPrimary::Commit { last: some, commit, copy }.into(),
        8 => begin(n[3], some, commit),
        9 => FromPrimary::CopyEnd { copy, at: replica.last(), applied: Past::default() }.into(),
        10 => FromPrimary::Fetch { from: commit }.into(),
        11 => FromPrimary::LeaseAsk { number: n[0] }.into(),
        12 => ToPrimary::Answer { last: some, commit }.into(),
        13 => ToPrimary::Answer { last: at(promised, 9), commit }.into(),
        14 => ToPrimary::Tail { entry: entry(some), last: at(promised, 9) }.into(),
        15 => ToPrimary::Mismatch { last: some, commit, copy }.into(),
        16 => ToPrimary::Stale.into(),
        _ => {
            let received = some.sequence;
            let room = Room::ANY;
            ToPrimary::Appended { received, durable: commit, room, filling: None }.into()
        }
    };
    to_b(if n[4] == 1 { C } else { A }, epoch, message)
}

proptest! {
    #[test]
    fn arbitrary_messages_never_undo_a_commit(
        steps in vec((0..18_u8, proptest::array::uniform5(0..6_u64)), 0..400),
    ) {
        let world = World::new(&[A, B]);
        let (mut replica, mut now) = (restored(&world, 2), world.now);
        for step in steps {
            now = now.after(Duration::from_millis(400));
            let (mut committed, mut out) = (replica.committed(), Vec::new());
            replica.step(now, event(&world, &replica, step), &mut out);
            for effect in out {
                match effect {
                    Effect::Apply(entry) => {
                        prop_assert_eq!(entry.position.sequence, committed.sequence.next());
                        committed = entry.position;
                    }
                    Effect::BeginCopy { at, .. } => committed = at,
                    Effect::EndCopy { at, .. } => replica.step(now, Event::CopyEnded(at), &mut Vec::new()),
                    _ => {}
                }
            }
            prop_assert_eq!(replica.committed(), committed);
        }
    }
}
