//! The placement that a round is working on, with a journal of its changes so that they can be undone.

use std::collections::BTreeMap;

use super::{
    Cluster, Goal, Members, RoundLimits, Segment, Timeline, Volume,
    overload::Overload,
    table::{Shares, Table, Weights},
    timeline::IMMINENT_STEPS,
};
use crate::planner::{Destination, Hold, Reason};

/// The number of migrations that one server takes part in at a time.
const MIGRATIONS_MAX: u32 = 2;
/// The round-trip time at which a server's distance is 0.5, on a scale from 0 to 1.
const DISTANCE_MICROS: f32 = 1_000.0;

/// A segment, by the index of its volume and its position in that volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    volume: u32,
    segment: u32,
}

impl Key {
    pub(super) fn new(volume: usize, segment: usize) -> Self {
        Self { volume: volume as u32, segment: segment as u32 }
    }

    pub(super) fn volume(self) -> usize {
        self.volume as usize
    }

    pub(super) fn segment(self) -> usize {
        self.segment as usize
    }
}

/// One handover, or the replacement of one replica.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) key: Key,
    pub(super) from: Members,
    pub(super) to: Members,
    /// The overload that the change is meant to relieve.
    pub(super) overload: Overload,
    pub(super) reason: Reason,
    /// The volume that needs the room, for a change that makes room.
    pub(super) room_for: Option<usize>,
    /// The change is planned for a later round. It stays in the draft, so that other changes do not conflict with it.
    pub(super) deferred: bool,
    /// The assessment of the possible destinations.
    pub(super) destinations: Vec<Destination>,
}

impl Change {
    /// The server that loses a replica and the server that gains it, unless this is a handover.
    pub(super) fn replacement(&self) -> Option<(usize, usize)> {
        let only_in = |a: &Members, b: &Members| a.iter().copied().find(|s| !b.contains(s));
        Some((only_in(&self.from, &self.to)? as usize, only_in(&self.to, &self.from)? as usize))
    }
}

/// The shares of a segment's load that `server` receives under `members`.
pub(super) fn shares_on(segment: &Segment, members: &Members, server: usize) -> Shares {
    match members.iter().position(|&member| member as usize == server) {
        Some(0) => [segment.reads, segment.writes],
        Some(_) => [0.0, segment.writes],
        None => [0.0; 2],
    }
}

/// The change of each server's shares when a segment goes from one placement to another.
pub(super) fn transfers<'a>(
    segment: &'a Segment,
    from: &'a Members,
    to: &'a Members,
) -> impl Iterator<Item = (usize, Shares)> + 'a {
    let servers = from.iter().chain(to.iter().filter(|server| !from.contains(server)));
    let transfer = move |&server: &u32| {
        let [old, new] = [from, to].map(|members| shares_on(segment, members, server as usize));
        (server as usize, [new[0] - old[0], new[1] - old[1]])
    };
    servers.map(transfer).filter(|(_, shares)| shares.iter().any(|share| share.abs() > 0.0))
}

