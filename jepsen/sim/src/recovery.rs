//! Checks recoveries from one member: INV-FLOOR, and that the survivor has every acknowledged write (INV-ACK).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_meta::sim::Command;
use tidewater_proto::{
    frame::Frame,
    ids::{ReplicaId, SegmentId, Sequence, ServerId},
    peer::Reply,
    record::SegmentRecord,
};

use crate::world::World;

#[derive(Default)]
pub(crate) struct Recoveries {
    /// The records after the previous commit.
    records: BTreeMap<SegmentId, Arc<SegmentRecord>>,
    /// The highest sequence that a server has acknowledged.
    acknowledged: BTreeMap<SegmentId, Sequence>,
    /// The members that each recovering set has left out, unless they have since been learners.
    former: BTreeMap<SegmentId, Vec<ServerId>>,
    begun: u64,
    returns: u64,
    /// The replicas that may have entries which a return has abandoned.
    abandoned: BTreeSet<ReplicaId>,
}

impl Recoveries {
    /// The servers to which `segment` can return if its survivor fails, because they have every acknowledged write.
    pub(crate) fn intact_former_members(&self, segment: SegmentId) -> Vec<ServerId> {
        self.former.get(&segment).cloned().unwrap_or_default()
    }

    fn track_former_members(&mut self, before: &SegmentRecord, after: &SegmentRecord) {
        let former = self.former.entry(after.segment).or_default();
        if !after.is_recovering() {
            former.clear();
        } else if !before.is_recovering() {
            let left_out = before.members.iter().filter(|m| after.member(m.replica).is_none());
            *former = left_out.filter(|m| before.is_current(m.replica)).map(|m| m.server).collect();
        }
        former.retain(|&server| after.learners.iter().all(|learner| learner.server != server));
    }
}

impl World {
    /// How often a replica set has begun to recover from one member.
    pub fn recoveries(&self) -> u64 {
        self.recoveries.begun
    }

    /// How often a recovering replica set has returned to its former members.
    pub fn returns(&self) -> u64 {
        self.recoveries.returns
    }

    pub(crate) fn is_abandoned(&self, replica: ReplicaId) -> bool {
        self.recoveries.abandoned.contains(&replica)
    }

    /// Whether `command` would recover from a server that has lost data without knowing it.
    ///
    /// The product then loses those writes by design, and reports the loss when an absent replica returns. That is a
    /// second storage fault, as far as the history checkers are concerned, so the simulator loses the proposal instead.
    pub(crate) fn recovers_from_silent_damage(&self, command: &Command) -> bool {
        let survivor = self.meta.core.survivor(command).map(|server| &self.servers[&server]);
        survivor.is_some_and(|server| server.damaged || server.tail_corrupt)
    }

    /// INV-FLOOR: a server acknowledges no write while its latest record shows a recovery.
    pub(crate) fn check_reply(&mut self, server: ServerId, client: u32, frame: &Frame) {
        let Frame::Reply { id, reply: Reply::Done(at) } = frame else { return };
        let Some(segment) = self.clients[client as usize].links.segment_of(server, *id) else {
            return;
        };
        let acknowledged = self.recoveries.acknowledged.entry(segment).or_default();
        *acknowledged = at.sequence.max(*acknowledged);
        if self.servers[&server].knows_recovery(segment) {
            self.fail(format!("INV-FLOOR: {server} acknowledges {at} while {segment} recovers"));
        }
    }

    /// Checks the changes of replica sets that a commit has made.
    pub(crate) fn observe_sets(&mut self) {
        for after in self.meta.records() {
            let before = self.recoveries.records.insert(after.segment, Arc::clone(&after));
            let Some(before) = before.filter(|before| before.revision != after.revision) else {
                continue;
            };
            if after.is_recovering() && !before.is_recovering() {
                self.recoveries.begun += 1;
                self.check_survivor(&before, &after);
            }
            if after.recovery.is_discarded(before.primary) {
                self.recoveries.returns += 1;
                let outsiders =
                    before.members.iter().chain(&before.learners).chain(&before.retired);
                self.recoveries.abandoned.extend(outsiders.map(|member| member.replica));
                self.recoveries.abandoned.extend(&before.recovery.followers);
            }
            let mut in_use = after.members.iter().chain(&after.learners);
            if let Some(member) = in_use.find(|member| self.is_abandoned(member.replica)) {
                self.fail(format!("INV-RETURN: the discarded {member:?} rejoins: {after:?}"));
            }
            if after.recovery.absent.iter().any(|absent| absent.diverged) {
                self.fail(format!("INV-ACK: a recovery has lost committed entries: {after:?}"));
            }
            self.recoveries.track_former_members(&before, &after);
            self.check_evictions(&before, &after);
        }
    }

    fn check_survivor(&mut self, before: &SegmentRecord, after: &SegmentRecord) {
        let segment = after.segment;
        let survivor = after.primary_member();
        let acknowledged = self.recoveries.acknowledged.get(&segment).copied().unwrap_or_default();
        let log = self.copies().find(|(_, replica)| replica.id() == survivor.replica);
        let last = log.map(|(_, replica)| replica.last().sequence);
        // The log of a server that has just stopped is checked when it restarts.
        let is_short =
            self.servers[&survivor.server].is_up() && last.unwrap_or_default() < acknowledged;
        if is_short || !before.is_current(survivor.replica) {
            self.fail(format!(
                "INV-ACK: {segment} recovers from {survivor:?}, which is not current: its log ends at {last:?}, and \
                 {acknowledged} was acknowledged; {before:?}"
            ));
        }
    }
}
