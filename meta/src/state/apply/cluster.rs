#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Cluster initialisation.

use tidewater_proto::geometry::{CHUNK_BYTES, SEGMENT_BYTES};

use super::{Step, events::Note};
use crate::state::{
    command::InitCluster,
    outcome::{Applied, Outcome, Rejected},
    rows::{ClusterRow, EventKind, LevelRow},
    table::Single,
};

pub(super) fn init(step: &mut Step<'_>, args: &InitCluster) -> Outcome {
    let (uuid, segment_bytes) = (args.uuid.as_str(), args.segment_bytes);
    if let Some(cluster) = step.state.cluster() {
        return Err(Rejected::ClusterExists { uuid: cluster.uuid.clone() });
    }
    let valid = (CHUNK_BYTES..=SEGMENT_BYTES).contains(&segment_bytes);
    if !valid || !segment_bytes.is_multiple_of(CHUNK_BYTES) {
        return Err(Rejected::BadSegmentBytes { segment_bytes });
    }
    let row = ClusterRow { uuid: uuid.to_owned(), segment_bytes, created_ms: step.now_ms };
    step.state.cluster.insert(Single, row);
    if args.level > step.state.feature_level() {
        step.state.level.insert(Single, LevelRow { level: args.level, upgraded: false });
    }
    step.event(
        EventKind::ClusterCreated,
        Note { actor: "operator", reason: "", subject: uuid.to_owned(), detail: String::new() },
    );
    Ok(Applied::Done)
}

/// Raises the feature level. The proposer has checked that every server supports it.
pub(super) fn raise_level(step: &mut Step<'_>, level: u32) -> Applied {
    if level <= step.state.feature_level() {
        return Applied::Unchanged;
    }
    step.state.level.insert(Single, LevelRow { level, upgraded: true });
    let (subject, detail) = ("cluster".to_owned(), format!("level {level}"));
    let note = Note { actor: "operator", reason: "upgrade finalized", subject, detail };
    step.event(EventKind::FeatureLevelRaised, note);
    Applied::Done
}
