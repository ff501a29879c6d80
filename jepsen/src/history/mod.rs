//! Histories: events, their two file formats, and their pairing into operations.
//!
//! A history is a time-ordered list of [`Event`]s that follows Jepsen's rules. An operation is an `invoke`
//! followed by `ok` (took effect), `fail` (did not) or `info` (unknown). A process number is retired after
//! `info`, because its operation may still take effect.

mod edn;
mod event;
mod json;
mod managed;
mod observations;
mod operation;
#[cfg(test)]
mod tests;

pub use edn::write_edn;
pub use event::{Event, Kind, Op, Process, Stage, Value};
pub use json::{ReadError, read_json, write_json};
pub use managed::Managed;
pub use observations::{
    CodedOf, ContentOf, DecisionsOf, DirectReadsOf, LogOf, MemoryOf, StateOf, StoreOf, TenureOf,
    noted,
};
pub use operation::{
    Action, Malformed, Operation, RegisterValue, UNWRITTEN, final_reads, registers,
};
