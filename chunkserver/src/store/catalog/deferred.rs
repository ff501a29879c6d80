//! Catalog updates that the shard's thread queues and a worker thread writes.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use super::{Batch, Catalog, CatalogError};

/// Returns the rows to write. It does not see the rows of other updates that are flushed with it.
type Update = Arc<dyn Fn(&dyn Catalog) -> Result<Batch, CatalogError> + Send + Sync>;

/// The rows of new and reinstated replicas. The journal writer and the destager flush them before each write, because
/// recovery ignores the data of a replica whose row is missing or marks it as lost.
#[derive(Default)]
pub(crate) struct Deferred {
    /// Updates stay here until they are durable.
    updates: Mutex<Vec<Update>>,
    flushing: Mutex<()>,
}

impl Deferred {
    pub(crate) fn push(
        &self,
        update: impl Fn(&dyn Catalog) -> Result<Batch, CatalogError> + Send + Sync + 'static,
    ) {
        self.updates().push(Arc::new(update));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.updates().is_empty()
    }

    /// Returns once every update pushed before the call is durable.
    pub(crate) fn flush(&self, catalog: &dyn Catalog) -> Result<(), CatalogError> {
        let _flushing = self.flushing.lock().expect("lock is not poisoned");
        let updates = self.updates().clone();
        if !updates.is_empty() {
            let batches = updates.iter().map(|update| update(catalog));
            catalog.write(batches.collect::<Result<Vec<_>, _>>()?.concat())?;
            self.updates().drain(..updates.len());
        }
        Ok(())
    }

    fn updates(&self) -> MutexGuard<'_, Vec<Update>> {
        self.updates.lock().expect("lock is not poisoned")
    }
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Deferred")
    }
}
