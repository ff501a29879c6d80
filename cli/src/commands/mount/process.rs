//! Runs a command a second time, as the server of its mount.
#![allow(unsafe_code, reason = "redirects the standard streams with dup2")]

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    path::Path,
    process::{Child, Command},
};

use tidewater_launcher::PARENT_VARIABLE;
use tidewater_mount::{Error, Mount};
use tokio::signal::unix::{SignalKind, signal};

use super::scope::{self, ScopeFlags};

/// Marks the server, which receives its keys and reports success on the socket that is its standard input.
pub(crate) const SERVER_VARIABLE: &str = "TIDEWATER_MOUNT_SERVER";

/// Starts the server and sends it `secret`. Returns once it has mounted or, in the foreground, once the mount has ended.
pub(crate) async fn launch(
    foreground: bool,
    directory: Option<&Path>,
    scope: &ScopeFlags,
    secret: Option<&[u8]>,
) -> Result<(), Error> {
    let program = std::env::current_exe()?;
    if foreground {
        supervise(Command::new(program), secret).await
    } else {
        start_server(scope::command(&program, directory, scope), secret).map(drop)
    }
}

/// Reports the server's success to the command that has launched it.
pub(crate) fn release_caller(foreground: bool) {
    if daemonize(foreground).is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        // The command was interrupted, so its caller assumes that nothing is mounted.
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)
            .ok();
    }
}

/// Starts the server, and waits until its mount has ended. SIGTERM and SIGINT are passed on.
async fn supervise(command: Command, secret: Option<&[u8]>) -> Result<(), Error> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut server = start_server(command, secret)?;
    let is_own = |mount: &Mount| mount.server_pid == Some(server.id());
    let mount = tidewater_mount::list()?.into_iter().find(is_own).ok_or(Error::ServerDied)?;
    std::thread::spawn(move || server.wait());
    let (asked, requests) = std::sync::mpsc::channel();
    let mut ended = tokio::task::spawn_blocking(move || mount.wait(|| requests.try_recv().is_ok()));
    loop {
        tokio::select! {
            result = &mut ended => return result.map_err(io::Error::from)?,
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        asked.send(()).unwrap_or_default();
    }
}

/// Runs this command again in the background, and waits until it has mounted or failed. The server prints the
/// result itself.
fn start_server(mut command: Command, secret: Option<&[u8]>) -> Result<Child, Error> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut server = command
        .args(std::env::args_os().skip(1))
        .env(SERVER_VARIABLE, "1")
        .env_remove(PARENT_VARIABLE)
        .stdin(OwnedFd::from(theirs))
        .spawn()
        .map_err(|source| Error::Step { step: "start its server".to_owned(), source })?;
    // Close our copy of the server's end of the socket, so that the read below sees EOF if the server exits.
    drop(command);
    // The server cannot read the file itself if that is a terminal or this process's standard input.
    if let Some(secret) = secret {
        ours.write_all(secret)?;
        ours.shutdown(Shutdown::Write)?;
    }
    if ours.read(&mut [0])? == 0 {
        let status = server.wait()?;
        let killed = || Error::Helper(format!("its server ended with {status}"));
        std::process::exit(status.code().ok_or_else(killed)?);
    }
    Ok(server)
}

/// Leaves the caller's session, directory and outputs, and lets the caller exit.
fn daemonize(keeps_log: bool) -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    for output in
        [libc::STDOUT_FILENO].into_iter().chain((!keeps_log).then_some(libc::STDERR_FILENO))
    {
        // SAFETY: both descriptors are open, and the standard outputs stay valid.
        unsafe { libc::dup2(null.as_raw_fd(), output) };
    }
    UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?).write_all(&[1])
}
