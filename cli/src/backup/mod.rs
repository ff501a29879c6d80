//! Backups of block devices in a content-addressed repository. docs/reference/formats.md has the format.
//!
//! A manifest is written only after every object that it references is durable, and is deleted before any of
//! them. Every listed backup is therefore complete (INV-BACKUP).

mod create;
mod format;
mod location;
mod lock;
mod prune;
mod read;
mod repository;
#[cfg(test)]
mod tests;

pub(crate) use create::{Base, create};
pub(crate) use format::{Backup, Source};
pub(crate) use location::Location;
pub(crate) use lock::{Access, Lock};
pub(crate) use prune::{Pruned, Retention, prune};
pub(crate) use read::{Verified, restore, verify};
pub(crate) use repository::Repository;

use crate::failure::Failure;

/// Chunks that are read, compressed or transferred at a time.
const CONCURRENCY: usize = 16;

/// Receives the completed fraction of an operation, and stops the operation by returning an error.
pub(crate) type Watcher<'a> = &'a dyn Fn(f64) -> Result<(), Failure>;
