//! Reports the problems of a mount to the meta leader, which lists them in `health`.

use std::time::Duration;

use tidewater_client::{Cluster, rpc};

use crate::target::Target;

/// The leader forgets a problem that is not repeated.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// Reports one kind of problem of one mount.
pub(crate) struct Reporter<'a> {
    cluster: &'a Cluster,
    report: rpc::MountReport,
}

impl<'a> Reporter<'a> {
    pub(crate) fn new(
        cluster: &'a Cluster,
        volume: u64,
        target: &Target,
        problem: rpc::MountProblem,
    ) -> Self {
        let path = target.usage.directory.clone().or_else(|| target.source.device());
        let report = rpc::MountReport {
            volume,
            host: tidewater_proto::host_name::current(),
            path: path.unwrap_or_default().display().to_string(),
            problem: problem.into(),
            reason: String::new(),
        };
        Self { cluster, report }
    }

    /// Reports the problem's reason, or that an earlier problem has ended.
    pub(crate) async fn report(&mut self, reason: Option<&str>) {
        if reason.is_none() && self.report.reason.is_empty() {
            return;
        }
        reason.unwrap_or_default().clone_into(&mut self.report.reason);
        if let Err(error) = self.cluster.report_mount(self.report.clone()).await {
            tracing::debug!(%error, "cannot report the state of a mount");
        }
    }

    /// Withdraws the problem, whichever process has reported it.
    pub(crate) async fn withdraw(self) {
        drop(self.cluster.report_mount(self.report).await);
    }
}
