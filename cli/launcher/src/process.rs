//! A server or gateway process of a temporary or persistent cluster.

use std::{
    env, io,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::{OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    ClusterError, Daemon,
    child::{Child, command},
    wait_until,
};

/// Environment variable that overrides the path of the `tidewater` binary.
const BINARY_VARIABLE: &str = "TIDEWATER_BIN";
/// Number of log lines included in an error.
const LOG_TAIL_LINES: usize = 30;

static OWN_BINARY: OnceLock<PathBuf> = OnceLock::new();

/// Declares that the running program is `tidewater`, whatever its file name, so that [`binary`] returns its path.
/// Call it at start-up: the kernel reports a different path once an upgrade has replaced the file.
pub fn use_own_binary() {
    if let Ok(path) = env::current_exe() {
        OWN_BINARY.get_or_init(|| path);
    }
}

/// The `tidewater` binary that belongs to the running program.
///
/// # Errors
///
/// [`ClusterError::NoBinary`].
pub fn binary() -> Result<PathBuf, ClusterError> {
    if let Some(path) = env::var_os(BINARY_VARIABLE) {
        return Ok(path.into());
    }
    if let Some(path) = OWN_BINARY.get() {
        return Ok(path.clone());
    }
    let own = env::current_exe().map_err(ClusterError::file("/proc/self/exe"))?;
    // Tests, benches and examples run from a directory below the one with the binaries.
    let mut looked = own.clone();
    for directory in own.ancestors().skip(1).take(2) {
        looked = directory.join("tidewater");
        if looked.is_file() {
            return Ok(looked);
        }
    }
    Err(ClusterError::NoBinary { looked })
}

type Started = io::Result<std::process::Child>;
type Job = (Command, mpsc::SyncSender<Started>);

/// Starts `command` from a thread that lives as long as this process: the kernel sends the
/// death signal when the *thread* that started a child ends.
fn spawn_from_lasting_thread(command: Command) -> Started {
    static SPAWNER: OnceLock<mpsc::SyncSender<Job>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (jobs, queue) = mpsc::sync_channel::<Job>(1);
        let work = move || {
            for (mut command, answer) in queue {
                if answer.send(command.spawn()).is_err() {
                    break;
                }
            }
        };
        thread::Builder::new().name("spawner".to_owned()).spawn(work).expect("a thread");
        jobs
    });
    let gone = |_| io::Error::other("the spawning thread is gone");
    let (answer, started) = mpsc::sync_channel(1);
    spawner.send((command, answer)).map_err(|_| io::Error::other("the spawning thread is gone"))?;
    started.recv().map_err(gone)?
}

/// A running child.
#[derive(Debug)]
pub(crate) struct Process {
    daemon: Daemon,
    child: Child,
}

impl Process {
    /// Starts `binary` with `args` and `variables`, in a network namespace where one is given; output is
    /// appended to `log`.
    pub(crate) fn start(
        binary: &Path,
        daemon: Daemon,
        args: &[&str],
        log: &Path,
        filter: &str,
        variables: &[(String, String)],
        namespace: Option<&Path>,
    ) -> Result<Self, ClusterError> {
        let mut command = command(binary, namespace, log).map_err(ClusterError::file(log))?;
        command
            .args(args)
            .env("RUST_LOG", filter)
            .env("NO_COLOR", "1")
            // A gateway's state belongs to the cluster, not to the user's home directory.
            .env("STATE_DIRECTORY", log.with_extension("state"))
            .env_remove(tidewater_proto::tls::DIR_VARIABLE)
            .envs(variables.iter().map(|(name, value)| (name, value)));
        if namespace.is_some() {
            command.env(tidewater_proto::users::PLAINTEXT_VARIABLE, "1");
        }
        let process = spawn_from_lasting_thread(command).map_err(ClusterError::process(daemon))?;
        Ok(Self { daemon, child: Child { process, log: log.to_path_buf() } })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.process.id()
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<(), ClusterError> {
        self.child.signal(signal).map_err(ClusterError::process(self.daemon))
    }

    /// Fails if the process has exited.
    pub(crate) fn check(&mut self) -> Result<(), ClusterError> {
        match self.child.process.try_wait().map_err(ClusterError::process(self.daemon))? {
            None => Ok(()),
            Some(status) => {
                Err(ClusterError::Ended { seat: self.daemon, status, log: self.tail() })
            }
        }
    }

    /// Sends SIGKILL without waiting. Does nothing if the process has exited.
    pub(crate) fn begin_kill(&mut self) -> Result<(), ClusterError> {
        self.child.process.kill().map_err(ClusterError::process(self.daemon))
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(mut self) -> Result<(), ClusterError> {
        self.child.kill().map(drop).map_err(ClusterError::process(self.daemon))
    }

    /// Waits up to `limit` for the process to exit, ignoring a signal that interrupts other waits.
    pub(crate) fn await_exit(mut self, limit: Duration) -> Result<(), ClusterError> {
        let start = Instant::now();
        while self.child.process.try_wait().map_err(ClusterError::process(self.daemon))?.is_none() {
            if start.elapsed() > limit {
                let what = format!("{} to stop", self.daemon);
                let last = "still running".to_owned();
                return Err(ClusterError::Timeout { what, waited: limit, last });
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Sends SIGTERM and waits up to `limit` for the process to exit.
    pub(crate) fn stop(mut self, limit: Duration) -> Result<ExitStatus, ClusterError> {
        self.signal(Signal::TERM)?;
        let what = format!("{} to stop", self.daemon);
        let status = wait_until(&what, limit, || match self.child.process.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("still running".to_owned()),
            Err(error) => Err(error.to_string()),
        })?;
        Ok(status)
    }

    /// The last lines of the log.
    pub(crate) fn tail(&self) -> String {
        let text = self.child.read_log().unwrap_or_else(|error| error.to_string());
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}
