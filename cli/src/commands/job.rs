//! `tidewater job`: lists and cancels long operations.

use serde::Serialize;
use tidewater_proto::rpc;

use crate::{
    commands::{ConfirmArgs, Context},
    failure::{Code, Failure},
    interrupt,
    output::{item, time},
    progress::Progress,
};

/// Printed when a signal ends a command that may have locked a volume.
pub(super) const UNFINISHED_NOTICE: &str = "interrupted; if `tidewater job list` still shows the job, repeat the command or cancel the job";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// List unfinished rollbacks, flattens, restores, encodes, thaws, migrations, drains and rebuilds
    List {
        /// Volume name (default: all jobs)
        volume: Option<String>,
    },
    /// End a job and leave its volume usable; a rollback is undone
    Cancel {
        /// Job id, such as rollback-v3
        id: String,
        /// Do not undo a rollback: unlock its volume as it is, partly overwritten
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let cluster = &context.cluster;
    match verb {
        Verb::List { volume } => {
            let request = rpc::ListJobsRequest { volume: volume.unwrap_or_default() };
            let mut jobs = cluster.list_jobs(request).await?.jobs;
            // The subject of any other job is a volume, whose name can look like an id.
            let names = context.table_hosts().await;
            for drain in jobs.iter_mut().filter(|job| job.kind == "drain") {
                drain.subject = names.annotate(&drain.subject);
            }
            context.output.list(&jobs.into_iter().map(JobView::from).collect::<Vec<_>>())
        }
        Verb::Cancel { id, force, confirmation } => {
            let jobs = cluster.list_jobs(rpc::ListJobsRequest::default()).await?.jobs;
            let locked =
                jobs.iter().find(|job| job.locks_volume && job.id.eq_ignore_ascii_case(&id));
            if let Some(rpc::Job { subject, .. }) = locked.filter(|_| force) {
                let question = format!("Unlock volume {subject} with a mix of old and new data?");
                confirmation.confirm(&question, subject)?;
                cluster.force_cancel_job(&id).await?;
            } else {
                let progress = Progress::start("undoing");
                interrupt::set_notice(UNFINISHED_NOTICE);
                let cancelled =
                    cluster.cancel_job(&id, |done, total| progress.set_part(done, total));
                cancelled.await.map_err(|error| match Failure::from(error) {
                    failure if failure.code == Code::NotFound => failure.hint(
                        "`tidewater job list` shows the jobs, and `tidewater event list` how they ended",
                    ),
                    failure => failure,
                })?;
            }
            context.output.done()
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JobView {
    id: String,
    kind: String,
    subject: String,
    state: String,
    done: u64,
    total: u64,
    unit: String,
    reserved_bytes: u64,
    started: Option<String>,
    detail: String,
}

impl From<rpc::Job> for JobView {
    fn from(job: rpc::Job) -> Self {
        let started = job.started_ms.map(time);
        let rpc::Job {
            id, kind, subject, state, done, total, unit, reserved_bytes, detail, ..
        } = job;
        Self { id, kind, subject, state, done, total, unit, reserved_bytes, started, detail }
    }
}

item! {
    "Job" for JobView, |self, sizes|
    name: self.id;
    let Self { done, total, unit, .. } = self;
    "ID" => self.id,
    "SUBJECT" => self.subject,
    "STATE" => self.state,
    "PROGRESS" => match unit.as_str() {
        _ if *total == 0 => "-".to_owned(),
        "bytes" => format!("{} of {}", sizes.show(*done), sizes.show(*total)),
        _ => format!("{done} of {total} {unit}"),
    },
    "RESERVED" => sizes.show(self.reserved_bytes),
    "DETAIL" => if self.detail.is_empty() { "-" } else { &self.detail },
}
