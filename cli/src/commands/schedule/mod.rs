//! `backup schedule`: backs up volumes, prunes their backups and updates standbys until a signal arrives.
//!
//! The command stores no progress of its own. The snapshots that it keeps, and their attachments, show a restarted or a
//! second process what is due.

mod backups;
mod policies;
mod pruner;
mod queue;
mod second_disk;
mod settings;
mod standbys;
mod worker;

use std::time::Duration;

use tidewater_client::rpc;

pub(crate) use self::settings::Args;
use self::{pruner::Pruner, settings::Schedule};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    interrupt::{self, or_interrupted},
    units::Span,
};

/// The time that tasks have to delete their snapshots and locks after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    crate::server::set_up_process();
    interrupt::defer();
    std::thread::spawn(limit_stop);
    crate::readiness::limit_wait();
    let schedule = &Schedule::new(context.cluster.clone(), args)?;
    // Other errors may pass: the server may be down, or the first site may have no backups yet.
    if let Err(failure) = or_interrupted(Box::pin(check(schedule))).await
        && matches!(failure.code, Code::Usage | Code::Conflict)
    {
        return Err(failure);
    }
    let every = schedule.args.every.map(|every| tracing::field::display(Span(every)));
    tracing::info!(every, "started the schedule");
    let pruner = Pruner::default();
    tokio::join!(
        Box::pin(report_readiness(schedule)),
        Box::pin(backups::serve(schedule, &pruner)),
        Box::pin(policies::serve(schedule, &pruner)),
        Box::pin(pruner.serve(schedule)),
        Box::pin(standbys::serve(schedule)),
    );
    Ok(())
}

/// Reports the service as ready once its cluster has a leader. Until then, the searches log their failures.
async fn report_readiness(schedule: &Schedule) {
    let connect = async {
        loop {
            let status = schedule.cluster.status(rpc::StatusRequest::default()).await;
            if status.is_ok_and(|status| status.leader.is_some()) {
                return Ok::<_, Failure>(());
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
    };
    if or_interrupted(Box::pin(connect)).await.is_ok() {
        crate::readiness::report();
    }
}

/// Checks the key, and that the repository is the one that has received the earlier backups.
async fn check(schedule: &Schedule) -> Result<(), Failure> {
    schedule.repository().await?;
    backups::covered(schedule).await?;
    if schedule.destination.borrow().is_known() {
        schedule.own_repository().await?;
    }
    Ok(())
}

/// Ends the process after a signal, even if the runtime waits for a thread on a hung file system.
fn limit_stop() {
    while !interrupt::is_requested() {
        std::thread::sleep(Duration::from_secs(1));
    }
    std::thread::sleep(STOP_TIMEOUT);
    tracing::warn!("exiting with unfinished requests; the next run deletes their snapshots");
    std::process::exit(0);
}
