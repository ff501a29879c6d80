//! Keeps the replicas on a paused or failed device recoverable, and returns them to service with it (INV-HELD).
//!
//! A held replica is out of service, but the destager leaves its checkpoint alone, and the journal retains its entries.
//! It therefore recovers as after a crash: from the journal if the store is reopened, and otherwise from memory.
//!
//! | step | when | result |
//! | --- | --- | --- |
//! | [rewind](ShardStore::rewind_held) | its entries block the journal, or it was receiving a transfer | it keeps its chunks, and later fetches those that changed after its checkpoint |
//! | [evict](ShardStore::evict_held) | its entries block the journal, and it may not be rewound | its log moves to a file of its own |
//! | [release](ShardStore::release_held) | a device has failed | it is lost |
//! | [return](ShardStore::return_held) | its devices are in service | the hold ends |

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::{
    entry::{Entry, Payload},
    feature_level::RELEASE_0_5,
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
};

use super::{Completion, Mapped, Recovered, Replica, ShardStore, Ticket};
use crate::store::{
    deadline::Begun,
    destage::{Checkpoint, ChunkCounts, Eviction, Job},
    device::ServiceState,
};

/// The pause after an eviction has failed, for example on a full file system.
const EVICTION_PAUSE: Duration = Duration::from_secs(2);

/// A shard's held replicas and fragments.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// Whether a hold lasts until the shard ends it. Otherwise the replica is lost at once.
    is_enabled: bool,
    held: BTreeMap<ReplicaId, Hold>,
    /// The replicas whose entries cannot be re-appended, and so keep their journal files from being reused.
    pinning: BTreeSet<ReplicaId>,
    /// The watchdog's timer, while the journal needs those files.
    blocking: Option<Begun>,
    /// No eviction starts before this time.
    next_eviction: Duration,
}

#[derive(Debug, Default)]
struct Hold {
    devices: Vec<u16>,
    /// The newest journal record that may belong to the replica.
    last_record: Ticket,
    /// The log above the checkpoint.
    entries: Vec<Entry<Payload>>,
    location: LogLocation,
    /// `entries` is not what a restart would find, so the replica must be rewound before it returns.
    is_incomplete: bool,
    /// The job that saves the replica's last state. It overwrites the checkpoint, so it runs only once the replica is
    /// released as lost.
    note: Option<Job>,
    reload: Reload,
}

/// Where recovery would find a held replica's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LogLocation {
    #[default]
    Journal,
    /// The destager is writing the file, so the entries must not be re-appended.
    Evicting,
    File,
}

/// The progress of reading a held replica's checkpoint from the catalog.
#[derive(Debug, Default)]
enum Reload {
    #[default]
    Idle,
    Requested,
    Done(Box<Checkpoint>),
}

impl Holds {
    pub(super) fn contains(&self, replica: ReplicaId) -> bool {
        self.held.contains_key(&replica)
    }

    /// Takes the destager's answer, which is `None` if a device has left service again.
    pub(super) fn reloaded(&mut self, replica: ReplicaId, checkpoint: Option<Box<Checkpoint>>) {
        if let Some(hold) = self.held.get_mut(&replica) {
            hold.reload = checkpoint.map_or(Reload::Idle, Reload::Done);
        }
    }
}

impl ShardStore {
    /// Holds each replica of a later `Completion::Lost` until it is released or returns.
    pub(crate) fn enable_holds(&mut self) {
        self.holds.is_enabled = true;
    }

    pub(crate) fn held(&self) -> impl Iterator<Item = ReplicaId> {
        self.holds.held.keys().copied()
    }

    /// The state of the worst device of a held replica.
    pub(crate) fn held_state(&self, replica: ReplicaId) -> Option<ServiceState> {
        let state = |&id| {
            self.contents.store.device(id).map_or(ServiceState::Failed, |d| d.service.state())
        };
        self.holds.held.get(&replica)?.devices.iter().map(state).max()
    }

    /// Takes the replicas of a paused or failed device out of service.
    pub(super) fn hold(&mut self, lost: Vec<(ReplicaId, ChunkCounts)>, out: &mut Vec<Completion>) {
        let ids = lost.iter().map(|(replica, _)| *replica).collect();
        for (replica, chunks) in lost {
            if !self.holds.contains(replica) {
                let state = self.remove(replica);
                self.journal.hold(replica, state);
                self.damaged.give_up(replica);
                out.push(Completion::Lost { replica });
            }
            let hold = self.holds.held.entry(replica).or_default();
            hold.devices = chunks.keys().copied().collect();
            hold.last_record = self.journal.last_ticket();
            if matches!(hold.reload, Reload::Done(_)) {
                // The destager holds the replica again, so the reloaded checkpoint is obsolete and must be requested again.
                hold.reload = Reload::Idle;
            }
            self.accounts.hold(replica, chunks);
        }
        self.reads.forget_replicas(&ids);
        if !self.holds.is_enabled {
            self.release_held(|_| true);
        }
    }

