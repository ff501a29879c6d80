//! Opens the embedded store on demand, and replaces it if it is damaged.

use std::{fs, ops::Range, path::PathBuf};

use rocksdb::ErrorKind;

use super::{Error, HistoryConfig, Query, Series, embedded::Embedded, samples::Sample};

/// The store shares a file system with the Raft log, and leaves this much of it free.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// A gap between frames that is longer than this may be a clock jump. Samples expire by age only after frames have
/// arrived for this long without such a gap.
const STEADY_MS: u64 = 3_600_000;

/// The embedded store of one meta node. Its calls block.
pub(super) struct Local {
    dir: PathBuf,
    config: HistoryConfig,
    store: Option<Embedded>,
    is_closed: bool,
    /// The times of the first and the latest frame since the start or the last gap.
    steady: Range<u64>,
}

impl Local {
    pub(super) fn new(dir: PathBuf, config: HistoryConfig) -> Self {
        Self { dir, config, store: None, is_closed: false, steady: 0..0 }
    }

    /// Returns the number of samples that the series limit excluded.
    pub(super) fn append(&mut self, time_ms: u64, samples: &[Sample]) -> Result<usize, Error> {
        let space = self.dir.parent().and_then(|parent| rustix::fs::statvfs(parent).ok());
        if space.is_some_and(|space| space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN)
        {
            return Err(Error::Unavailable("less than 256 MiB of its file system is free".into()));
        }
        let has_jumped = time_ms.abs_diff(self.steady.end) > STEADY_MS;
        self.steady = if has_jumped { time_ms } else { self.steady.start }..time_ms;
        let trusts_clock = time_ms.saturating_sub(self.steady.start) >= STEADY_MS;
        self.with_store(|store| {
            store.trusts_clock = trusts_clock;
            Ok(store.append(time_ms, samples)?)
        })
    }

    pub(super) fn query(&mut self, query: &Query) -> Result<Vec<Series>, Error> {
        if !self.dir.exists() {
            return Ok(Vec::new());
        }
        self.with_store(|store| store.query(query))
    }

    /// Closes the database for good. Exiting with RocksDB open aborts the process.
    pub(super) fn close(&mut self) {
        self.store = None;
        self.is_closed = true;
    }

    fn with_store<T>(
        &mut self,
        work: impl FnOnce(&mut Embedded) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.is_closed {
            return Err(Error::Unavailable("the meta node is shutting down".into()));
        }
        // An operator may delete the directory at any time.
        self.store.take_if(|_| !self.dir.exists());
        let store = self.store.take().map_or_else(|| Embedded::open(&self.dir, &self.config), Ok);
        let done = store.map_err(Error::from).and_then(|store| work(self.store.insert(store)));
        if let Err(Error::Store(error)) = &done {
            self.store = None;
            let is_damaged = error.kind() == ErrorKind::Corruption
                || error.as_ref().contains("No such file or directory");
            if is_damaged {
                tracing::warn!(%error, "discarding the damaged history");
                if let Err(error) = fs::remove_dir_all(&self.dir) {
                    tracing::warn!(%error, "cannot remove the history directory");
                }
            }
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn samples_expire_only_when_the_clock_stays_ahead() {
        const START: u64 = 500_000 * STEADY_MS;
        const FAR: u64 = 2 * START;
        let directory = tempfile::tempdir().unwrap();
        let mut local = Local::new(directory.path().join("history"), HistoryConfig::default());
        let mut keeps_first = |time_ms| {
            let sample = Sample { metric: "m".to_owned(), labels: Arc::default(), value: 1.0 };
            local.append(time_ms, &[sample]).unwrap();
            let metric = "m".to_owned();
            let labels = Vec::new();
            let query = Query { metric, labels, from_ms: START, to_ms: START + 1, step_ms: 1 };
            !local.query(&query).unwrap().is_empty()
        };
        for time_ms in [START, START + STEADY_MS, FAR, START + 2 * STEADY_MS, FAR, FAR + 1] {
            assert!(keeps_first(time_ms), "{time_ms}");
        }
        assert!(!keeps_first(FAR + STEADY_MS));
    }
}
