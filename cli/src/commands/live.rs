//! Runs the jobs of live restores and imports in the foreground.

use std::{
    cell::{Cell, RefCell},
    io::Write as _,
};

use futures::future::join_all;
use tidewater_client::{
    Cluster,
    live::{Ended, Event, LiveError, Source},
};

use crate::{
    failure::{Code, Failure},
    interrupt,
    output::escaped,
    progress::Progress,
};

const RESUME: &str =
    "the volume keeps its data, but reads of missing data wait; continue with --resume";

/// A closed standard error must not end a job.
fn log(line: &str) {
    writeln!(std::io::stderr(), "{}", escaped(line)).ok();
}

/// Runs one job per volume, each to its own end. Calls `usable` once all volumes serve I/O. Fails if a job was paused or
/// has failed.
pub(crate) async fn run(
    cluster: &Cluster,
    jobs: &[(String, impl Source)],
    usable: impl FnOnce() -> Result<(), Failure>,
) -> Result<Vec<Ended>, Failure> {
    interrupt::set_notice(
        "the restore is unfinished, and reads of missing data wait; continue with --resume",
    );
    let progress = Progress::start("restoring");
    let total_bytes: u64 = jobs.iter().map(|(_, source)| source.describe().data_bytes).sum();
    let done = RefCell::new(vec![0; jobs.len()]);
    let starting = Cell::new(jobs.len());
    let usable = Cell::new(Some(usable));
    let announced = RefCell::new(Ok(()));
    let notify = |at: usize, event: Event| {
        let volume = &jobs[at].0;
        match event {
            Event::Usable => {
                starting.update(|count| count - 1);
                if starting.get() == 0
                    && let Some(usable) = usable.take()
                {
                    *announced.borrow_mut() = usable();
                }
            }
            Event::Progress { done_bytes, .. } => {
                done.borrow_mut()[at] = done_bytes;
                progress.set_part(done.borrow().iter().sum(), total_bytes);
            }
            Event::Retrying(cause) => {
                log(&format!("warning: volume {volume:?}: {cause}; retrying"));
            }
            Event::Damaged(ranges) => {
                for range in ranges {
                    let last = range.end - 1;
                    log(&format!(
                        "warning: volume {volume:?}: bytes {}-{last} are damaged in the source",
                        range.start
                    ));
                }
                log(
                    "note: reads of those bytes fail; the job ends once they are repaired or overwritten",
                );
            }
        }
    };
    let run = async |at: usize| {
        let (volume, source) = &jobs[at];
        let ended =
            Box::pin(cluster.run_live_restore(volume, source, |event| notify(at, event))).await;
        conclude(volume, ended).inspect_err(|failure| {
            // The command reports only one failure, and only when the other jobs have ended.
            if jobs.len() > 1 {
                log(&format!("warning: volume {volume:?}: {failure}"));
            }
        })
    };
    let results = join_all((0..jobs.len()).map(run)).await;
    let ended = results.into_iter().collect::<Result<_, _>>()?;
    announced.replace(Ok(())).map(|()| ended)
}

fn conclude(volume: &str, ended: Result<Ended, LiveError>) -> Result<Ended, Failure> {
    let ended = ended.map_err(|error| match error {
        LiveError::Cluster(error) => error.into(),
        LiveError::SourceChanged(change) => Failure::new(Code::Conflict, change),
    })?;
    match ended {
        Ended::Finished => log(&format!("volume {volume:?} is fully restored")),
        Ended::Replaced => {
            log(&format!("note: another job continues the restore of volume {volume:?}"));
        }
        Ended::Paused => {
            let message = format!("the restore of volume {volume:?} was paused");
            return Err(Failure::new(Code::Conflict, message).hint(RESUME));
        }
        Ended::Deleted => {
            return Err(Failure::new(Code::NotFound, format!("volume {volume:?} was deleted")));
        }
    }
    Ok(ended)
}
