#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Tracks the heartbeats of attachments in the leader's memory, and decides which holders are gone (INV-OWNER).
//!
//! Silence counts only while this leader could have heard a heartbeat. A new term, a stall or a loss of quorum
//! starts a full grace period for every holder.

mod activity;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::SessionId;

use self::activity::Activity;
use crate::{
    fleet::{Millis, SLOW_TIMEOUTS},
    state::{
        ClusterState,
        apply::batch::BATCH_MAX,
        command::Command,
        rows::{AttachMode, AttachmentRow, Holder, Liveness},
        snapshot::{Op, SnapshotKey},
    },
};

/// After this much silence, a refusal mentions that the holder is silent. Clients send a heartbeat every 2 s.
pub(crate) const LATE_AFTER: Millis = 6_000;
/// Silence after which an expiring attachment ends, and an unread temporary snapshot is deleted.
pub(crate) const EXPIRE_AFTER: Millis = 12_000;
/// Silence after which the holder of a non-expiring attachment is reported as dead.
pub(crate) const DEAD_AFTER: Millis = 30_000;
/// A longer gap between two reviews means that the leader was stalled or cut off.
const STALL: Millis = 3_000;

/// The result of one review.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HolderReview {
    /// Commands that end expired attachments and delete abandoned snapshots.
    pub(crate) commands: Vec<Command>,
    /// The volume's name and a message for each dead holder.
    pub(crate) dead: Vec<(String, String)>,
}

/// When each holder was last heard.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    term: u64,
    reviewed: Millis,
    /// The start of the current period of uninterrupted reviews.
    listening_since: Millis,
    /// Until this time, silence counts at a fraction of its length, because this node has lacked CPU time.
    starved_until: Millis,
    /// Hosts whose holders are silent because a certificate has expired. Detaching them would lose writes.
    locked_out: BTreeSet<String>,
    /// Each session's last heartbeat, or the first review that found it.
    heard: BTreeMap<SessionId, Millis>,
    /// The sessions whose entry in `heard` is a heartbeat.
    confirmed: BTreeSet<SessionId>,
    /// The last sign of life from any reader of each temporary snapshot, or the first review that found it.
    temporary: BTreeMap<SnapshotKey, Millis>,
    /// The sessions that have reported lost writes.
    pub(crate) lost_writes: BTreeSet<SessionId>,
    /// The sessions whose heartbeats come from a release before 0.4.0.
    pub(crate) outdated: BTreeSet<SessionId>,
    activity: Activity,
}

impl Holders {
    /// Resets the state in a new term, because other leaders may have received the heartbeats meanwhile.
    fn lead(&mut self, term: u64, now: Millis) {
        if term > self.term {
            *self = Self { term, reviewed: now, listening_since: now, ..Self::default() };
        }
    }

    /// Records a lasting shortage of CPU time. Afterwards, holders get a few heartbeats to catch up.
    pub(crate) fn note_starved(&mut self, now: Millis) {
        self.starved_until = now + LATE_AFTER;
    }

    fn discount(&self, silence: Millis, now: Millis) -> Millis {
        if now < self.starved_until { silence / SLOW_TIMEOUTS } else { silence }
    }

    pub(crate) fn set_locked_out(&mut self, hosts: BTreeSet<String>) {
        self.locked_out = hosts;
    }

    pub(crate) fn heard(&mut self, term: u64, session: SessionId, now: Millis) {
        self.lead(term, now);
        self.heard.insert(session, now);
        self.confirmed.insert(session);
    }

    /// The age of the holder's last heartbeat, or `None` if it sends none. A holder that attached below feature
    /// level 2 is known only from its heartbeats.
    pub(crate) fn age(&self, term: u64, row: &AttachmentRow, now: Millis) -> Option<Millis> {
        let heard = self.heard.get(&row.session).filter(|_| term == self.term);
        let age = heard.map(|&heard| now.saturating_sub(heard));
        age.or((row.liveness != Liveness::Unmonitored).then_some(0))
    }

    /// Whether the holder has sent a heartbeat in this term and after `since`.
    pub(crate) fn is_heard_since(&self, term: u64, session: SessionId, since: Millis) -> bool {
        term == self.term
            && self.confirmed.contains(&session)
            && self.heard.get(&session) > Some(&since)
    }

