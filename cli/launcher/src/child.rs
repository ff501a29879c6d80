//! The one way in which the launcher runs `tidewater`: with its output in a log, and never outliving its parent.

use std::{
    fs::{self, File},
    io,
    os::unix::{
        fs::{OpenOptionsExt as _, PermissionsExt as _},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{self, Command, ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal};

use crate::PARENT_VARIABLE;

/// Builds a `tidewater` command that appends its output to `log`. `network` is the file of a network namespace.
pub(crate) fn command(binary: &Path, network: Option<&Path>, log: &Path) -> io::Result<Command> {
    let file = File::options().create(true).append(true).mode(0o600).open(log)?;
    // The log names volumes, and an earlier release may have created it. Some file systems have no permissions.
    drop(file.set_permissions(std::fs::Permissions::from_mode(0o600)));
    // `nsenter` execs the binary, which preserves the pid and parent.
    let mut command = Command::new(if network.is_some() { Path::new("nsenter") } else { binary });
    if let Some(network) = network {
        command.arg(format!("--net={}", network.display())).arg(binary);
    }
    command
        .env(PARENT_VARIABLE, process::id().to_string())
        // A launched cluster leaves nothing outside its own directory.
        .env(tidewater_proto::meta_client::store::DIR_VARIABLE, "")
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        // A Ctrl-C at the terminal is for the launcher; it stops the children in order.
        .process_group(0);
    Ok(command)
}

/// A process that was spawned from [`command`]. It is killed on drop.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) process: process::Child,
    pub(crate) log: PathBuf,
}

impl Child {
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(rustix::process::kill_process(Pid::from_child(&self.process), signal)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) -> io::Result<ExitStatus> {
        self.process.kill().and_then(|()| self.process.wait())
    }

    pub(crate) fn read_log(&self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(&self.log)?).into_owned())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("cannot kill a child process: {error}");
        }
    }
}
