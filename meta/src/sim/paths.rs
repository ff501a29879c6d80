//! Probes between servers, the sides of clients, and the comparison of absent replicas.

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, ServerId, VolumeId},
    record::SetChange,
    rpc,
};

use super::{Command, Entry, Millis, Registration, SimMeta};
use crate::{
    diagnosis::checks::network,
    schedule::{connected, roster},
    state::apply::recovery,
};

impl Command {
    /// Registers a server whose directory may be an older copy, which an operator has accepted.
    pub fn register_unverified(server: &Registration) -> Self {
        let mut command = Self::register(server);
        if let Entry::RegisterServer(args) = &mut command.0 {
            args.is_unverified = true;
        }
        command
    }
}

impl SimMeta {
    /// The server from which a set would recover, if `command` reduces it to one member.
    pub fn survivor(&self, command: &Command) -> Option<ServerId> {
        let Entry::ChangeSet(args) = &command.0 else { return None };
        let (SetChange::Recover { keep } | SetChange::Return { to: keep, with: None }) =
            args.change
        else {
            return None;
        };
        let mut replicas = self.state.segment(args.segment)?.copies();
        replicas.find(|member| member.replica == keep).map(|member| member.server)
    }

    /// Records the report that came with the server's latest heartbeat, and returns the servers that it must probe.
    pub fn exchange_probes(
        &mut self,
        server: ServerId,
        report: &rpc::PathReport,
        now: Millis,
    ) -> Vec<ServerId> {
        self.overview.detector.paths.exchange(server, report, now)
    }

    /// Records the probe results in a client's heartbeat, and returns the probes that its sessions must make.
    pub fn exchange_client_probes(
        &mut self,
        request: &rpc::SessionHeartbeats,
    ) -> Vec<rpc::SessionProbeOrder> {
        self.overview.detector.sides.exchange(&self.state, request)
    }

    /// Records that a primary wants to remove `replica`. Must precede [`change_set`](Self::change_set).
    pub fn note_silence(&mut self, segment: SegmentId, replica: ReplicaId, now: Millis) {
        if let Some(record) = self.state.segment(segment) {
            roster::note_silence(&mut self.overview, now, record, replica);
        }
    }

    /// Returns whether [`place`](Self::place) has all it needs to know. Production waits up to 4.5 s for that.
    pub fn prepare_placement(&mut self, volume: VolumeId, now: Millis) -> bool {
        connected::prepare(&self.state, &mut self.overview.detector, volume, now)
    }

    /// Builds the command for the log positions in a heartbeat, if a comparison is waiting for any.
    pub fn report_logs(&self, server: ServerId, logs: &[rpc::LogReport]) -> Option<Command> {
        let reports = recovery::news(&self.state, server, logs);
        (!reports.is_empty()).then_some(Command(Entry::ReportLogs { server, reports }))
    }

    /// The subjects and messages of `NETWORK_FAULT` about chunkservers.
    pub fn network_faults(&self, now: Millis) -> Vec<(String, String)> {
        network::of_chunkservers(&self.state, &self.overview.detector, now)
    }
}
