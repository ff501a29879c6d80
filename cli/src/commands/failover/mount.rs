//! `tidewater volume mount` and `unmount`.
//!
//! A server process holds the volume for as long as the file system is mounted, however it is unmounted. It
//! then detaches the volume and reports the result on a socket that is named after the mount.
#![allow(unsafe_code, reason = "redirects the standard streams with dup2")]

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rustix::mount::UnmountFlags;
use serde::Serialize;
use tidewater_client::{Open, Volume, gateway::GatewayError};

use crate::{
    commands::Context,
    failure::{Code, Failure},
    helper,
    launcher::PARENT_VARIABLE,
    mount::{
        Driver, Exports, MountFlags,
        disk::Disk,
        set_io_flusher,
        target::{may_be_orphan, mounted_device},
    },
    output::{Item, Sizes},
    server,
};

/// Marks the background server, which reports success on the socket that is its standard input.
const SERVER_VARIABLE: &str = "TIDEWATER_MOUNT_SERVER";
const CLOSED: &str = "closed";
/// Time allowed for the previous server to detach the volume after a plain `umount`.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const CLAIM_POLL: Duration = Duration::from_millis(50);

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

fn socket_name(directory: &Path, device: &str) -> io::Result<SocketAddr> {
    let hash = blake3::hash(directory.as_os_str().as_encoded_bytes()).to_hex();
    SocketAddr::from_abstract_name(format!("tidewater-mount-{device}-{}", &hash[..32]))
}

/// Binds a name that the server holds until it has detached or died. A mount takes over the attachment of an
/// earlier mount at the same directory, which must not fence a file system that is still in use.
async fn claim(args: &MountArgs, directory: &Path) -> Result<UnixListener, Failure> {
    let key = blake3::hash(format!("{} {}", args.read_only, args.name).as_bytes()).to_hex();
    let began = Instant::now();
    loop {
        let bound =
            socket_name(directory, &key[..16]).and_then(|name| UnixListener::bind_addr(&name));
        if !bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            return Ok(bound.context("claim the mount")?);
        }
        if began.elapsed() >= CLAIM_TIMEOUT {
            let message = format!(
                "an earlier mount at {} still uses volume {:?}",
                directory.display(),
                args.name
            );
            return Err(Failure::new(Code::Conflict, message).hint(
                "close its open files, and unmount its bind mounts in every mount namespace",
            ));
        }
        tokio::time::sleep(CLAIM_POLL).await;
    }
}

