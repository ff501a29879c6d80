//! The server and the keeper of a mount restart each other.
//!
//! Each waits for the other's lock, which the kernel releases when its holder is completely gone. The new process gets
//! that lock as its standard input, and the FUSE connection as its standard output. The connection stays open, and its
//! requests wait, for as long as either process lives.

use std::{
    fs::{self, File},
    io,
    os::{fd::AsFd as _, unix::process::CommandExt as _},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{
    error::Result,
    helper::{Helper, own_binary},
    registry::{Entry, Role, file},
    sys::{hold_mount_namespace, outlive_caller, set_io_flusher},
};

/// A process that exits by itself within this time has failed to start.
const START_TIME: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Runs this process as the keeper.
pub(crate) fn run(entry: &Entry) -> Result<()> {
    let connection = begin(entry, Role::Keeper)?;
    // Killing the keeper would free almost no memory.
    drop(fs::write("/proc/self/oom_score_adj", "-1000"));
    entry.announce(Role::Keeper, true)?;
    if entry.record()?.can_hand_over {
        keep_running(entry, Role::Server, Some(&connection), own_binary);
    }
    Ok(())
}

/// Detaches a restarted process from its parent, and returns the FUSE connection, which is `/dev/null` for NBD.
pub(crate) fn begin(entry: &Entry, role: Role) -> io::Result<File> {
    hold_mount_namespace();
    outlive_caller();
    set_io_flusher(true);
    entry.announce(role, false)?;
    let connection = io::stdout().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?;
    Ok(connection.into())
}

/// Starts a process in `role` whenever there is none, until the mount ends.
pub(crate) fn keep_running(entry: &Entry, role: Role, connection: Option<&File>, helper: Helper) {
    let mut has_failed = false;
    while !entry.is_stopped() {
        let ran = start(entry, role, connection, helper, has_failed).and_then(|mut child| {
            let began = Instant::now();
            Ok(child.wait()?.code().is_none() || began.elapsed() >= START_TIME)
        });
        let is_failure = !ran.unwrap_or(false);
        if is_failure && !entry.is_stopped() {
            thread::sleep(RETRY_PAUSE);
        }
        // If the installed binary is missing or broken, this process's own must do. The two take turns.
        has_failed = is_failure && !has_failed;
    }
}

/// Waits until `role` is free, and starts the installed binary in it, or the helper's if `use_own` is set.
pub(crate) fn start(
    entry: &Entry,
    role: Role,
    connection: Option<&File>,
    helper: Helper,
    use_own: bool,
) -> io::Result<Child> {
    let lock = entry.open(role.name())?;
    lock.lock()?;
    if entry.is_stopped() {
        return Err(io::ErrorKind::NotFound.into());
    }
    entry.overwrite(role.name(), "")?;
    let mut command = helper();
    if let Some(installed) = entry.read(file::BINARY).filter(|_| !use_own) {
        let own = std::mem::replace(&mut command, Command::new(installed));
        for (name, value) in own.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
    }
    let connection = connection.map(File::try_clone).transpose()?;
    command.arg0("tidewater").arg(role.argument()).arg(entry.directory()).current_dir("/");
    command.stdin(lock).stdout(connection.map_or_else(Stdio::null, Stdio::from));
    command.stderr(Stdio::null()).spawn()
}
