//! Attachments that take the volume from each other, again and again, with writes in flight.

use std::{
    thread,
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{Open, Volume, blocking::Disk};

use super::{RunContext, Worker, device::Device, open};
use crate::{
    history::{Op, Value},
    recorder::{Call, ProcessLog, Recorder},
};

const CONTENDERS: u64 = 2;
/// Threads on one attachment.
const THREADS: u64 = 3;
/// Maximum delay before a fenced client takes the volume back.
const RETAKE_DELAY_MAX_MS: u64 = 1500;
/// Interval between checks for the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn run(
    context: &RunContext<'_>,
    worker: impl Fn(u64) -> Worker + Sync,
) -> anyhow::Result<()> {
    let worker = &worker;
    thread::scope(|scope| {
        let contenders: Vec<_> = (0..CONTENDERS)
            .map(|contender| scope.spawn(move || contend(context, worker, contender)))
            .collect();
        contenders.into_iter().try_for_each(|contender| {
            contender.join().map_err(|_| anyhow::anyhow!("a contender panicked"))?
        })
    })
}

fn contend(
    context: &RunContext<'_>,
    worker: &(impl Fn(u64) -> Worker + Sync),
    contender: u64,
) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(context.seed ^ (contender << 48));
    while !context.is_over() {
        // Skip the delay half of the time, so that attaches race.
        if random.random() {
            wait(context, Duration::from_millis(random.random_range(0..RETAKE_DELAY_MAX_MS)));
        }
        let Some((volume, session)) = attach(context) else { continue };
        work(context, &volume, session, worker)?;
    }
    Ok(())
}

/// Works through an attachment until it is fenced or the run is over.
pub(super) fn work(
    context: &RunContext<'_>,
    volume: &Volume,
    session: u64,
    worker: &(impl Fn(u64) -> Worker + Sync),
) -> anyhow::Result<()> {
    thread::scope(|scope| {
        for number in 0..THREADS {
            // Give each attachment a different random sequence.
            let worker = worker(session * THREADS + number);
            let disk = Disk::new(volume.clone())?;
            let mut device = Device::new(disk, worker.layout).of_session(session);
            scope.spawn(move || worker.run(context, &mut device));
        }
        Ok(())
    })
}

/// Records that an attach begins, by a process whose number is the session's.
pub(crate) fn announce_attach(recorder: &Recorder) -> (ProcessLog<'_>, Call) {
    let mut log = ProcessLog::new(recorder, None);
    log.session = Some(log.process());
    let call = Call { op: Op::Attach, block: None, span: 1, value: Value::None };
    log.invoke(&call);
    (log, call)
}

/// Takes the volume over and records the attach. The session id is the attaching process's number.
pub(crate) fn attach(context: &RunContext<'_>) -> Option<(Volume, u64)> {
    let (mut log, call) = announce_attach(context.recorder);
    let session = log.process();
    // The checker takes the return of an attach for the moment at which all segments are fenced.
    let options = Open::exclusive().take_over().needing_all_segments();
    let options = options.program("jepsen", session.to_string());
    match open(context.endpoints, options) {
        Ok(volume) => {
            log.ok(&call, None);
            Some((volume, session))
        }
        Err(error) => {
            log.info(&call, format!("{error:#}"));
            None
        }
    }
}

fn wait(context: &RunContext<'_>, time: Duration) {
    let until = Instant::now() + time;
    while !context.is_over() && Instant::now() < until {
        thread::sleep(POLL_INTERVAL);
    }
}
