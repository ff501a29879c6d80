//! Releases a command's expiring attachments when it ends, or receives SIGINT, SIGTERM or SIGHUP.
//!
//! A thread of its own receives the signals, because a command may be blocked on a prompt. After the release, the
//! signal takes its default action, unless the command has asked to [clean up](defer) first.
#![allow(unsafe_code, reason = "signal handling has no safe wrapper")]

use std::{
    future::pending,
    io::Write as _,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use libc::{SIGHUP, SIGINT, SIGTERM, c_int};
use tidewater_client::Cluster;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use crate::failure::{Code, Failure};

/// How long an exit waits for the release. An attachment that is not released by then expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static DEFERRED: AtomicBool = AtomicBool::new(false);
static RECEIVED: AtomicBool = AtomicBool::new(false);
static NOTICE: OnceLock<&'static str> = OnceLock::new();

/// Sets a line for standard error in case a signal ends the command.
pub(crate) fn set_notice(text: &'static str) {
    NOTICE.get_or_init(|| text);
}

/// Lets the command continue after a first signal, so that it can clean up and exit with code 130. Its I/O then fails,
/// and other work must check [`is_requested`]. A second signal ends the process.
pub(crate) fn defer() {
    DEFERRED.store(true, Ordering::SeqCst);
}

/// Whether a signal has asked the command to stop.
pub(crate) fn is_requested() -> bool {
    RECEIVED.load(Ordering::SeqCst)
}

/// Abandons `work` after a [deferred](defer) signal.
pub(crate) async fn or_interrupted<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let requested = async {
        while !is_requested() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        result = work => Some(result),
        () = requested => None,
    };
    // The same signal may have ended the writer of a pipe, which looks like the end of the input.
    result
        .filter(|_| !is_requested())
        .ok_or_else(|| Failure::new(Code::Interrupted, "interrupted"))?
}

/// Runs the only command of this process.
pub(crate) async fn guard(
    cluster: &Cluster,
    command: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    listen(cluster.clone())
        .map_err(|error| Failure::new(Code::Other, format!("cannot handle signals: {error}")))?;
    let result = command.await;
    release(cluster).await;
    match result {
        // The release caused the error, and the signal's thread is about to end the process.
        Err(_) if is_requested() && !DEFERRED.load(Ordering::SeqCst) => pending().await,
        Err(failure) if is_requested() && failure.code != Code::Interrupted => {
            Err(Failure::new(Code::Interrupted, "interrupted"))
        }
        result => result,
    }
}

async fn release(cluster: &Cluster) {
    timeout(RELEASE_TIMEOUT, cluster.release_expiring()).await.ok();
}

fn listen(cluster: Cluster) -> std::io::Result<()> {
    let ignored = [SIGINT, SIGTERM, SIGHUP].map(|number| is_ignored(number).then_some(number));
    let (started, result) = std::sync::mpsc::sync_channel(1);
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut terminate = signal(SignalKind::terminate())?;
            let mut hangup = signal(SignalKind::hangup())?;
            started.send(()).ok();
            loop {
                let number = tokio::select! {
                    _ = interrupt.recv() => SIGINT,
                    _ = terminate.recv() => SIGTERM,
                    _ = hangup.recv() => SIGHUP,
                };
                let is_deferred = DEFERRED.load(Ordering::SeqCst);
                // A command under `nohup` survives a hangup. One that cleans up obeys the other two regardless.
                if ignored.contains(&Some(number)) && (number == SIGHUP || !is_deferred) {
                    continue;
                }
                if RECEIVED.swap(true, Ordering::SeqCst) {
                    std::process::exit(Code::Interrupted.exit().into());
                }
                release(&cluster).await;
                if !is_deferred {
                    if let Some(notice) = NOTICE.get() {
                        writeln!(std::io::stderr(), "\n{notice}").ok();
                    }
                    die_of(number);
                }
            }
        })
    };
    let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(serve)?;
    match result.recv() {
        Ok(()) => Ok(()),
        Err(_) => thread.join().unwrap_or_else(|_| Err(std::io::ErrorKind::Other.into())),
    }
}

/// Whether the process inherited the signal as ignored. Valid only before a handler is installed.
fn is_ignored(number: c_int) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (number - 1)) != 0)
}

/// Ends the process by the signal itself, which makes a shell stop the script that ran the command.
fn die_of(number: c_int) -> ! {
    // SAFETY: restoring the default action and raising a signal involve no memory of this process.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    // The first process of a container is immune to default actions.
    std::process::exit(128 + number)
}
