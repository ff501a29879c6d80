#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Presents the audit trail as sentences, and combines related events into one.
//!
//! The stored texts are part of the state hash (INV-META) and programs compare them, so they cannot be reworded.
//! Sentences are derived from them on reading, which also covers the events that earlier releases recorded.

mod episodes;
mod names;
mod pattern;
mod phrases;
mod sentence;
#[cfg(test)]
mod tests;

pub use episodes::combine;
pub(crate) use episodes::combine_matching;
pub(crate) use names::VolumeNames;
pub use sentence::describe;
#[cfg(test)]
pub(crate) use tests::has_sentence;
