//! Erasure-coding orders and reports, and the purge of a volume, for simulators.

use tidewater_proto::{
    erasure::{CodingPolicy, CodingReport},
    ids::{ReplicaId, SegmentId, ServerId},
};

use super::{Command, Entry, Millis, SimMeta};
use crate::{
    schedule::{erasure::reports, roster},
    state::erasure::Op,
};

impl Command {
    /// Replaces a volume's erasure policy.
    pub fn set_erasure_policy(volume: &str, policy: Option<CodingPolicy>) -> Self {
        Self(Entry::Erasure(Op::SetPolicy { volume: volume.to_owned(), policy }))
    }

    /// Orders every segment to code its data.
    pub fn encode(volume: &str) -> Self {
        Self(Entry::Erasure(Op::Encode { volume: volume.to_owned() }))
    }

    /// Orders every segment to thaw.
    pub fn thaw(volume: &str) -> Self {
        Self(Entry::Erasure(Op::Thaw { volume: volume.to_owned() }))
    }
}

impl SimMeta {
    /// Builds the commands that a server's coding report calls for.
    pub fn report_coding(&self, from: ServerId, report: CodingReport, now: Millis) -> Vec<Command> {
        let candidates = roster::candidates(&self.state, &self.overview, now);
        let commands = reports::commands(&self.state, &candidates, from, &[report]);
        commands.into_iter().map(Command).collect()
    }

    /// Builds the commands that detach, delete and purge a volume, in that order.
    pub fn purge(&self, volume: &str) -> Vec<Command> {
        let Some(id) = self.state.volume_named(volume).map(|row| row.id) else { return Vec::new() };
        let detach = self.state.attachments_of(id).map(|row| Command::detach(row.session, true));
        let delete = Entry::DeleteVolume { name: volume.to_owned(), keep_ms: u64::MAX };
        detach.chain([delete, Entry::PurgeVolume { id, deletion: None }].map(Command)).collect()
    }

    /// The replicas and fragments of purged volumes that `server` has yet to delete.
    pub fn purged_on(&self, server: ServerId) -> Vec<(SegmentId, ReplicaId)> {
        self.state.retired_on(server).map(|key| (key.segment, key.replica)).collect()
    }
}
