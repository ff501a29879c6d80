//! Backups of block devices in a content-addressed repository, in a directory or an S3 bucket.
//!
//! Every listed backup is complete (INV-BACKUP): a manifest is written only after every object that it references is
//! durable, and is deleted before any of them. docs/internals/backup.md explains how this holds when processes crash
//! or stall, and docs/reference/formats.md has the format.

mod catalog;
mod cipher;
mod claims;
mod copy;
mod create;
mod destination;
mod error;
mod fence;
mod format;
mod group;
mod hints;
mod history;
mod identity;
mod keys;
mod live;
mod location;
mod lock;
mod marker;
mod policy;
mod prune;
mod read;
mod reader;
pub mod records;
mod repository;
mod retention;
pub mod schedule;
mod scrub;
pub mod settings;
pub mod standby;
mod store;
mod suspects;
#[cfg(test)]
mod tests;
mod volume_set;

pub use catalog::{Catalog, Found, oldest_first};
pub use claims::{Claim, Selection};
pub use copy::{Mode, back_up};
pub use create::{Base, create, create_stored};
pub use destination::{Opener, without_parent_steps};
pub use error::{Error, ErrorKind};
pub use format::{Backup, Manifest, Origin, PolicyMark, Source};
pub use history::History;
pub use keys::{Key, Secret, SecretKind};
pub use live::LiveBackup;
pub use location::Location;
pub use lock::{Access, Lock, protect};
pub use policy::PolicyRetention;
pub use prune::{Pruned, prune};
pub use read::{Damage, Verified, restore, restore_stored, verify};
pub use reader::{Reader, Ticket};
pub use repository::{Repository, is_repository_entry, removal_hint};
pub use retention::Retention;
pub use scrub::{Integrity, report_integrity};
pub use volume_set::{Opened, VolumeSet};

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
