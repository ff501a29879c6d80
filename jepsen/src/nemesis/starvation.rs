//! Starves a process of CPU time by stopping and continuing it in turn. Unlike a cgroup, signals need no privileges.

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// The starvation of one process. It ends on drop, or when the process exits.
#[derive(Debug)]
pub struct Starvation {
    stop: mpsc::Sender<()>,
    /// Returns how often it has stopped the process.
    thread: Option<JoinHandle<u64>>,
}

impl Starvation {
    /// Stops the process `pid` for `stopped`, lets it run for `running`, and repeats that.
    ///
    /// # Errors
    ///
    /// The process does not exist, or no thread can be started.
    pub fn begin(pid: u32, stopped: Duration, running: Duration) -> io::Result<Self> {
        let pid = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
        // A descriptor never refers to a later process with the same id.
        let process = pidfd_open(pid, PidfdFlags::empty())?;
        let (stop, stopping) = mpsc::channel();
        let cycle = move || {
            let continues = |time| stopping.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            let mut stops = 0;
            while pidfd_send_signal(&process, Signal::STOP).is_ok() {
                stops += 1;
                let is_wanted = continues(stopped);
                let is_alive = pidfd_send_signal(&process, Signal::CONT).is_ok();
                if !is_wanted || !is_alive || !continues(running) {
                    break;
                }
            }
            stops
        };
        let thread = thread::Builder::new().name("starvation".to_owned()).spawn(cycle)?;
        Ok(Self { stop, thread: Some(thread) })
    }

    /// Lets the process run again, and returns how often it was stopped.
    pub fn end(&mut self) -> u64 {
        // The thread has already ended if the process has exited.
        let _sent = self.stop.send(());
        self.thread.take().map_or(0, |thread| thread.join().expect("no panic"))
    }
}

impl Drop for Starvation {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tidewater_launcher::wait_until;

    use super::*;
    use crate::nemesis::processes::is_suspended;

    #[test]
    fn a_starved_process_is_stopped_and_runs_again_afterwards() {
        let limit = Duration::from_mins(2);
        let mut child = Command::new("sleep").arg("600").spawn().expect("sleep runs");
        let pid = child.id();
        let is = |wanted| (is_suspended(pid) == wanted).then_some(()).ok_or_else(String::new);
        let mut starvation = Starvation::begin(pid, limit * 2, limit).expect("a process");
        wait_until("a stopped process", limit, || is(true)).expect("stopped");
        assert_eq!(starvation.end(), 1);
        wait_until("a running process", limit, || is(false)).expect("continued");
        child.kill().and_then(|()| child.wait()).expect("killed");
    }
}