pub(crate) async fn mount(context: &Context, args: MountArgs) -> Result<(), Failure> {
    let driver = args.flags.driver()?;
    let is_server = std::env::var_os(SERVER_VARIABLE).is_some();
    if !args.foreground && !is_server {
        return Ok(start_server()?);
    }
    set_io_flusher(true);
    let shown = args.directory.display();
    let directory =
        fs::create_dir_all(&args.directory).and_then(|()| args.directory.canonicalize());
    let directory = directory.with_context(|| format!("create {shown}"))?;
    if mounted_device(&directory).context("read the mount table")?.is_some() {
        return Err(Failure::new(Code::Conflict, format!("{shown} is already a mount point")));
    }
    let claimed = claim(&args, &directory).await?;
    let options = if args.read_only { Open::read_only() } else { Open::exclusive() };
    // An outage must stall I/O instead of failing it, or the file system would shut down.
    let options = options
        .program("mount", directory.to_string_lossy())
        .take_over_own()
        .io_timeout(Duration::MAX);
    let volume =
        context.cluster.volume(&args.name).open(options).await.map_err(GatewayError::from)?;
    let served = serve(context, &args, (&volume, &directory), driver, is_server).await;
    let closed = volume.close().await.context("close the volume");
    drop(claimed);
    let listener = served?;
    let result = closed.as_ref().map_or_else(|error| format!("{error:#}"), |()| CLOSED.to_owned());
    while let Ok((mut waiter, _)) = listener.accept() {
        drop(waiter.write_all(result.as_bytes()));
    }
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

/// Mounts, and serves until the file system is unmounted. Returns the socket on which `unmount` waits.
async fn serve(
    context: &Context,
    args: &MountArgs,
    (volume, directory): (&Volume, &Path),
    driver: Driver,
    is_server: bool,
) -> Result<UnixListener, Failure> {
    let mut stop = Box::pin(server::stop_signal()?);
    let disks = [(Disk::new(volume.clone()), directory.to_path_buf())];
    let mut exports = Exports::serve(&disks, driver, &args.flags).await?;
    let target = exports.targets[0].clone();
    let helper = exports.helper(helper::MOUNT, &target).map_err(anyhow::Error::from)?;
    let output = tokio::task::spawn_blocking(|| { helper }.output()).await;
    let output = output.map_err(anyhow::Error::from)?.context("start the mount helper")?;
    if !output.status.success() {
        return Err(Failure::new(Code::Other, String::from_utf8_lossy(&output.stderr).trim()));
    }
    let listen = || {
        let device = mounted_device(directory)?.unwrap_or_default();
        let listener = UnixListener::bind_addr(&socket_name(directory, &device)?)?;
        listener.set_nonblocking(true).map(|()| listener)
    };
    let listener = listen().context("listen for unmount requests");
    let view = MountView {
        volume: args.name.clone(),
        directory: directory.display().to_string(),
        driver,
        formatted: target.formatted,
        pid: std::process::id(),
    };
    // The file system is mounted now, so no failure may stop the server.
    drop(context.output.one(&view));
    if is_server {
        drop(daemonize());
    }
    let mut unused = std::pin::pin!(exports.unused());
    loop {
        tokio::select! {
            () = &mut unused => return Ok(listener?),
            () = &mut stop => {
                stop = Box::pin(server::stop_signal()?);
                let directory = directory.to_path_buf();
                let unmounted = tokio::task::spawn_blocking(move || unmount_directory(&directory));
                if let Ok(Err(failure)) = unmounted.await {
                    eprintln!("{failure}");
                }
            }
        }
    }
}

fn unmount_directory(directory: &Path) -> Result<(), Failure> {
    rustix::mount::unmount(directory, UnmountFlags::empty()).map_err(|error| {
        let message = format!("cannot unmount {}: {error}", directory.display());
        if error == rustix::io::Errno::BUSY {
            Failure::new(Code::Conflict, message)
                .hint("stop the processes that use the file system")
        } else {
            Failure::new(Code::Other, message)
        }
    })
}

pub(crate) fn unmount(context: &Context, directory: &Path) -> Result<(), Failure> {
    let directory = directory.canonicalize().or_else(|_| std::path::absolute(directory));
    let directory = directory.context("resolve the directory")?;
    let not_ours =
        || Failure::new(Code::NotFound, format!("no volume is mounted at {}", directory.display()));
    let device =
        mounted_device(&directory).context("read the mount table")?.ok_or_else(not_ours)?;
    let server = socket_name(&directory, &device).and_then(|name| UnixStream::connect_addr(&name));
    if server.is_err() && !may_be_orphan(&device) {
        return Err(not_ours());
    }
    unmount_directory(&directory)?;
    let Ok(mut server) = server else {
        return Err(Failure::new(
            Code::Other,
            "unmounted, but the mount's server had died: unsynced writes are lost",
        )
        .hint("mount the volume at the same directory again, or run `tidewater attach detach`"));
    };
    let mut result = String::new();
    let read = server
        .set_read_timeout(Some(context.timeout))
        .and_then(|()| server.read_to_string(&mut result));
    match read {
        Ok(_) if result == CLOSED => context.output.done(),
        Ok(_) => Err(Failure::new(
            Code::Other,
            format!("unmounted, but the volume was not closed: {result}"),
        )),
        Err(_) => Err(Failure::new(
            Code::TimedOut,
            "unmounted here, but the volume is still attached",
        )
        .hint("it is detached once no bind mount or other mount namespace uses the file system")),
    }
}
