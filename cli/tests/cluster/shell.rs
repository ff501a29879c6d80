//! Runs commands from the manual in bash.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use tidewater_cli::harness::{PARENT_VARIABLE, Ports, binary, wait_until};

use crate::{
    on_tls::tls_directory,
    tool::{command, finish},
};

pub(crate) const LIMIT: Duration = Duration::from_mins(2);

/// The working directory, environment and reserved ports shared by a series of commands.
pub(crate) struct Shell {
    directory: PathBuf,
    variables: Vec<(&'static str, String)>,
    ports: Ports,
}

/// A child process that is killed on drop.
pub(crate) struct Background(Child);

impl Background {
    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Returns `None` while the process runs.
    pub(crate) fn status(&mut self) -> Option<std::process::ExitStatus> {
        self.0.try_wait().expect("a child")
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        let ended = self.0.kill().and_then(|()| self.0.wait());
        eprintln!("ended: {ended:?}");
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn stop(mut self) -> std::process::ExitStatus {
        let pid = rustix::process::Pid::from_child(&self.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("running");
        finish(&mut self.0, "the process to stop", LIMIT)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Shell {
    pub(crate) fn new(directory: &Path) -> Self {
        let ports = Ports::claim().expect("a block of ports");
        Self { directory: directory.to_path_buf(), variables: Vec::new(), ports }
    }

    /// Reserves a port that other tests will not use, even while its server restarts.
    pub(crate) fn port(&mut self) -> u16 {
        self.ports.take().expect("a port")
    }

    pub(crate) fn set(&mut self, variable: &'static str, value: impl Into<String>) {
        self.variables.push((variable, value.into()));
    }

    /// Builds a bash command that has `tidewater` on its `PATH` and appends its output to the log.
    fn command(&self, text: &str) -> Command {
        let own = binary().expect("built");
        let own = own.parent().expect("in a directory").to_str().expect("UTF-8").to_owned();
        let path = std::env::var("PATH").unwrap_or_default();
        let log =
            File::options().create(true).append(true).open(self.log()).expect("log file opens");
        let mut shell = command("bash", &["-euo", "pipefail", "-c", text]);
        shell.env("PATH", format!("{own}:{path}:/usr/sbin:/sbin")).current_dir(&self.directory);
        shell.env("STATE_DIRECTORY", self.directory.join("state"));
        shell.envs(self.variables.iter().map(|(name, value)| (name, value)));
        shell.stdout(log.try_clone().expect("copied")).stderr(log);
        shell
    }

    fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Combined output of all commands so far.
    pub(crate) fn printed(&self) -> String {
        fs::read_to_string(self.log()).unwrap_or_default()
    }

    /// Runs a command and returns its exit code.
    pub(crate) fn code_of(&self, text: &str) -> Option<i32> {
        finish(&mut self.command(text).spawn().expect("starts"), text, LIMIT).code()
    }

    /// Runs a command and asserts that it succeeds.
    pub(crate) fn run(&self, text: &str) {
        self.run_within(text, LIMIT);
    }

    /// Like [`Self::run`], for a command that may take longer than [`LIMIT`].
    pub(crate) fn run_within(&self, text: &str, limit: Duration) {
        let code = finish(&mut self.command(text).spawn().expect("starts"), text, limit).code();
        assert_eq!(code, Some(0), "{text}\n{}", self.printed());
    }

    /// Repeats a command until it exits with the `wanted` code.
    pub(crate) fn await_code(&self, text: &str, wanted: i32) {
        wait_until(text, LIMIT, || match self.code_of(text) {
            Some(code) if code == wanted => Ok(()),
            other => Err(format!("exit code {other:?}")),
        })
        .unwrap_or_else(|error| panic!("{error}\n{}", self.printed()));
    }

    /// Starts a server in the background.
    pub(crate) fn start(&self, text: &str) -> Background {
        let mut command = self.command(&format!("exec {text}"));
        command.env(PARENT_VARIABLE, std::process::id().to_string());
        Background(command.spawn().expect("starts"))
    }

    /// Runs a streaming command until it prints its first line.
    pub(crate) fn watch(&self, text: &str) {
        let mut command = self.command(&format!("exec {text}"));
        let mut child = Background(command.stdout(Stdio::piped()).spawn().expect("starts"));
        let mut first = String::new();
        let out = child.0.stdout.take().expect("piped");
        BufReader::new(out).read_line(&mut first).expect("a line");
        assert!(!first.is_empty(), "{text} printed nothing");
    }

    /// Starts a gateway on a reserved port and writes one block over TLS, which places the first segment.
    pub(crate) fn serve(&mut self, text: &str, volume: &str) -> Background {
        let port = self.port();
        let child = self.start(&format!("{text} --listen 127.0.0.1:{port}"));
        let uri =
            format!("nbds://127.0.0.1:{port}/{volume}?tls-certificates={}", tls_directory("alice"));
        self.await_code(&format!("head -c 4096 /dev/urandom | nbdcopy --flush - '{uri}'"), 0);
        child
    }
}
