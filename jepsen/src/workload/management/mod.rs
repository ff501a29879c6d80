//! Operators run random management commands, interrupt some, and compare their volumes with a model.
//!
//! Each operator has its own volumes and runs one operation at a time, so the model is sequential. A command of
//! unknown outcome is repeated, cancelled or abandoned, but nothing is ever detached by hand.

mod cli;
mod data;
mod model;
mod operations;
mod operator;

use std::{
    fs, io,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use self::operator::Operator;
use super::{RunContext, VOLUME};
use crate::{
    history::{Managed, Op},
    nemesis::Nemesis,
};

const OPERATORS: u64 = 3;
/// The start of the operators' volume names.
const PREFIX: &str = "op";
/// Time for a command to take effect. It must outlast any fault and the expiry of an attachment.
const STUCK_AFTER: Duration = Duration::from_mins(2);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why a step did not succeed.
#[derive(Debug)]
enum Fault {
    /// The step may succeed when it is repeated.
    NotYet(String),
    /// The cluster contradicts the model.
    Violation(String),
    Harness(anyhow::Error),
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Self {
        Self::Harness(error)
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Harness(error.into())
    }
}

/// Repeats `step` while it returns [`Fault::NotYet`], which becomes a violation after [`STUCK_AFTER`].
fn retry<T>(mut step: impl FnMut() -> Result<T, Fault>) -> Result<T, Fault> {
    let began = Instant::now();
    loop {
        match step() {
            Err(Fault::NotYet(_)) if began.elapsed() < STUCK_AFTER => thread::sleep(RETRY_PAUSE),
            Err(Fault::NotYet(why)) => {
                return Err(Fault::Violation(format!("stuck for {STUCK_AFTER:?}: {why}")));
            }
            result => return result,
        }
    }
}

fn text<'a>(item: &'a Value, field: &str) -> &'a str {
    item[field].as_str().unwrap_or_default()
}

/// Runs the operators until the run ends, and their final checks once the cluster has `settled`. If these pass,
/// the operators' volumes are gone.
pub(crate) fn manage(
    context: &RunContext<'_>,
    nemesis: Nemesis,
    settled: &AtomicBool,
) -> anyhow::Result<()> {
    let directory = context.directory.join("operators");
    let work = |number: u64| {
        let mut operator = Operator::new(context, number, &directory.join(number.to_string()))?;
        while !context.is_over() {
            operator.step()?;
        }
        while !settled.load(Ordering::Relaxed) {
            thread::sleep(RETRY_PAUSE);
        }
        operator.compare_all()?;
        retry(|| operator.check_leftovers())?;
        // Faults such as a failed device and the planner's SLO cause findings of their own.
        let is_strict =
            !(nemesis.needs_disks() || nemesis.migrates() || nemesis == Nemesis::Members);
        retry(|| check_health(&operator, is_strict))?;
        operator.delete_all()
    };
    let results = thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..OPERATORS).map(|n| scope.spawn(move || work(n))).collect();
        threads.into_iter().map(thread::ScopedJoinHandle::join).collect::<Result<Vec<_>, _>>()
    });
    let results = results.map_err(|_| anyhow::anyhow!("an operator panicked"))?;
    let note = |note: Managed| context.recorder.nemesis(Op::Manage, note.to_string());
    if results.iter().all(Result::is_ok) {
        note(Managed::Finished);
        fs::remove_dir_all(&directory)?;
    }
    for fault in results.into_iter().filter_map(Result::err) {
        match fault {
            Fault::NotYet(why) | Fault::Violation(why) => note(Managed::Violation(why)),
            Fault::Harness(error) => return Err(error),
        }
    }
    Ok(())
}

/// Requires that no job is left, and no finding: none at all if `is_strict`, or else none about an operator's volume.
fn check_health(operator: &Operator<'_>, is_strict: bool) -> Result<(), Fault> {
    let mut left = operator.cli.list("job list")?;
    // A rebuild may be that of the main volume. The findings below show whether it concerns an operator's volume.
    left.retain(|job| {
        is_strict || (text(job, "subject") != VOLUME && text(job, "kind") != "rebuild")
    });
    let findings = operator.cli.list("health")?.into_iter();
    left.extend(findings.filter(|found| is_strict || text(found, "subject").starts_with(PREFIX)));
    if left.is_empty() {
        return Ok(());
    }
    Err(Fault::NotYet(format!("jobs or findings remain: {}", Value::from(left))))
}
