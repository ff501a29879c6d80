#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The clients of gateways (INV-CONTINUITY). Table tags 160 to 164 are reserved for them.
//!
//! A *mark* records which volume contents a client's connection has cached. A client reconnects by volume name, so
//! marks are keyed by that name and outlast the volume.

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, rpc::ClientState};

use super::{ClusterState, table::tables};

tables! {
    /// Oldest first, and never empty.
    marks: String => Vec<Mark> = 160,
}

/// One connection that is open, or that its client may reopen. See `ClientMark` in `clients.proto` for the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) id: u64,
    pub(crate) client: String,
    pub(crate) identity: String,
    pub(crate) volume: VolumeId,
    pub(crate) tenure: u64,
    pub(crate) snapshot: u64,
    pub(crate) size_bytes: u64,
    pub(crate) stage: Stage,
    pub(crate) recorded_ms: u64,
}

/// A mark only moves forward through these stages, so a delayed request cannot make it valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Stage {
    /// The mark is valid for as long as the volume has the contents that the client has cached.
    Recorded,
    Stale,
    /// The mark is kept until its gateway has dropped its own copy. Otherwise the gateway would store the mark again.
    Forgotten,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Update(Update),
    Forget { volume: String, client: String },
}

/// A gateway's changes to the marks of one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) volume: String,
    pub(crate) marks: Vec<Mark>,
    /// The ids of other gateways' marks that the new `marks` replace.
    pub(crate) replaced: Vec<u64>,
    pub(crate) removed: Vec<u64>,
}

impl Update {
    /// Returns the marks that result from applying this update to `stored`. Does not check any limit.
    pub(crate) fn applied_to(&self, stored: &[Mark]) -> Vec<Mark> {
        let mut marks = stored.to_vec();
        marks.retain(|mark| !self.removed.contains(&mark.id));
        for new in &self.marks {
            match marks.iter_mut().find(|mark| mark.id == new.id) {
                Some(old) if old.stage == Stage::Recorded => {
                    *old = Mark { recorded_ms: old.recorded_ms, ..new.clone() };
                }
                Some(_) => {}
                None => marks.push(new.clone()),
            }
        }
        for mark in marks.iter_mut().filter(|mark| self.replaced.contains(&mark.id)) {
            mark.stage = Stage::Forgotten;
        }
        marks
    }
}

impl ClusterState {
    pub(crate) fn client_marks(&self, name: &str) -> &[Mark] {
        self.clients.marks.get(&name.to_owned()).map_or(&[], Vec::as_slice)
    }

    /// Whether the client of `mark` could continue with its cache if it opened `name` now.
    pub(crate) fn client_state(&self, name: &str, mark: &Mark) -> ClientState {
        let has_lost_lock = self.volumes.get(&mark.volume).is_some_and(|volume| {
            let next = volume.handover.as_ref().map(|handover| handover.tenure);
            mark.tenure != 0 && mark.tenure != volume.tenure && Some(mark.tenure) != next
        });
        match mark.stage {
            Stage::Forgotten => ClientState::Forgotten,
            Stage::Stale => ClientState::Stale,
            Stage::Recorded if has_lost_lock => ClientState::Stale,
            Stage::Recorded if self.has_contents(name, mark) => ClientState::Current,
            Stage::Recorded => ClientState::Displaced,
        }
    }

    fn has_contents(&self, name: &str, mark: &Mark) -> bool {
        let snapshot = match (self.volume_named(name), name.rsplit_once('@')) {
            (Some(volume), _) if mark.snapshot == 0 => return volume.id == mark.volume,
            // A reader of a standby gets the snapshot that the standby holds.
            (Some(volume), _) => self.held_snapshot(volume.id),
            (None, Some((volume, snapshot))) => {
                self.snapshot_named(volume, snapshot).ok().map(|(key, _)| key)
            }
            (None, None) => None,
        };
        snapshot.is_some_and(|key| key.volume == mark.volume && key.id == mark.snapshot)
    }
}