pub(super) struct Draft<'a> {
    pub(super) table: Table<'a>,
    pub(super) policy: &'a RoundLimits,
    /// The segments that each server held at the start.
    pub(super) residents: Vec<Vec<Key>>,
    pub(super) journal: Vec<Change>,
    /// The positions in the journal of each segment's changes.
    changes: BTreeMap<Key, Vec<usize>>,
    /// Each server's free space. Negative while a server waits for other replicas to leave.
    pub(super) free_bytes: Vec<i128>,
    /// The number of replicas that are replaced, by server involved and volume.
    claims: Vec<BTreeMap<usize, usize>>,
    /// The number of replicas that are replaced, by volume.
    copies: BTreeMap<usize, usize>,
    /// The number of replicas of a volume on each server, for the volumes that have been counted.
    stripes: BTreeMap<usize, BTreeMap<usize, usize>>,
    pub(super) copied_bytes: u64,
    pub(super) handovers: usize,
    pub(super) held: BTreeMap<usize, Hold>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(table: Table<'a>, policy: &'a RoundLimits) -> Self {
        let Cluster { servers, volumes } = table.cluster;
        let mut residents = vec![Vec::new(); servers.len()];
        for (volume, Volume { segments, .. }) in (0..).zip(volumes) {
            for (segment, Segment { members, .. }) in (0..).zip(segments) {
                for &server in members.iter() {
                    residents[server as usize].push(Key { volume, segment });
                }
            }
        }
        Self {
            table,
            policy,
            residents,
            journal: Vec::new(),
            changes: BTreeMap::new(),
            free_bytes: servers.iter().map(|server| server.free_bytes.into()).collect(),
            claims: vec![BTreeMap::new(); servers.len()],
            copies: BTreeMap::new(),
            stripes: BTreeMap::new(),
            copied_bytes: 0,
            handovers: 0,
            held: BTreeMap::new(),
        }
    }

    pub(super) fn cluster(&self) -> &'a Cluster {
        self.table.cluster
    }

    pub(super) fn timeline(&self) -> &'a Timeline {
        self.table.timeline
    }

    pub(super) fn volume(&self, key: Key) -> &'a Volume {
        &self.cluster().volumes[key.volume()]
    }

    pub(super) fn segment(&self, key: Key) -> &'a Segment {
        &self.volume(key).segments[key.segment()]
    }

    pub(super) fn last_change(&self, key: Key) -> Option<&Change> {
        Some(&self.journal[*self.changes.get(&key)?.last()?])
    }

    pub(super) fn members(&self, key: Key) -> Members {
        self.last_change(key).map_or(self.segment(key).members, |change| change.to)
    }

    /// Whether the segment may change in this round.
    pub(super) fn is_open(&self, key: Key) -> bool {
        !self.segment(key).fixed && self.last_change(key).is_none_or(|change| !change.deferred)
    }

    /// How much the volume's overload matters, from 0.5 to 3.
    pub(super) fn priority(&self, volume: usize) -> f32 {
        let volume = &self.cluster().volumes[volume];
        (0.5 + volume.affinity.score() / 100.0) * if volume.objective.is_some() { 2.0 } else { 1.0 }
    }

    pub(super) fn hold(&mut self, volume: usize, hold: Hold) {
        self.held.entry(volume).or_insert(hold);
    }

    /// The number of the volume's replicas that this round replaces.
    pub(super) fn copies_of(&self, volume: usize) -> usize {
        self.copies.get(&volume).copied().unwrap_or(0)
    }

    /// Whether the round may start, or has already planned, a migration of the volume.
    pub(super) fn may_migrate(&self, volume: usize) -> bool {
        self.copies.contains_key(&volume) || self.copies.len() < self.policy.migrations
    }

    /// Whether `server` can take part in this round's migration of the volume.
    pub(super) fn has_migration_slot(&self, server: usize, volume: usize) -> bool {
        let claims = &self.claims[server];
        self.cluster().servers[server].migrations + (claims.len() as u32) < MIGRATIONS_MAX
            || claims.contains_key(&volume)
    }

    /// Counts the volume's replicas on each server, for [`Self::replicas_on`]. Deferred changes may never happen, and
    /// do not count.
    pub(super) fn count_replicas(&mut self, volume: usize) {
        if self.stripes.contains_key(&volume) {
            return;
        }
        let mut counts = BTreeMap::new();
        for segment in 0..self.cluster().volumes[volume].segments.len() as u32 {
            let key = Key { volume: volume as u32, segment };
            let changes = self.changes.get(&key).into_iter().flatten().map(|&i| &self.journal[i]);
            let last = changes.rev().find(|change| !change.deferred);
            for &server in last.map_or(self.segment(key).members, |change| change.to).iter() {
                *counts.entry(server as usize).or_default() += 1;
            }
        }
        self.stripes.insert(volume, counts);
    }

    pub(super) fn replicas_on(&self, volume: usize, server: usize) -> usize {
        self.stripes.get(&volume).and_then(|counts| counts.get(&server)).copied().unwrap_or(0)
    }

    /// The cost that a change of the segment's placement removes from some servers, and adds to others.
    pub(super) fn effect(&self, key: Key, to: &Members, weights: &Weights) -> (f32, f32) {
        let from = self.members(key);
        let changes = transfers(self.segment(key), &from, to)
            .map(|(server, shares)| self.table.change(server, key.volume(), shares, weights));
        changes.fold((0.0, 0.0), |(relief, harm), c| (relief - c.min(0.0), harm + c.max(0.0)))
    }

    /// Whether moving the segment's load from `source` to `to` would soon overload a receiving server. For a lasting
    /// goal, that could undo an earlier timed move. For a timed goal, it is allowed if the receiver ends up less
    /// overloaded than `source`.
    pub(super) fn backfires(&self, key: Key, to: &Members, source: usize, goal: &Goal) -> bool {
        let table = &self.table;
        let from = self.members(key);
        let volume = key.volume();
        let mut receivers = transfers(self.segment(key), &from, to).filter(|t| t.0 != source);
        receivers.any(|(server, shares)| {
            (1..=IMMINENT_STEPS).any(|slot| {
                let old = table.row(server)[slot];
                let new = table.with(server, volume, shares, slot);
                let relieved = if goal.is_timed() { table.row(source)[slot] } else { 0.0 };
                let allowed = (relieved / table.limit(source)).max(1.0);
                let noticeable = if goal.is_timed() { 0.05 } else { 0.0 };
                new > old + noticeable && new > allowed * table.limit_with(server, volume)
            })
        })
    }

    /// The server's distance from the volume's reader, from 0 to 1.
    pub(super) fn distance(&self, volume: usize, server: usize) -> f32 {
        let known = self.cluster().volumes[volume].distances.get(server);
        let micros = known.map_or(0.0, |&micros| micros as f32);
        micros / (micros + DISTANCE_MICROS)
    }

    /// The steps needed to copy `bytes` and then to wait `extra_seconds`.
    pub(super) fn steps(&self, bytes: u64, extra_seconds: f64) -> usize {
        let seconds = bytes as f64 / self.policy.bytes_per_second + extra_seconds;
        ((seconds / self.timeline().step_seconds).ceil() as usize).clamp(1, 1 << 24)
    }

    /// The steps that a migration of `bytes` takes from start to end.
    pub(super) fn duration(&self, bytes: u64) -> usize {
        self.steps(bytes, self.policy.probation_seconds)
    }

    /// Changes the placement of a segment to relieve `overload`, and returns the journal entry.
    pub(super) fn apply(&mut self, key: Key, to: Members, overload: &Overload) -> &mut Change {
        let is_reactive = overload.has_begun || self.timeline().period().is_none();
        let change = Change {
            key,
            from: self.members(key),
            to,
            overload: overload.clone(),
            reason: if is_reactive { Reason::Reactive } else { Reason::Predicted },
            room_for: None,
            deferred: false,
            destinations: Vec::new(),
        };
        self.account(&change, true);
        self.changes.entry(key).or_default().push(self.journal.len());
        self.journal.push_mut(change)
    }

    /// Undoes the changes from position `first` of the journal on.
    pub(super) fn undo(&mut self, first: usize) {
        for change in self.journal.split_off(first).iter().rev() {
            self.stripes.remove(&change.key.volume());
            self.changes.entry(change.key).or_default().pop();
            self.account(change, false);
        }
    }

    /// Leaves the changes from position `first` of the journal on to a later round.
    pub(super) fn defer(&mut self, first: usize, hold: Hold) {
        for position in first..self.journal.len() {
            self.defer_one(position, hold);
        }
    }

    pub(super) fn defer_one(&mut self, position: usize, hold: Hold) {
        let volume = self.journal[position].key.volume();
        self.journal[position].deferred = true;
        self.stripes.remove(&volume);
        self.held.insert(volume, hold);
    }

    fn account(&mut self, change: &Change, forward: bool) {
        let segment = self.segment(change.key);
        let volume = change.key.volume();
        let (from, to) = if forward { (change.from, change.to) } else { (change.to, change.from) };
        for (server, shares) in transfers(segment, &from, &to) {
            self.table.shift(server, volume, shares);
        }
        let Some((source, destination)) = change.replacement() else {
            self.handovers = if forward { self.handovers + 1 } else { self.handovers - 1 };
            return;
        };
        // The source's space is not credited, because it is freed only when the migration ends.
        if forward {
            self.free_bytes[destination] -= i128::from(segment.bytes);
            self.copied_bytes += segment.bytes;
        } else {
            self.free_bytes[destination] += i128::from(segment.bytes);
            self.copied_bytes -= segment.bytes;
        }
        count(&mut self.copies, volume, forward);
        count(&mut self.claims[source], volume, forward);
        count(&mut self.claims[destination], volume, forward);
        if let Some(counts) = self.stripes.get_mut(&volume) {
            count(counts, source, !forward);
            count(counts, destination, forward);
        }
    }
}

/// Raises or lowers a counter. Counters of zero are absent.
fn count(counters: &mut BTreeMap<usize, usize>, key: usize, up: bool) {
    let counter = counters.entry(key).or_default();
    *counter = if up { *counter + 1 } else { *counter - 1 };
    if *counter == 0 {
        counters.remove(&key);
    }
}
