//! Calls for supervised programs.

use std::time::Duration;

use tidewater_proto::{
    meta_client::CallTimeouts,
    tls::{self, Credentials, LoadError},
};

super::service_calls! {
    failovers_client::FailoversClient:
    /// Creates a supervised program, or changes its definition.
    apply_program(ProgramSpec) -> SupervisedProgram;
    /// Lists supervised programs with their phase, active instance and agents.
    list_supervised_programs(SupervisedProgramsRequest) -> SupervisedProgramsReply;
    /// Starts, stops, pauses, resumes or moves a supervised program.
    control_program(ControlProgramRequest) -> SupervisedProgram;
    /// Reports an agent's state and returns its assignment. [`Agent`](crate::agent::Agent) makes this call.
    agent_heartbeat(AgentHeartbeatRequest) -> AgentHeartbeatReply;
}

impl super::Cluster {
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
