#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Presents the audit trail as sentences, and combines related events into one.
//!
//! The stored texts are part of the state hash (INV-META) and programs compare them, so they cannot be reworded.
//! Each sentence is therefore generated when its event is read. This also works for events of earlier releases.

mod episodes;
mod hosts;
mod names;
mod pattern;
mod phrases;
mod sentence;
#[cfg(test)]
mod tests;

pub use episodes::combine;
pub(crate) use episodes::combine_matching;
pub use hosts::{mentioned_hosts, with_hosts};
pub(crate) use names::VolumeNames;
pub use names::subject_of;
pub use sentence::describe;
#[cfg(test)]
pub(crate) use tests::has_sentence;

/// The names of all kinds of events.
pub const KINDS: &[&str] = crate::state::rows::EventKind::NAMES;
