//! Applies the destager's reports to the shard's in-memory state.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use tidewater_proto::ids::{Position, ReplicaId};

use super::{Completion, Failure, Mapped, ShardStore, destage, writer};

impl ShardStore {
    pub(super) fn destaged(&mut self, report: destage::Report, out: &mut Vec<Completion>) {
        match report {
            destage::Report::Emptied { changed, mixed, tidied } => {
                if tidied {
                    self.tidying = false;
                    #[cfg(test)]
                    {
                        self.tidied += changed.len();
                    }
                }
                self.remap(&changed);
                self.mixed = mixed;
            }
            destage::Report::Defragmented { reads, changed, mixed } => {
                self.defragmenting -= reads;
                self.remap(&changed);
                self.mixed = mixed;
            }
            destage::Report::Round { changed, points, promises, ended, mixed } => {
                self.mixed = mixed;
                self.remap(&changed);
                for (replica, promise) in promises {
                    if let Some(state) = self.replicas.get_mut(&replica) {
                        state.saved = promise;
                    }
                }
                self.finish_round(&points);
                for (replica, tag) in ended {
                    if let Some(state) = self.replicas.get_mut(&replica) {
                        state.transfer.finish();
                    }
                    out.push(Completion::CopyEnded { tag });
                }
                out.push(Completion::Destaged(points));
            }
            destage::Report::CopyBegun { replica, changed, base } => {
                self.remap(&changed);
                if let Some(state) = self.replicas.get_mut(&replica) {
                    state.transfer.start_persisted();
                    if let Some(base) = base {
                        state.base = base;
                        self.release_journal();
                        self.release_slots();
                    }
                }
            }
            destage::Report::ChunksPut(done, changed) => {
                for (replica, chunk, tag) in done {
                    self.arriving.remove(replica, chunk, tag);
                    out.push(Completion::ChunkPut { tag });
                }
                self.note_devices(&changed);
            }
            destage::Report::Staged(copy) => self.destager.give(destage::Job::Switch(vec![copy])),
            destage::Report::NotMoved { tag } => self.tiers.finish(&self.store, tag, false),
            destage::Report::Switched { outcomes, changed, mixed } => {
                self.mixed = mixed;
                self.remap(&changed);
                for (tag, moved) in outcomes {
                    self.tiers.finish(&self.store, tag, moved);
                }
            }
            destage::Report::Reclaimed => self.reclaiming = false,
            destage::Report::Repaired { tag, outcome, changed } => {
                self.remap(&changed);
                out.push(Completion::Mended { tag, outcome });
            }
            destage::Report::Lost(lost) => {
                for (replica, left) in lost {
                    self.give_up(replica, left, out);
                    self.hold.replicas.insert(replica);
                }
                self.release_held(|_| false);
            }
            destage::Report::Deleted { replica } => {
                self.leaving.remove(&replica);
                self.release_slots_of(replica);
                out.push(Completion::Deleted { replica });
            }
            destage::Report::Written => {}
            destage::Report::Starved => self.drawing.is_starved = true,
            destage::Report::Released(pass) => {
                debug_assert!(
                    !self.is_holding(),
                    "INV-HELD: the journal was released during a hold"
                );
                self.journal.give(writer::Job::Release(pass));
            }
            destage::Report::Failed(fault) => self.fail(Failure::Destage(fault), out),
        }
        self.retry_parked(out);
    }

    fn remap(&mut self, changed: &[destage::Changed]) {
        for change in changed {
            let place = change.row.as_ref().and_then(|row| row.place);
            if let Some(place) = place {
                self.reserved.adopted(change.replica, change.at, place);
            }
            let Some(state) = self.replicas.get_mut(&change.replica) else { continue };
            // A queued peer image supersedes this change, even if the image is older because the transfer
            // restarted.
            if self.arriving.contains(change.replica, change.chunk) {
                continue;
            }
            match change.data {
                Some(data) => {
                    let device = place.map(|place| place.device);
                    state.chunks.insert(change.chunk, Mapped { changed: change.at, data, device });
                }
                None => {
                    state.chunks.remove(change.chunk);
                }
            }
            let key = (change.replica, change.chunk);
            match &change.row {
                Some(row) => self.rows.insert(key, Arc::clone(row)),
                None => self.rows.remove(key),
            }
        }
    }

    fn finish_round(&mut self, points: &[(ReplicaId, Position)]) {
        for (replica, base) in points {
            if let Some(state) = self.replicas.get_mut(replica) {
                state.base = *base;
            }
        }
        let Some(round) = self.round.take() else { return };
        let is_behind = round.urgent.load(Relaxed);
        let now = self.store.time.now();
        if round.is_full {
            self.admission.full_round = Some(round.pacer.age(now));
        }
        self.admission.backlog = is_behind.then(|| round.pacer.finish(now, round.frozen.bytes()));
        for (replica, released) in round.points {
            if let Some(state) = self.replicas.get_mut(&replica) {
                state.released = state.released.max(released);
            }
        }
        self.release_journal();
        self.release_slots();
    }
}
