//! Backups of block devices in a content-addressed repository. docs/reference/formats.md has the format.
//!
//! A manifest is written only after every object that it references is durable, and is deleted before any of
//! them. Every listed backup is therefore complete (INV-BACKUP).

mod create;
mod error;
mod format;
mod location;
mod lock;
mod prune;
mod read;
mod repository;
#[cfg(test)]
mod tests;

pub use create::{Base, create};
pub use error::{Error, ErrorKind};
pub use format::{Backup, Source};
pub use location::Location;
pub use lock::{Access, Lock};
pub use prune::{Pruned, Retention, prune};
pub use read::{Verified, restore, verify};
pub use repository::Repository;

/// Chunks that are read, compressed or transferred at a time.
const CONCURRENCY: usize = 16;

/// Receives the completed fraction of an operation, and stops the operation by returning an error.
pub type Watcher<'a> = &'a dyn Fn(f64) -> Result<(), Error>;
