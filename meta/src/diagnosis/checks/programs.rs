//! Checks supervised programs.

use tidewater_proto::rpc;

use crate::{
    diagnosis::Problem,
    schedule::failover::Decision,
    state::failover::{Phase, Supervised},
};

/// `decision` is the supervisor's latest decision about the program.
pub(crate) fn unavailable(name: &str, row: &Supervised, decision: &Decision) -> Option<Problem> {
    let message = match decision {
        Decision::Wait(reason) => reason.clone(),
        Decision::Idle if row.phase == Phase::Failed => {
            format!("{}; fix the cause and run `tidewater program start`", row.reason)
        }
        Decision::Idle | Decision::Propose(_) => return None,
    };
    Some((name.to_owned(), message))
}

pub(crate) fn paused(name: &str, row: &Supervised) -> Option<Problem> {
    let message = "failover is paused; `tidewater program resume` enables it";
    (row.paused && row.holder.is_some()).then(|| (name.to_owned(), message.to_owned()))
}

/// Describes a program for which the supervisor has found no standby.
pub(crate) fn no_standby(name: &str) -> Problem {
    (name.to_owned(), "no standby can take over; start an agent on another host".to_owned())
}

pub(crate) fn iscsi_host_failing(program: &str, host: &rpc::IscsiHost) -> Option<Problem> {
    let rpc::IscsiHost { instance, problem, .. } = host;
    (!problem.is_empty()).then(|| (program.to_owned(), format!("instance {instance}: {problem}")))
}

pub(crate) fn stale_initiators(
    program: &str,
    host: &rpc::IscsiHost,
) -> impl Iterator<Item = Problem> {
    host.stale_initiators.iter().map(move |initiator| {
        let message =
            format!("{initiator} is refused, because the volume has changed since it logged in");
        (program.to_owned(), message)
    })
}
