//! Passes the destager's reports to the parts of the store that they concern.

use super::{Completion, Failure, ShardStore};
use crate::store::destage::{Changed, Job, Report};

impl ShardStore {
    pub(super) fn destaged(&mut self, report: Report, out: &mut Vec<Completion>) {
        self.destaging.reported(&report);
        match report {
            Report::Emptied { changed, .. } | Report::Defragmented { changed, .. } => {
                self.remap(&changed);
            }
            Report::Round { changed, points, promises, ended, .. } => {
                // The chunks point to their new slots before the frozen generation is dropped, so a read always finds one of the two.
                self.remap(&changed);
                for (replica, promise) in promises {
                    self.contents.promise_saved(replica, promise);
                }
                // The checkpoints advance before the journal is released, because they decide which entries recovery still needs.
                for &(replica, checkpoint) in &points {
                    self.contents.set_checkpoint(replica, checkpoint);
                }
                // Freeing the frozen generation takes time, so the journal is released first.
                if let Some(_frozen) = self.destaging.finish_round(&mut self.contents) {
                    self.release_destaged();
                }
                for (replica, tag) in ended {
                    self.contents.transfer_end_persisted(replica);
                    out.push(Completion::CopyEnded { tag });
                }
                out.push(Completion::Destaged(points));
            }
            Report::CopyBegun { replica, changed, checkpoint } => {
                self.remap(&changed);
                self.contents.transfer_start_persisted(replica);
                if checkpoint
                    .is_some_and(|checkpoint| self.contents.set_checkpoint(replica, checkpoint))
                {
                    self.release_destaged();
                }
            }
            Report::ChunksPut(done, images) => {
                out.extend(done.into_iter().map(|(.., tag)| Completion::ChunkPut { tag }));
                for image in &images {
                    if !self.destaging.has_queued_image(image.replica, image.chunk) {
                        self.contents.image_stored(image);
                    }
                }
            }
            Report::Promoting { tag, progress } => self.moves.progressed(tag, progress),
            Report::Staged(copy) => self.destaging.give(Job::Switch(vec![copy])),
            Report::NotMoved { tag } => self.moves.finish(tag, false),
            Report::Switched { outcomes, changed, .. } => {
                self.remap(&changed);
                for (tag, moved) in outcomes {
                    self.moves.finish(tag, moved);
                }
            }
            Report::Repaired { tag, outcome, changed } => {
                self.remap(&changed);
                out.push(Completion::Mended { tag, outcome });
            }
            Report::Lost(lost) => self.hold(lost, out),
            Report::Evicted { replica, is_stored } => self.evicted(replica, is_stored),
            Report::Reloaded(replica, checkpoint) => self.holds.reloaded(replica, checkpoint),
            Report::Deleted { replica } => {
                self.accounts.release_replica(&self.journal, replica);
                out.push(Completion::Deleted { replica });
            }
            Report::Released(pass) => self.journal.reuse(pass),
            Report::Failed(fault) => self.fail(Failure::Destage(fault), out),
            Report::Reclaimed | Report::Starved | Report::Written => {}
        }
        // Parked reads retry last, when the chunk map includes this report.
        self.reader().retry_parked(out);
    }

    /// Releases the journal files and the reserved slots that the replicas' new checkpoints cover.
    fn release_destaged(&mut self) {
        self.journal.release(&self.contents, &mut self.destaging);
        self.accounts.release_destaged(&self.contents, &self.journal);
    }

    /// Updates the accounts, the chunk index and the row cache with the rows that the destager has written.
    fn remap(&mut self, changed: &[Changed]) {
        for change in changed {
            let Changed { replica, chunk, .. } = *change;
            self.accounts.row_written(change);
            if !self.destaging.has_queued_image(replica, chunk) && self.contents.remap(change) {
                self.reads.update_row(change);
            }
        }
    }
}
