//! Moves the log of a held replica from the journal to a [file](crate::store::journal::evicted), and removes the file once
//! recovery no longer needs it (INV-HELD).
//!
//! The file is durable before the replica's row names it, and the row is durable before the journal is released. A crash
//! therefore finds the log in one of the two places, and at worst a file that no row names.

use super::{Destager, Eviction, Fault, Job, ReplicaRow, Report, replica_key};
use crate::store::{Record, journal::evicted::EvictedLog};

impl Destager {
    pub(super) fn evict(&mut self, eviction: &Eviction) -> Result<Report, Fault> {
        let is_stored = self.store_log(eviction)?;
        Ok(Report::Evicted { replica: eviction.replica, is_stored })
    }

    fn store_log(&mut self, eviction: &Eviction) -> Result<bool, Fault> {
        let Eviction { replica, ref entries, commit, since } = *eviction;
        let row = self.any_row(replica)?.filter(|row| !row.lost && row.copying.is_none());
        let (Some(row), Some(first), Some(last)) = (row, entries.first(), entries.last()) else {
            return Ok(false);
        };
        let follows = first.position.sequence == row.base.sequence.next();
        assert!(follows, "INV-HELD: the checkpoint of {replica} stays");
        // The journal has not advanced since the last eviction. Its file is complete, and must not be overwritten.
        if row.since == since && row.evicted_upto().is_some() {
            return Ok(true);
        }
        let segment = row.segment;
        let row = ReplicaRow { since, evicted: last.position.sequence, ..row };
        let log = EvictedLog::of(&self.store.marker, replica, &row).expect("the log is not empty");
        let record =
            |entry| Record::Entry { replica, segment, entry, commit, slot: None, block: 0 };
        let records: Vec<Record> = entries.iter().cloned().map(record).collect();
        self.may_have_evicted_logs = true;
        if let Err(error) = log.write(&*self.store.journal, &records) {
            // The journal still has the log, and later jobs may free space or bring the replica back.
            let error = &error as &dyn std::error::Error;
            tracing::warn!(%replica, error, "cannot move a replica's waiting writes out of the journal");
            return Ok(false);
        }
        self.store.catalog.write(vec![(replica_key(replica), Some(row.encode()))])?;
        tracing::info!(%replica, entries = records.len(), "moved a replica's waiting writes out of the journal");
        Ok(true)
    }

    /// Removes the shard's files that no row names, if the finished `job` may have made any obsolete. After a disk error,
    /// the next such job tries again.
    pub(super) fn remove_evicted_logs(&mut self, job: &Job) -> Result<(), Fault> {
        if !self.may_have_evicted_logs
            || !matches!(job, Job::Round(_) | Job::Delete { .. } | Job::Evict(_))
        {
            return Ok(());
        }
        let Ok(names) = self.store.journal.list() else { return Ok(()) };
        let mut has_any = false;
        for name in names {
            let Some(replica) = EvictedLog::owner(&name, self.shard) else { continue };
            let row = self.any_row(replica)?;
            let needed = row.and_then(|row| EvictedLog::of(&self.store.marker, replica, &row));
            has_any |= needed.is_some_and(|log| log.name == name)
                || self.store.journal.remove(&name).is_err();
        }
        self.may_have_evicted_logs = has_any;
        Ok(())
    }
}
