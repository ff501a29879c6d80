//! Catalog rows that the shard's thread queues and a worker thread writes.

use std::sync::{Mutex, MutexGuard};

use super::{Batch, Catalog, CatalogError};

/// The rows of new replicas. The journal writer and the destager flush them before each write, because recovery
/// ignores the data of a replica without a row.
#[derive(Debug, Default)]
pub(crate) struct Deferred {
    /// Rows stay here until they are durable.
    rows: Mutex<Batch>,
    flushing: Mutex<()>,
}

impl Deferred {
    pub(crate) fn push(&self, key: Vec<u8>, row: Vec<u8>) {
        self.rows().push((key, Some(row)));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows().is_empty()
    }

    /// Returns once every row pushed before the call is durable.
    pub(crate) fn flush(&self, catalog: &dyn Catalog) -> Result<(), CatalogError> {
        let _flushing = self.flushing.lock().expect("lock is not poisoned");
        let batch = self.rows().clone();
        let count = batch.len();
        if count > 0 {
            catalog.write(batch)?;
            self.rows().drain(..count);
        }
        Ok(())
    }

    fn rows(&self) -> MutexGuard<'_, Batch> {
        self.rows.lock().expect("lock is not poisoned")
    }
}