    /// Like [`age`](Self::age), but counts only the time in which this leader could have heard a heartbeat.
    pub(crate) fn silence(&self, term: u64, row: &AttachmentRow, now: Millis) -> Option<Millis> {
        self.age(term, row, now).map(|age| self.discount(age.min(self.listened(now)), now))
    }

    /// The other signs of life in `term`, for recording them.
    pub(crate) fn activity(&mut self, term: u64, now: Millis) -> &mut Activity {
        self.lead(term, now);
        &mut self.activity
    }

    /// Like [`silence`](Self::silence), but a request that a chunkserver has reported also ends it.
    pub(crate) fn idleness(&self, term: u64, row: &AttachmentRow, now: Millis) -> Option<Millis> {
        let silence = self.silence(term, row, now)?;
        Some(self.activity.unused_for(row.session, now).map_or(silence, |time| time.min(silence)))
    }

    /// Whether `row` is a gateway's exclusive attachment, and nothing suggests that its host still runs.
    pub(crate) fn is_on_dead_host(
        &self,
        state: &ClusterState,
        term: u64,
        row: &AttachmentRow,
        now: Millis,
    ) -> bool {
        // Other holders, such as a pod's mount, have their own rules for a lost host.
        let has_tenure = state.volumes.get(&row.volume).is_some_and(|volume| volume.tenure != 0);
        row.mode == AttachMode::Exclusive
            && has_tenure
            && self.idleness(term, row, now).is_some_and(|idle| idle >= DEAD_AFTER)
            && !self.locked_out.contains(&row.holder.host)
            && !self.activity.is_kept(row.session, now)
            && self.activity.covers(state, row.volume, now)
    }

    /// For how long this node has led without a stall.
    pub(crate) fn listened(&self, now: Millis) -> Millis {
        let is_listening = now.saturating_sub(self.reviewed) <= STALL;
        if is_listening { now.saturating_sub(self.listening_since) } else { 0 }
    }

    /// The volume's name and a message for each session that has lost writes.
    pub(crate) fn losses(&self, state: &ClusterState) -> Vec<(String, String)> {
        let rows = self.lost_writes.iter().filter_map(|session| state.attachments.get(session));
        let report = |row: &AttachmentRow| {
            let Holder { program, instance, host, .. } = &row.holder;
            let message = format!(
                "unflushed writes of program {program:?}, instance {instance:?} on host {host:?} were lost, so all \
                 its flushes fail; stop its users, attach the volume again, and check its contents"
            );
            Some((state.volumes.get(&row.volume)?.name.clone(), message))
        };
        rows.filter_map(report).collect()
    }

    /// The name and a message for each host with an outdated client.
    pub(crate) fn outdated_hosts(&self, state: &ClusterState) -> Vec<(String, String)> {
        let rows = self.outdated.iter().filter_map(|session| state.attachments.get(session));
        let report = |row: &AttachmentRow| {
            let Holder { program, host, .. } = &row.holder;
            let volume = state.volume_name(row.volume);
            let message = format!(
                "program {program:?} on host {host:?} is older than release 0.4.0, so the chunkservers may refuse \
                 its I/O to volume {volume:?}"
            );
            (host.clone(), message)
        };
        rows.map(report).collect::<BTreeMap<_, _>>().into_iter().collect()
    }

    /// Advice for a caller whom the attachment `row` blocks. `None` unless the attachment is an expiring one or its
    /// holder is silent.
    pub(crate) fn advice(&self, term: u64, row: &AttachmentRow, now: Millis) -> Option<String> {
        let age = self.age(term, row, now)?;
        if row.liveness == Liveness::Expiring {
            return Some(format!(
                "the holder's last heartbeat was {} s ago, and its attachment expires after {} s of silence",
                age / 1_000,
                EXPIRE_AFTER / 1_000
            ));
        }
        if age >= LATE_AFTER && self.locked_out.contains(&row.holder.host) {
            return Some("a certificate on the holder's host has expired; replace it, and the holder continues".to_owned());
        }
        (age >= LATE_AFTER).then(|| format!("the holder {}", silence(row, age)))
    }