    /// Keeps a held replica's `log`, and lets the journal re-append it, so that the other replicas can reuse the files.
    pub(crate) fn carry_held<'a>(
        &mut self,
        replica: ReplicaId,
        promised: (Epoch, Token),
        log: impl Iterator<Item = &'a Entry<Payload>>,
    ) {
        let Some(hold) = self.holds.held.get_mut(&replica) else { return };
        self.journal.save_held_promise(&mut self.destaging, replica, promised);
        let entries = self.journal.retention().held_log(replica, log);
        hold.last_record = self.journal.last_ticket();
        hold.is_incomplete = entries.is_none();
        hold.entries = entries.unwrap_or_default();
        if hold.is_incomplete || !self.journal.carry_held(replica, &hold.entries) {
            self.holds.pinning.insert(replica);
        }
    }

    /// Runs the watchdog's timer while held replicas keep a filling journal from being reused.
    pub(super) fn watch_holds(&mut self) {
        let timed = &self.contents.store.watched.holds;
        if !self.holds.pinning.is_empty() && self.journal.retention().is_filling() {
            self.holds.blocking.get_or_insert_with(|| timed.begin());
        } else if let Some(begun) = self.holds.blocking.take() {
            timed.end(begun);
        }
    }

    /// Saves the promise and log position of a replica lost with a device, before the journal is overwritten.
    pub fn note_lost(&mut self, replica: ReplicaId, promised: (Epoch, Token), last: Position) {
        let note = Job::NoteLost { replica, promised, last };
        match self.holds.held.get_mut(&replica) {
            Some(hold) => hold.note = Some(note),
            None => self.destaging.give(note),
        }
    }

    /// Drops the log of each held replica that `is_spare` accepts, if that log is incomplete or the journal is blocked.
    pub(crate) fn rewind_held(&mut self, is_spare: impl Fn(ReplicaId) -> bool) {
        let Holds { held, pinning, blocking, .. } = &mut self.holds;
        let mut rewound = Vec::new();
        for (&replica, hold) in held.iter_mut() {
            let is_in_journal = hold.location == LogLocation::Journal && !hold.entries.is_empty();
            let is_due = hold.is_incomplete || blocking.is_some() && is_in_journal;
            // A checkpoint that is being reloaded would not show the rewind.
            if is_due && !matches!(hold.reload, Reload::Requested) && is_spare(replica) {
                hold.entries = Vec::new();
                hold.is_incomplete = false;
                hold.reload = Reload::Idle;
                pinning.remove(&replica);
                self.journal.forget(replica);
                rewound.push(replica);
            }
        }
        if rewound.is_empty() {
            return;
        }
        // The journal may now have room to re-append the logs of the remaining held replicas.
        pinning.retain(|id| {
            let hold = &held[id];
            hold.is_incomplete
                || hold.location == LogLocation::Evicting
                || !self.journal.carry_held(*id, &hold.entries)
        });
        // The destager marks the rows before it releases the entries.
        self.destaging.give(Job::Rewind(rewound));
        self.journal.release(&self.contents, &mut self.destaging);
    }

    /// Starts to move the logs that block the journal to files of their own. The caller first rewinds the replicas that it
    /// can spare, which is cheaper.
    pub(crate) fn evict_held(&mut self) {
        let Holds { held, pinning, blocking, next_eviction, .. } = &mut self.holds;
        let store = &self.contents.store;
        if blocking.is_none()
            || store.feature_level() < RELEASE_0_5
            || store.time.now() < *next_eviction
        {
            return;
        }
        let retention = self.journal.retention();
        for (&replica, hold) in held.iter_mut().filter(|(id, _)| pinning.contains(id)) {
            // Only once the replica's records are durable is there a batch that follows them all.
            if hold.location == LogLocation::Journal
                && !hold.is_incomplete
                && retention.is_durable(hold.last_record)
                && let Some(state) = retention.lost.get(&replica)
            {
                hold.location = LogLocation::Evicting;
                self.destaging.give(Job::Evict(Eviction {
                    replica,
                    entries: hold.entries.clone(),
                    commit: state.applied,
                    since: retention.next_batch(),
                }));
            }
        }
    }

    /// Takes the destager's answer to an eviction, and releases the replica's entries if its file has them.
    pub(super) fn evicted(&mut self, replica: ReplicaId, is_stored: bool) {
        let hold = self.holds.held.get_mut(&replica);
        let Some(hold) = hold.filter(|hold| hold.location == LogLocation::Evicting) else { return };
        if is_stored {
            hold.location = LogLocation::File;
            self.holds.pinning.remove(&replica);
            self.journal.forget_above(replica, Sequence(0));
            self.journal.release(&self.contents, &mut self.destaging);
        } else {
            hold.location = LogLocation::Journal;
            self.holds.next_eviction = self.contents.store.time.now() + EVICTION_PAUSE;
        }
    }

    /// Durably marks the held replicas that `is_spare` accepts as lost, and then releases their entries.
    pub(crate) fn release_held(&mut self, is_spare: impl Fn(ReplicaId) -> bool) {
        let released: Vec<_> = self.holds.held.extract_if(.., |&id, _| is_spare(id)).collect();
        if released.is_empty() {
            return;
        }
        self.destaging.give(Job::Abandon(released.iter().map(|(id, _)| *id).collect()));
        for (replica, hold) in released {
            self.holds.pinning.remove(&replica);
            self.journal.forget(replica);
            if let Some(note) = hold.note {
                self.destaging.give(note);
            }
        }
        self.journal.release(&self.contents, &mut self.destaging);
    }

    /// Takes the next step to end a hold. After the last step, returns the replica as a restart would find it. The caller
    /// then applies its committed entries, or passes a rewound replica to [`take_up`](Self::take_up) like any damaged
    /// replica.
    pub(crate) fn return_held(&mut self, replica: ReplicaId) -> Option<Recovered> {
        self.held_state(replica).filter(|state| *state == ServiceState::InService)?;
        let hold = self.holds.held.get_mut(&replica)?;
        // Wait until the replica's records are durable, as the caller will assume, and until its old reads have finished.
        if hold.is_incomplete
            || !self.journal.is_durable(hold.last_record)
            || self.reads.involves(replica)
        {
            return None;
        }
        match std::mem::replace(&mut hold.reload, Reload::Requested) {
            Reload::Idle => self.destaging.give(Job::Reload(replica)),
            Reload::Requested => {}
            Reload::Done(checkpoint) => {
                let hold = self.holds.held.remove(&replica)?;
                self.holds.pinning.remove(&replica);
                return Some(self.restore(replica, *checkpoint, hold.entries));
            }
        }
        None
    }

    /// Rebuilds the index from the catalog, because an interrupted job may have committed rows without reporting them.
    fn restore(
        &mut self,
        replica: ReplicaId,
        checkpoint: Checkpoint,
        entries: Vec<Entry<Payload>>,
    ) -> Recovered {
        let Checkpoint { row, chunks } = checkpoint;
        let mut state = Replica::new(&row);
        for (chunk, changed, device) in chunks {
            state.chunks.insert(chunk, Mapped { changed, data: device.is_some(), device });
        }
        let follows = |first: &Entry<Payload>| first.position.sequence == row.base.sequence.next();
        assert!(entries.first().is_none_or(follows), "INV-HELD: the checkpoint of {replica} stays");
        // The applied position is read before the journal forgets the replica. It can be ahead of the stored commit point.
        let applied = self.journal.retention().lost.get(&replica).map(|held| held.applied);
        let found = Recovered {
            replica,
            segment: row.segment,
            epoch: row.promised.0,
            token: row.promised.1,
            base: row.base,
            applied: row.applied,
            entries,
            commit: row.commit.max(row.base.sequence).max(applied.unwrap_or_default()),
            copying: row.copying,
            lacks: row.lacks,
            damaged: row.lost,
            left: row.left,
        };
        self.journal.forget(replica);
        // A damaged replica keeps only its checkpoint, from which it catches up as a learner.
        if found.damaged {
            self.journal.forget_above(replica, row.base.sequence);
            self.damaged.keep_left(state, found.clone(), self.journal.retention().next_batch());
        } else {
            self.journal.restore_tail(replica, &found.entries);
            self.damaged.remove(replica);
            self.accounts.end_hold(replica);
            self.contents.insert(replica, state);
        }
        found
    }
}
