//! `tidewater volume mount` and `unmount`.
#![allow(unsafe_code, reason = "redirects the standard streams with dup2")]

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context as _;
use serde::Serialize;
use tidewater_client::{Open, Volume, gateway::GatewayError};
use tidewater_mount::{
    ConfigError, Driver, Error, MountPoint, Options, Waiters, set_io_flusher, unmount_directory,
};

use crate::{
    commands::Context,
    failure::{Code, Failure},
    helper,
    launcher::PARENT_VARIABLE,
    output::{Item, Sizes},
    server,
};

/// Marks the background server, which reports success on the socket that is its standard input.
const SERVER_VARIABLE: &str = "TIDEWATER_MOUNT_SERVER";

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum DriverName {
    /// The kernel's NBD driver
    Nbd,
    /// A loop device on a FUSE file
    Fuse,
}

/// Flags shared by `volume mount` and `agent run`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct MountFlags {
    /// Create an ext4 file system on a volume that holds no data at all
    #[arg(long)]
    format: bool,
    /// Comma-separated options for mount(8)
    #[arg(long, value_name = "OPTIONS")]
    mount_options: Option<String>,
    /// Block device driver [default: nbd if its module is loaded, otherwise fuse]
    #[arg(long, value_enum)]
    driver: Option<DriverName>,
}

impl MountFlags {
    /// Selects the driver, and checks that this process can use it.
    pub(super) fn driver(&self) -> Result<Driver, Error> {
        Driver::select(self.driver.map(|name| match name {
            DriverName::Nbd => Driver::Nbd,
            DriverName::Fuse => Driver::Fuse,
        }))
    }

    pub(super) fn options(&self, driver: Driver) -> Options {
        let mut options = Options::new(driver, helper::command);
        (options.format, options.mount_options) = (self.format, self.mount_options.clone());
        options
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct MountArgs {
    /// Volume name
    name: String,
    /// Mount point; created if missing
    directory: PathBuf,
    #[command(flatten)]
    flags: MountFlags,
    /// Attach and mount read-only
    #[arg(long, conflicts_with = "format")]
    read_only: bool,
    /// Serve in the foreground until the file system is unmounted; SIGTERM unmounts it
    #[arg(long)]
    foreground: bool,
}

#[derive(Serialize)]
struct MountView {
    volume: String,
    directory: String,
    driver: Driver,
    formatted: bool,
    /// Process id of the server.
    pid: u32,
}

impl Item for MountView {
    const KIND: &'static str = "Mount";
    const COLUMNS: &'static [&'static str] = &["VOLUME", "DIRECTORY", "DRIVER", "FORMATTED", "PID"];

    fn name(&self) -> String {
        self.directory.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let driver = format!("{:?}", self.driver).to_lowercase();
        let formatted = if self.formatted { "yes" } else { "no" }.to_owned();
        vec![self.volume.clone(), self.directory.clone(), driver, formatted, self.pid.to_string()]
    }
}

pub(crate) async fn mount(context: &Context, args: MountArgs) -> Result<(), Failure> {
    let driver = args.flags.driver()?;
    let is_server = std::env::var_os(SERVER_VARIABLE).is_some();
    if !args.foreground && !is_server {
        return Ok(start_server()?);
    }
    set_io_flusher(true);
    let point = MountPoint::claim(&args.name, &args.directory, args.read_only).await?;
    let options = if args.read_only { Open::read_only() } else { Open::exclusive() };
    // An outage must stall I/O instead of failing it, or the file system would shut down.
    let options = options
        .tool("mount", point.directory().to_string_lossy())
        .take_over_own()
        .io_timeout(Duration::MAX);
    let volume =
        context.cluster.volume(&args.name).open(options).await.map_err(GatewayError::from)?;
    let served = serve(context, &args, (&volume, &point), driver, is_server).await;
    let closed = volume.close().await.context("close the volume");
    drop(point);
    served?.report(closed.as_ref().err().map(|error| format!("{error:#}")).as_deref());
    Ok(closed?)
}

/// Runs this command again in the background, and waits until it has mounted or failed. The server prints the
/// result itself.
fn start_server() -> anyhow::Result<()> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut server = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(SERVER_VARIABLE, "1")
        .env_remove(PARENT_VARIABLE)
        .stdin(OwnedFd::from(theirs))
        .spawn()?;
    if ours.read(&mut [0])? == 0 {
        std::process::exit(server.wait()?.code().unwrap_or(1));
    }
    Ok(())
}

/// Leaves the caller's session, directory and outputs, and lets the caller exit.
fn daemonize() -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    for output in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both descriptors are open, and the standard outputs stay valid.
        unsafe { libc::dup2(null.as_raw_fd(), output) };
    }
    UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?).write_all(&[1])
}

/// Mounts, and serves until the file system is unmounted.
async fn serve(
    context: &Context,
    args: &MountArgs,
    (volume, point): (&Volume, &MountPoint),
    driver: Driver,
    is_server: bool,
) -> Result<Waiters, Failure> {
    let mut stop = Box::pin(server::stop_signal()?);
    let mut mount = point.mount(volume, &args.flags.options(driver)).await?;
    let view = MountView {
        volume: args.name.clone(),
        directory: point.directory().display().to_string(),
        driver,
        formatted: mount.is_formatted(),
        pid: std::process::id(),
    };
    // The file system is mounted now, so no failure may stop the server.
    drop(context.output.one(&view));
    if is_server {
        drop(daemonize());
    }
    let mut unused = Box::pin(mount.unused());
    loop {
        tokio::select! {
            () = &mut unused => break,
            () = &mut stop => {
                stop = Box::pin(server::stop_signal()?);
                let directory = point.directory().to_path_buf();
                let unmounted = tokio::task::spawn_blocking(move || unmount_directory(&directory));
                if let Ok(Err(error)) = unmounted.await {
                    eprintln!("{error}");
                }
            }
        }
    }
    drop(unused);
    Ok(mount.finish()?)
}

pub(crate) fn unmount(context: &Context, directory: &Path) -> Result<(), Failure> {
    tidewater_mount::unmount(directory, context.timeout)?;
    context.output.done()
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (code, hint) = match &error {
            Error::NotRoot => (Code::Usage, None),
            Error::NoDriver => {
                (Code::Usage, Some("load the nbd module, or the fuse and loop modules"))
            }
            Error::AlreadyMounted(_) => (Code::Conflict, None),
            Error::StillInUse { .. } => (
                Code::Conflict,
                Some("close its open files, and unmount its bind mounts in every mount namespace"),
            ),
            Error::NotMounted(_) => (Code::NotFound, None),
            Error::Unmount { error, .. } if error.kind() == io::ErrorKind::ResourceBusy => {
                (Code::Conflict, Some("stop the processes that use the file system"))
            }
            Error::ServerDied => (
                Code::Other,
                Some(
                    "mount the volume at the same directory again, or run `tidewater attach detach`",
                ),
            ),
            Error::StillAttached => (
                Code::TimedOut,
                Some(
                    "it is detached once no bind mount or other mount namespace uses the file system",
                ),
            ),
            Error::Unkillable => (
                Code::Other,
                Some("find the blocked process on this host before restarting the agent"),
            ),
            Error::Config(ConfigError::ZeroTime) => (Code::Usage, None),
            // These messages start with a setting, which is named like its flag.
            Error::Config(error) => return Self::new(Code::Usage, format!("--{error}")),
            _ => (Code::Other, None),
        };
        let message = format!("{:#}", anyhow::Error::from(error));
        Self { code, message, hint: hint.map(str::to_owned) }
    }
}