    /// Judges every holder. Call it about once a second, each time after a quorum has confirmed `term`.
    pub(crate) fn review(&mut self, state: &ClusterState, term: u64, now: Millis) -> HolderReview {
        self.lead(term, now);
        if now.saturating_sub(self.reviewed) > STALL {
            self.listening_since = now;
        }
        self.reviewed = now;
        // Comparing the keys is much cheaper than a lookup per session.
        if !self.heard.keys().eq(state.attachments.keys()) {
            self.heard.retain(|session, _| state.attachments.contains(session));
            self.confirmed.retain(|session| state.attachments.contains(session));
            self.activity.prune(state);
            for row in
                state.attachments.values().filter(|row| row.liveness != Liveness::Unmonitored)
            {
                self.heard.entry(row.session).or_insert(now);
            }
        }
        self.lost_writes.retain(|session| state.attachments.contains(session));
        self.outdated.retain(|session| state.attachments.contains(session));
        let mut expired = Vec::new();
        let mut dead = Vec::new();
        for (&session, &heard) in &self.heard {
            let silent = self.silent_for(heard, now);
            if silent < EXPIRE_AFTER {
                continue;
            }
            let Some(row) = state.attachments.get(&session) else { continue };
            if row.liveness == Liveness::Expiring {
                expired.push(session);
            } else if silent >= DEAD_AFTER && !self.locked_out.contains(&row.holder.host) {
                dead.extend(report(state, row, now.saturating_sub(heard)));
            }
        }
        let expire = |some: &[SessionId]| Command::ExpireAttachments { sessions: some.to_vec() };
        let mut commands: Vec<_> = expired.chunks(BATCH_MAX).map(expire).collect();
        commands.extend(super::templates::unused(state));
        commands.extend(self.abandoned_snapshots(state, now));
        HolderReview { commands, dead }
    }

    fn silent_for(&self, heard: Millis, now: Millis) -> Millis {
        self.discount(now.saturating_sub(heard.max(self.listening_since)), now)
    }

    fn abandoned_snapshots(&mut self, state: &ClusterState, now: Millis) -> Vec<Command> {
        let tables = &state.snapshots;
        let known = std::mem::take(&mut self.temporary);
        let mut commands = Vec::new();
        let rows = tables.rows.iter();
        for (&key, row) in rows.filter(|(key, row)| row.temporary && !tables.cuts.contains(&key.id))
        {
            let readers = || state.attachments_of(key.volume).filter(|a| a.snapshot == key.id);
            let heard = readers().map(|a| self.heard.get(&a.session).copied().unwrap_or(now));
            let used = heard.fold(known.get(&key).copied().unwrap_or(now), Millis::max);
            self.temporary.insert(key, used);
            let is_abandoned = self.silent_for(used, now) >= EXPIRE_AFTER
                && readers().all(|reader| reader.liveness == Liveness::Expiring)
                && !tables.clones.iter().any(|(_, clone)| clone.parent == key)
                && state.template_anchor(key.volume) != Some(key)
                && tables.rollbacks.get(&key.volume).is_none_or(|row| row.snapshot != key.id);
            let volume = state.volumes.get(&key.volume).filter(|row| row.trashed.is_none());
            if let Some(volume) = volume.filter(|_| is_abandoned) {
                let volume = volume.name.clone();
                let name = row.name.clone();
                let actor = "expiry".to_owned();
                commands.push(Command::Snapshot(Op::Delete { volume, name, actor }));
            }
        }
        commands
    }
}

fn silence(row: &AttachmentRow, age: Millis) -> String {
    format!(
        "has been silent for {} s; if it no longer runs, release the volume with `tidewater attach detach {}`",
        age / 1_000,
        row.session.0
    )
}

fn report(state: &ClusterState, row: &AttachmentRow, age: Millis) -> Option<(String, String)> {
    let volume = state.volumes.get(&row.volume)?.name.clone();
    let held = match row.snapshot {
        0 if row.is_incoming() => format!("volume {volume:?} as the destination of a handover"),
        0 if row.mode == AttachMode::Exclusive && state.incoming(row.volume).is_some() => {
            format!("volume {volume:?} as the source of a handover")
        }
        0 => format!("volume {volume:?}"),
        id => {
            format!("snapshot {:?}", state.snapshot_label(SnapshotKey { volume: row.volume, id }))
        }
    };
    let holder = &row.holder;
    let message = format!(
        "program {:?}, instance {:?} on host {:?} holds {held} and {}",
        holder.program,
        holder.instance,
        holder.host,
        silence(row, age)
    );
    Some((volume, message))
}
