//! Runs external commands and captures their output.

use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::PathBuf,
    process::{Command, ExitStatus, Stdio},
};

use tidewater_launcher::binary;

/// Name of this program.
const PROGRAM: &str = "tidewater-jepsen";

/// Failure of an external command.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// A program is missing or could not be started.
    #[error("{program}: {source}")]
    Start {
        /// Name of the program.
        program: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The command exited unsuccessfully.
    #[error("{command}: {status}: {output}")]
    Failed {
        /// The full command line.
        command: String,
        /// Exit status.
        status: ExitStatus,
        /// Captured standard error.
        output: String,
    },
}

/// Path of the `tidewater-jepsen` binary, also when called from a test.
pub(crate) fn own_program() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let is_own = own.file_name().is_some_and(|name| name == PROGRAM);
    Ok(if is_own { own } else { binary()?.with_file_name(PROGRAM) })
}

/// Runs a command and discards its output.
pub(crate) fn run(command: &[&str]) -> Result<(), CommandError> {
    run_with_input(command, "").map(drop)
}

/// Runs a command with `input` on standard input and returns its standard output.
pub(crate) fn run_with_input(command: &[&str], input: &str) -> Result<String, CommandError> {
    let start = |source| CommandError::Start { program: command[0].to_owned(), source };
    let mut child = program(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(start)?;
    // The input fits the pipe buffer. Dropping the pipe signals end of file.
    let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(start)?;
    if output.status.success() {
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        return written.map(|()| printed).map_err(start);
    }
    Err(CommandError::Failed {
        command: command.join(" "),
        status: output.status,
        output: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// Builds a command whose `PATH` includes the sbin directories.
pub(crate) fn program(command: &[&str]) -> Command {
    let mut program = Command::new(command[0]);
    program.args(&command[1..]).env("PATH", path());
    program
}

/// `PATH` plus the sbin directories, which ordinary users often lack.
fn path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}
