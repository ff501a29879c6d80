//! Puts a catalog's lookups and writes under a deadline.

use std::sync::Arc;

use super::{Batch, Catalog, CatalogError, EachRow};
use crate::store::deadline::Operations;

/// Shards that start together would contend for the counters if each row had its own deadline.
const ROWS_PER_DEADLINE: usize = 16;

#[derive(Debug)]
pub(crate) struct Timed(pub(crate) Arc<dyn Catalog>, pub(crate) Arc<Operations>);

#[deny(clippy::missing_trait_methods)]
impl Catalog for Timed {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        self.1.run(|| self.0.get(key))
    }

    /// A scan may be long, so its deadline restarts every few rows.
    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        let mut begun = self.1.begin();
        let mut rows = 0_usize;
        let result = self.0.scan(prefix, &mut |key, row| {
            rows += 1;
            if rows.is_multiple_of(ROWS_PER_DEADLINE) {
                self.1.end(std::mem::replace(&mut begun, self.1.begin()));
            }
            each(key, row)
        });
        self.1.end(begun);
        result
    }

    fn write(&self, batch: Batch) -> Result<(), CatalogError> {
        self.1.run(|| self.0.write(batch))
    }

    fn needs_audit(&self) -> bool {
        self.0.needs_audit()
    }

    fn set_suspect(&self, suspect: bool) -> Result<(), CatalogError> {
        self.0.set_suspect(suspect)
    }
}
