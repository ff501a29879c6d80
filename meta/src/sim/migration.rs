//! Migration requests, verification and progress for simulators.

use tidewater_proto::{
    ids::{ServerId, VolumeId},
    rpc,
};

use super::{Command, Entry, Millis, Refused, SimMeta};
use crate::{
    schedule::migration::{
        request::{self, Destination, Request},
        verification,
    },
    state::migration::{Op, Reason, Spec},
};

const ACTOR: &str = "operator";

/// The progress of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationStatus {
    /// Migration id.
    pub id: u64,
    /// The state, named as in `migration list`.
    pub state: &'static str,
    /// Whether an operator has paused the migration.
    pub paused: bool,
}

impl Command {
    /// Rolls a migration back.
    pub fn roll_back(id: u64) -> Self {
        let actor = ACTOR.to_owned();
        let cause = "requested".to_owned();
        Self(Entry::Migration(Op::RollBack { id, actor, cause }))
    }

    /// Pauses or resumes a migration.
    pub fn set_paused(id: u64, paused: bool) -> Self {
        Self(Entry::Migration(Op::SetPaused { id, paused, actor: ACTOR.to_owned() }))
    }

    /// Whether the command belongs to the migration state machine, as opposed to repair.
    pub fn is_migration(&self) -> bool {
        matches!(self.0, Entry::Migration(_))
    }
}

impl SimMeta {
    /// Builds the command that moves a volume to `servers`, with its primaries on the first.
    ///
    /// # Errors
    ///
    /// Returns [`Refused`] if the move is impossible at present.
    pub fn migrate(
        &self,
        volume: VolumeId,
        servers: Vec<ServerId>,
        probation_ms: u64,
        now: Millis,
    ) -> Result<Command, Refused> {
        let request = Request {
            spec: Spec { volume, reason: Reason::Manual, decision: None, probation_ms, request: 0 },
            actor: ACTOR.to_owned(),
            primary: servers.first().copied(),
            destination: Destination::Servers(servers),
            segments: None,
        };
        let start = request::plan(&self.state, &self.overview, now, &request, &|_| None)?;
        Ok(Command(Entry::Migration(Op::Start(start))))
    }

    /// The running migration of a volume, or else its last one.
    pub fn migration(&self, volume: VolumeId) -> Option<MigrationStatus> {
        let row = self.state.migrations.all().filter(|row| row.spec.volume == volume).last()?;
        Some(MigrationStatus { id: row.id, state: row.phase.name(), paused: row.paused })
    }

    /// The servers to which the running migration of a volume moves segments.
    pub fn destinations(&self, volume: VolumeId) -> Vec<ServerId> {
        let row = self.state.migrations.running.get(&volume);
        row.into_iter().flat_map(|row| &row.destinations).copied().collect()
    }

    /// The verification orders for a heartbeat reply to `server`.
    pub fn verify_orders(&self, server: ServerId) -> Vec<rpc::VerifyOrder> {
        verification::orders(&self.state, server)
    }

    /// Builds the certificate for a verification result, or returns `None` if the result is stale.
    pub fn certify(&self, server: ServerId, result: &rpc::VerifyResult) -> Option<Command> {
        verification::certify(&self.state, server, result).map(Command)
    }
}
