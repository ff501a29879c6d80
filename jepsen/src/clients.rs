//! Clients that run as separate processes, so that the nemesis can kill and pause them.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use rustix::process::{Pid, Signal, kill_process};

use crate::nemesis::Variables;

/// The client processes of a run.
#[derive(Default)]
pub(crate) struct Clients {
    /// Path of the network namespace for clients that connect to the cluster directly.
    namespace: Option<PathBuf>,
    /// Environment variables for clients that connect to the cluster directly.
    variables: Variables,
    /// Answers of clients whose wall clock was wrong.
    wrong_times: AtomicU64,
    /// Running processes, shared between workload threads and the nemesis.
    running: Mutex<BTreeMap<u64, Child>>,
}

/// Handle to a client process. Dropping it kills the process.
pub(crate) struct Client<'a> {
    all: &'a Clients,
    number: u64,
}

impl Clients {
    pub(crate) fn new(namespace: Option<PathBuf>, variables: Variables) -> Self {
        Self { namespace, variables, ..Self::default() }
    }

    /// Builds the command for a direct client. With `away`, it runs in the clients' namespace, if there is
    /// one.
    pub(crate) fn command(&self, program: &Path, away: bool) -> Command {
        let mut command = match self.namespace.as_ref().filter(|_| away) {
            Some(namespace) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={}", namespace.display())).arg(program);
                command
            }
            None => Command::new(program),
        };
        command.envs(self.variables.iter().cloned());
        command
    }

    /// Number of replies so far that carried a wrong wall-clock time.
    pub(crate) fn wrong_times(&self) -> u64 {
        self.wrong_times.load(Ordering::Relaxed)
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<u64, Child>> {
        self.running.lock().expect("no panic while held")
    }

    /// Spawns a client. `take` can take the child's pipes before other threads see it.
    pub(crate) fn start<T>(
        &self,
        command: &mut Command,
        take: impl FnOnce(&mut Child) -> T,
    ) -> io::Result<(Client<'_>, T)> {
        let mut child = command.spawn()?;
        let taken = take(&mut child);
        let mut running = self.running();
        let number = running.last_key_value().map_or(0, |(last, _)| last + 1);
        running.insert(number, child);
        Ok((Client { all: self, number }, taken))
    }

    /// Applies `act` to the running client selected by `pick`, if any.
    pub(crate) fn one<T>(
        &self,
        pick: u64,
        act: impl FnOnce(&mut Child) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        let mut running = self.running();
        let alive = |child: &mut Child| matches!(child.try_wait(), Ok(None));
        let mut alive: Vec<_> =
            running.values_mut().filter_map(|child| alive(child).then_some(child)).collect();
        let at = (pick as usize).checked_rem(alive.len());
        at.map(|at| act(alive[at])).transpose()
    }

    /// Sends SIGKILL to one client. Returns the number killed, 0 or 1.
    pub(crate) fn kill(&self, pick: u64) -> io::Result<u64> {
        Ok(u64::from(self.one(pick, Child::kill)?.is_some()))
    }

    /// Sends SIGSTOP to one client and returns its process id.
    pub(crate) fn pause(&self, pick: u64) -> io::Result<Option<u32>> {
        self.one(pick, |child| {
            kill_process(Pid::from_child(child), Signal::STOP)?;
            Ok(child.id())
        })
    }

    /// SIGCONT to all.
    pub(crate) fn resume(&self) -> io::Result<()> {
        for child in self.running().values_mut() {
            if child.try_wait()?.is_none() {
                kill_process(Pid::from_child(child), Signal::CONT)?;
            }
        }
        Ok(())
    }
}

impl Client<'_> {
    /// Counts a reply that carried a wrong wall-clock time.
    pub(crate) fn note_wrong_time(&self) {
        self.all.wrong_times.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the process has exited or been killed.
    pub(crate) fn has_ended(&self) -> bool {
        let mut running = self.all.running();
        running.get_mut(&self.number).is_none_or(|child| !matches!(child.try_wait(), Ok(None)))
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        // Wait without holding the lock: the child may be unable to exit until the nemesis acts.
        let child = self.all.running().remove(&self.number);
        let ended =
            child.map_or(Ok(()), |mut child| child.kill().and_then(|()| child.wait()).map(drop));
        if let Err(error) = ended {
            eprintln!("cannot kill a client: {error}");
        }
    }
}
