//! Backups of block devices in a content-addressed repository, in a directory or an S3 bucket.
//!
//! Every listed backup is complete (INV-BACKUP): a manifest is written only after every object that it references is
//! durable, and is deleted before any of them. docs/internals/backup.md explains how this holds when processes crash
//! or stall, and docs/reference/formats.md has the format.

mod catalog;
mod cipher;
mod claims;
mod create;
mod error;
mod fence;
mod format;
mod group;
mod history;
mod identity;
mod keys;
mod location;
mod lock;
mod marker;
mod policy;
mod prune;
mod read;
mod reader;
mod repository;
mod retention;
pub mod standby;
mod store;
mod suspects;
#[cfg(test)]
mod tests;

pub use catalog::{Catalog, Found};
pub use claims::{Claim, Selection};
pub use create::{Base, create, create_stored};
pub use error::{Error, ErrorKind};
pub use format::{Backup, Manifest, Origin, PolicyMark, Source};
pub use history::History;
pub use keys::{Key, Secret, SecretKind};
pub use location::Location;
pub use lock::{Access, Lock, protect};
pub use policy::PolicyRetention;
pub use prune::{Pruned, prune};
pub use read::{Damage, Verified, restore, restore_stored, verify};
pub use reader::{Reader, Ticket};
pub use repository::Repository;
pub use retention::Retention;

/// Chunks that are read, compressed or transferred at a time.
const CONCURRENCY: usize = 16;

/// Receives the completed fraction of an operation, and stops the operation by returning an error.
pub type Watcher<'a> = &'a dyn Fn(f64) -> Result<(), Error>;

/// This host's Unix time.
fn now_ms() -> u64 {
    jiff::Timestamp::now().as_millisecond().max(0).cast_unsigned()
}

/// Runs hashing, compression or file I/O without stalling the transfers.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("blocking work does not panic")
}
