//! Calls for supervised programs.

use std::time::Duration;

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaError},
    rpc,
    tls::{self, Credentials, LoadError},
};

use super::jobs::call;

super::service_calls! {
    failovers_client::FailoversClient:
    /// Lists supervised programs with their phase, active instance and agents.
    list_supervised_programs(SupervisedProgramsRequest) -> SupervisedProgramsReply;
    /// Starts, stops, pauses, resumes or moves a supervised program.
    control_program(ControlProgramRequest) -> SupervisedProgram;
    /// Reports an agent's state and returns its assignment. [`Agent`](crate::agent::Agent) makes this call.
    agent_heartbeat(AgentHeartbeatRequest) -> AgentHeartbeatReply;
    /// Lists iSCSI targets with their hosts and sessions.
    list_iscsi_targets(IscsiTargetsRequest) -> IscsiTargetsReply;
    /// Reports the portals and sessions of an iSCSI host, and returns the targets that it is to serve.
    report_iscsi_host(IscsiHostReport) -> IscsiTargetsReply;
}

impl super::Cluster {
    /// Creates a supervised program, or changes its definition.
    ///
    /// # Errors
    ///
    /// Fails if the leader rejects the definition or does not answer in time.
    pub async fn apply_program(
        &self,
        spec: rpc::ProgramSpec,
    ) -> Result<rpc::SupervisedProgram, MetaError> {
        call!(self, failovers_client::FailoversClient, apply_program, spec).await
    }

    /// The credentials with which this handle connects, or `None` in plaintext.
    pub(crate) fn credentials(&self) -> Result<Option<Credentials>, LoadError> {
        self.tls.scope(tls::current)
    }

    /// Returns a handle for periodic calls, which moves on quickly from a meta node that hangs.
    pub(crate) fn with_short_timeouts(&self) -> Self {
        let timeouts =
            CallTimeouts { per_try: Duration::from_secs(1), total: Duration::from_secs(3) };
        Self { timeouts, ..self.clone() }
    }
}
