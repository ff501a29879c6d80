//! Applies the destager's reports to the shard's in-memory state.

use std::sync::Arc;

use super::{Completion, Failure, Mapped, ShardStore};
use crate::store::destage::{Changed, Job, Report};

impl ShardStore {
    pub(super) fn destaged(&mut self, report: Report, out: &mut Vec<Completion>) {
        match report {
            Report::Emptied { changed, mixed, tidied } => {
                if tidied {
                    self.destaging.compaction.tidying = false;
                    #[cfg(test)]
                    {
                        self.destaging.compaction.tidied += changed.len();
                    }
                }
                self.remap(&changed);
                self.destaging.compaction.mixed = mixed;
            }
            Report::Defragmented { reads, changed, mixed } => {
                self.destaging.compaction.defragmenting -= reads;
                self.remap(&changed);
                self.destaging.compaction.mixed = mixed;
            }
            Report::Round { changed, points, promises, ended, mixed } => {
                self.destaging.compaction.mixed = mixed;
                self.remap(&changed);
                for (replica, promise) in promises {
                    if let Some(state) = self.contents.replicas.get_mut(&replica) {
                        state.saved = promise;
                    }
                }
                // Freeing the frozen generation takes time, so the journal is released first.
                if let Some(_frozen) = self.destaging.finish_round(&mut self.contents, &points) {
                    self.release_destaged();
                }
                for (replica, tag) in ended {
                    if let Some(state) = self.contents.replicas.get_mut(&replica) {
                        state.transfer.finish();
                    }
                    out.push(Completion::CopyEnded { tag });
                }
                out.push(Completion::Destaged(points));
            }
            Report::CopyBegun { replica, changed, base } => {
                self.remap(&changed);
                if let Some(state) = self.contents.replicas.get_mut(&replica) {
                    state.transfer.start_persisted();
                    if let Some(base) = base {
                        state.base = base;
                        self.release_destaged();
                    }
                }
            }
            Report::ChunksPut(done, changed) => {
                for (replica, chunk, tag) in done {
                    self.destaging.arriving.remove(replica, chunk, tag);
                    out.push(Completion::ChunkPut { tag });
                }
                self.note_devices(&changed);
            }
            Report::Staged(copy) => self.destaging.give(Job::Switch(vec![copy])),
            Report::NotMoved { tag } => self.moves.finish(tag, false),
            Report::Switched { outcomes, changed, mixed } => {
                self.destaging.compaction.mixed = mixed;
                self.remap(&changed);
                for (tag, moved) in outcomes {
                    self.moves.finish(tag, moved);
                }
            }
            Report::Reclaimed => self.destaging.compaction.reclaiming = false,
            Report::Repaired { tag, outcome, changed } => {
                self.remap(&changed);
                out.push(Completion::Mended { tag, outcome });
            }
            Report::Lost(lost) => self.hold(lost, out),
            Report::Deleted { replica } => {
                self.accounts.leaving.remove(&replica);
                self.accounts.release_slots_of(&self.journal, replica);
                out.push(Completion::Deleted { replica });
            }
            Report::Written => {}
            Report::Starved => self.destaging.is_starved = true,
            Report::Released(pass) => self.journal.reuse(pass),
            Report::Failed(fault) => self.fail(Failure::Destage(fault), out),
        }
        self.reader().retry_parked(out);
    }

    /// Releases the journal files and the reserved slots that the replicas' new bases cover.
    fn release_destaged(&mut self) {
        self.journal.release(&self.contents, &mut self.destaging);
        self.accounts.release_slots(&self.contents, &self.journal);
    }

    /// Updates the chunk index and the row cache with the rows that the destager has written.
    fn remap(&mut self, changed: &[Changed]) {
        for change in changed {
            let place = change.row.as_ref().and_then(|row| row.place);
            if let Some(place) = place {
                self.accounts.reserved.adopted(change.replica, change.at, place);
            }
            let Some(state) = self.contents.replicas.get_mut(&change.replica) else { continue };
            // A queued peer image supersedes this change, even if the image is older because the transfer
            // restarted.
            if self.destaging.arriving.contains(change.replica, change.chunk) {
                continue;
            }
            let key = (change.replica, change.chunk);
            if let Some(row) = &change.row {
                let (data, device) = (place.is_some(), place.map(|place| place.device));
                state.chunks.insert(change.chunk, Mapped { changed: change.at, data, device });
                self.reads.rows.insert(key, Arc::clone(row));
            } else {
                state.chunks.remove(change.chunk);
                self.reads.rows.remove(key);
            }
        }
    }

    /// Records the devices that received chunk images.
    fn note_devices(&mut self, images: &[Changed]) {
        for image in images.iter().filter(|c| !self.destaging.arriving.contains(c.replica, c.chunk))
        {
            if let Some(state) = self.contents.replicas.get_mut(&image.replica)
                && let Some(mapped) = state.chunks.get(image.chunk)
            {
                let device = image.row.as_ref().and_then(|row| Some(row.place?.device));
                state.chunks.insert(image.chunk, Mapped { device, ..mapped });
            }
        }
    }
}
