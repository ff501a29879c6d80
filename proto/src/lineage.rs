//! Conventions by which meta and chunkservers recognise a stale or duplicated data directory.

use crate::{ids::RunId, meta_client::MetaError, reason::Reason};

/// The bit that marks a run id as recorded in its data directory. The first release took run ids from version 4 UUIDs,
/// so it never set this bit.
const RECORDED: u64 = 1 << 15;

/// A meta node does not serve a chunkserver whose revision is ahead of the node's own by more than this. A metadata
/// restore advances the revision by far more than this.
pub const REVISION_LAG_MAX: u64 = 1 << 20;

/// Builds the id of a run that records itself in its data directory before it registers.
pub fn recorded_run(random: u64) -> RunId {
    RunId(random | RECORDED)
}

/// Whether the directory that `run` used must have a record of it.
pub fn is_recorded(run: RunId) -> bool {
    run.0 & RECORDED != 0
}

/// Whether meta refused a registration because the directory is stale or duplicated.
pub fn is_refusal(error: &MetaError) -> bool {
    matches!(error.reason, Reason::StaleDirectory | Reason::DuplicateDirectory)
}
