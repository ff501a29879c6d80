//! How near a volume's data is to its reader, and `predict follow --now`.

use std::fmt;

use serde::Serialize;
use tidewater_proto::{rpc, units::counted};

use super::{cell, percent};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{item, time},
};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalityView {
    #[serde(skip)]
    volume: String,
    host: String,
    local_read_ratio: Option<f64>,
    state: String,
    reason: String,
    earliest_move_ms: Option<u64>,
}

impl LocalityView {
    /// Returns `None` if the volume is not in use or the request fails. A refusal is expected with a program's certificate,
    /// which is not allowed to query the planner.
    pub(crate) async fn fetch(context: &Context, volume: &str) -> Option<Self> {
        let request = rpc::GetVolumeRequest { name: volume.to_owned() };
        let found = context.cluster.get_locality(request).await.ok()?;
        (found.state != "unused").then(|| Self {
            volume: volume.to_owned(),
            host: found.host,
            local_read_ratio: found.local_reads,
            state: found.state,
            reason: found.reason,
            earliest_move_ms: found.earliest_ms,
        })
    }
}

impl fmt::Display for LocalityView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = cell(Some(&self.host));
        match (self.state.as_str(), self.local_read_ratio) {
            ("no-preference", _) => return write!(f, "locality: {}", self.reason),
            (_, Some(ratio)) => {
                write!(f, "locality: {} of the reads of host {host} are local", percent(ratio))?;
            }
            ("local", None) => write!(f, "locality: the data is local to host {host}")?,
            (_, None) => write!(f, "locality: host {host} is not reading")?,
        }
        if !self.reason.is_empty() {
            write!(f, "\n  data has not followed yet: {}", self.reason)?;
        }
        if let Some(earliest_ms) = self.earliest_move_ms {
            write!(f, "\n  the planner can start a move at {}", time(earliest_ms))?;
        }
        // In the state `blocked`, the leader would refuse the request.
        if matches!(self.state.as_str(), "waiting" | "held") {
            write!(f, "\n  `tidewater predict follow {} --now` requests a move", self.volume)?;
        }
        Ok(())
    }
}

pub(super) async fn follow_now(context: &Context, volume: String) -> Result<(), Failure> {
    let request = rand::random::<u64>() | 1;
    let request = rpc::FollowNowRequest { volume: volume.clone(), actor: actor(), request };
    let rpc::FollowNowReply { host, migration, segments, bytes, segments_left } =
        context.cluster.follow_now(request).await?;
    if migration.is_none() {
        eprintln!("note: the data is local already");
    }
    if segments_left > 0 {
        eprintln!(
            "warning: {} cannot move yet; repeat the command once the migration has ended",
            counted(segments_left, "segment")
        );
    }
    context.output.one(&MoveView { volume, host, migration, segments, bytes, segments_left })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MoveView {
    volume: String,
    host: String,
    migration: Option<u64>,
    segments: u32,
    bytes: u64,
    segments_left: u32,
}

item! {
    "ProximityMove" for MoveView, |self, sizes|
    name: self.volume;
    "VOLUME" => self.volume,
    "TOWARDS" => cell(Some(&self.host)),
    "MIGRATION" => cell(self.migration),
    "SEGMENTS" => self.segments,
    "SIZE" => sizes.show(self.bytes),
}
