//! The helper processes. A server leaves to them everything that opens its devices or file systems. If the server were killed
//! while it held the last reference to one, it would deadlock on I/O that only it can serve.

use std::{
    io::{self, Read as _},
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::{Deserialize, Serialize};

use crate::{
    bind, control,
    error::{Context as _, Error, Result},
    freeze, grow, handover, idle, keeper, nbd, offline_growth, partition,
    registry::{Entry, Role},
    server, shared,
    supervisor::init,
    sys::{blocking, outlive_caller},
    target::{Source, Target},
    trim,
};

const TASK: &str = "__mount";

/// Builds the command of a process that passes its first two arguments to [`run_helper`].
pub(crate) type Helper = fn() -> Command;

/// Starts this binary again, even if its file has been replaced.
pub(crate) fn own_binary() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("tidewater");
    command
}

/// The work of one helper. It runs in the same binary as its caller, so this format can change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    Mount(Target),
    Remount(Target),
    Replay(Target),
    /// Makes the file system or the raw device appear at another path.
    Bind {
        target: Target,
        path: PathBuf,
        read_only: bool,
    },
    Unbind(PathBuf),
    /// Removes the mounts that other namespaces have at a directory.
    RemoveCopies(PathBuf),
    /// Discards the free space in the first `bytes` of the file system at a path.
    Trim {
        target: Target,
        path: PathBuf,
        bytes: u64,
    },
    /// Prints the capacity of the file system at a path, as JSON.
    Measure {
        target: Target,
        path: PathBuf,
    },
    /// Prints whether the file system at a path fails with an I/O error, as JSON.
    Probe {
        target: Target,
        path: PathBuf,
    },
    /// Unmounts the file system, or detaches the raw device.
    Release(Target),
    /// Detaches the raw device, unless its idle time has been renewed since `renewal`.
    ReleaseIdle {
        entry: Entry,
        target: Target,
        renewal: Option<String>,
    },
    /// Removes the devices of the raw device's partitions.
    RemovePartitions(Source),
    /// Drops the page cache of the raw device.
    DropCache(Target),
    /// Grows the device and its file system, which may be in the namespaces of another process.
    Grow {
        target: Target,
        namespaces_of: Option<u32>,
    },
    /// Checks and grows an ext4 that is not mounted.
    GrowOffline(Target),
    Freeze(Entry),
    Thaw(Entry),
    /// Disconnects an NBD device at the end of the standard input.
    Guard {
        index: u32,
        name: String,
    },
    /// The first process of a supervised program's namespaces.
    Init(init::InitPlan),
}

impl Task {
    pub(crate) fn command(&self, helper: Helper) -> Command {
        let mut command = helper();
        // Serialization fails only for non-UTF-8 paths, which are refused earlier. The helper would refuse an empty argument.
        command.arg(TASK).arg(serde_json::to_string(self).unwrap_or_default());
        command
    }

    /// Runs the task in a helper, and waits for it.
    pub(crate) async fn run(&self, helper: Helper, input: Stdio) -> Result<()> {
        let mut command = self.command(helper);
        command.stdin(input);
        let output = blocking(move || command.output()).await.context("start the mount helper")?;
        check(&output)
    }

    /// Like [`run`](Self::run), for a task that SIGTERM has requested. systemd signals a unit's processes until it
    /// finds no new one, and so may also kill the helper, which is then started again.
    pub(crate) async fn run_while_stopping(&self, helper: Helper) -> Result<()> {
        loop {
            let mut command = self.command(helper);
            command.stdin(Stdio::null());
            let output =
                blocking(move || command.output()).await.context("start the mount helper")?;
            if output.status.signal() != Some(libc::SIGTERM) {
                return check(&output);
            }
        }
    }

    /// Runs the task in a helper of this binary, blocks until it exits, and returns its output.
    pub(crate) fn output(&self) -> Result<Vec<u8>> {
        let output = self.command(own_binary).output().context("start the mount helper")?;
        check(&output).map(|()| output.stdout)
    }

    fn perform(&self) -> Result<()> {
        match self {
            Self::Mount(target) => target.mount(false),
            Self::Remount(target) => target.remount(),
            Self::Bind { target, path, read_only } => bind::create(target, path, *read_only),
            Self::Unbind(path) => bind::remove(path),
            Self::Measure { target, path } => bind::measure(target, path),
            Self::Probe { target, path } => bind::probe(target, path),
            Self::RemoveCopies(directory) => bind::remove_copies(directory),
            Self::Trim { target, path, bytes } => trim::run(target, path, *bytes),
            Self::Replay(target) => target.replay(),
            Self::Release(target) => control::release(target),
            Self::ReleaseIdle { entry, target, renewal } => {
                idle::release(entry, target, renewal.as_deref())
            }
            Self::RemovePartitions(source) => partition::devices::remove(source),
            Self::DropCache(target) => handover::drop_cache(target),
            Self::Grow { target, namespaces_of } => grow::run(target, *namespaces_of),
            Self::GrowOffline(target) => offline_growth::run(target),
            Self::Freeze(entry) => freeze::hold(entry),
            Self::Thaw(entry) => freeze::thaw_abandoned(entry),
            Self::Guard { index, name } => {
                outlive_caller();
                drop(io::stdin().read_to_end(&mut Vec::new()));
                Ok(nbd::disconnect(*index, name)?)
            }
            Self::Init(plan) => init::run(plan),
        }
    }
}

/// Turns a helper's failure into its message.
pub(crate) fn check(output: &std::process::Output) -> Result<()> {
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        "" => Err(Error::Helper(format!("the mount helper ended with {}", output.status))),
        message => Err(Error::Helper(message.to_owned())),
    }
}

/// Runs this process as a helper, given its first two arguments. Returns `None` if `role` names no helper.
///
/// After an error, the caller must print it to standard error and exit with a failure.
pub fn run_helper(role: &str, plan: &str) -> Option<Result<()>> {
    let entry = || Entry::at(Path::new(plan));
    match role {
        TASK => {
            let task = serde_json::from_str::<Task>(plan).context("parse the helper's task");
            let done = task.and_then(|task| task.perform());
            Some(done.map_err(|error| error.for_caller()))
        }
        shared::STAND_IN => Some(shared::stand_in(&entry())),
        _ if role == Role::Server.argument() => Some(server::resume(&entry())),
        _ if role == Role::Keeper.argument() => Some(keeper::run(&entry())),
        _ => None,
    }
}
