//! `tidewater volume mount` and `unmount`, and freezing for `snapshot create`.
#![allow(unsafe_code, reason = "redirects the standard streams with dup2")]

mod scope;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    process::{Child, Command},
};

use clap::builder::NonEmptyStringValueParser;
use serde::Serialize;
use tidewater_base::config::Count;
use tidewater_client::{keys::Secret, rpc, tls};
use tidewater_launcher::PARENT_VARIABLE;
use tidewater_mount::{
    Driver, Error, FileSystem, Frozen, Holder, Mount, Options, Request, Server, State,
};
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::scope::ScopeFlags;
use crate::{
    commands::{Context, keys::KeyArgs},
    failure::{Code, Failure},
    helper,
    output::item,
};

/// Marks the server, which receives the volume's key and reports success on the socket that is its standard input.
pub(super) const SERVER_VARIABLE: &str = "TIDEWATER_MOUNT_SERVER";

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum DriverName {
    /// The kernel's NBD driver
    Nbd,
    /// A loop device on a FUSE file
    Fuse,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum FileSystemName {
    #[default]
    Ext4,
    Xfs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DriverFlag {
    /// Block device driver [default: nbd if its module is loaded, otherwise fuse]
    #[arg(long, value_enum)]
    driver: Option<DriverName>,
}

impl DriverFlag {
    /// Selects the driver, and checks that this process can use it.
    pub(super) fn select(&self) -> Result<Driver, Error> {
        Driver::select(self.driver.map(|name| match name {
            DriverName::Nbd => Driver::Nbd,
            DriverName::Fuse => Driver::Fuse,
        }))
    }
}

/// Flags shared by `volume mount` and `agent run`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct MountFlags {
    /// Create a file system on a volume that holds no data at all
    #[arg(long)]
    format: bool,
    /// The file system that --format creates
    #[arg(long, value_enum, default_value_t, ignore_case = true, value_name = "TYPE")]
    fs_type: FileSystemName,
    /// Comma-separated options for mount(8)
    #[arg(long, value_name = "OPTIONS")]
    mount_options: Option<String>,
    #[command(flatten)]
    pub(super) driver: DriverFlag,
}

impl MountFlags {
    pub(super) fn options(&self, driver: Driver) -> Options {
        let mut options = Options::new(driver, helper::command);
        (options.format, options.mount_options) = (self.format, self.mount_options.clone());
        options.file_system = match self.fs_type {
            FileSystemName::Ext4 => FileSystem::Ext4,
            FileSystemName::Xfs => FileSystem::Xfs,
        };
        options
    }
}

/// Flags shared by `volume mount` and `volume device attach`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServeFlags {
    /// Attach the volume read-only
    #[arg(long)]
    read_only: bool,
    /// Fence the volume's current writer instead of failing
    #[arg(long, conflicts_with = "read_only")]
    take_over: bool,
    /// Stay in the foreground until the volume is unmounted or detached, which SIGTERM requests
    #[arg(long)]
    foreground: bool,
    /// Threads that work for the volume, or `auto` to add threads while it is busy (default auto)
    #[arg(long, value_name = "THREADS")]
    volume_threads: Option<Count>,
    /// This host's name in the topology, as in a chunkserver's --host [default: the host name]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    host: Option<String>,
    /// This host's zone [default: that of a chunkserver or client on this host]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    zone: Option<String>,
    /// This host's region [default: that of a chunkserver or client on this host]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    region: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
}

impl ServeFlags {
    pub(super) fn request(&self, volume: String, directory: Option<PathBuf>) -> Request {
        let mut request = Request::new(volume, directory);
        request.read_only = self.read_only;
        request.take_over = self.take_over;
        request.threads = self.volume_threads.and_then(Count::exactly);
        if self.host.is_some() || self.zone.is_some() || self.region.is_some() {
            let mut holder = default_holder(request.directory.as_deref());
            [holder.host, holder.zone, holder.region] = [&self.host, &self.zone, &self.region]
                .map(|label| label.clone().unwrap_or_default());
            request.holder = Some(holder);
        }
        request
    }
}

/// The program and instance of a mount without a holder. Labels must not change them, because a mount takes its volume
/// back after a crash only under the same names.
fn default_holder(directory: Option<&Path>) -> Holder {
    let canonical = |given: &Path| {
        // The server reports a directory that cannot be created.
        let path = fs::create_dir_all(given).and_then(|()| given.canonicalize());
        path.unwrap_or_else(|_| given.to_owned()).display().to_string()
    };
    let instance = directory.map_or_else(|| "device".to_owned(), canonical);
    let instance = instance.replace(char::is_control, "?");
    let identity = tls::current().ok().flatten().map(|credentials| credentials.identity());
    let mut holder = Holder::default();
    (holder.program, holder.instance) = match identity.filter(|own| own.role == tls::Role::Program)
    {
        Some(own) => (own.name.as_str().to_owned(), format!("mount:{instance}")),
        None => ("mount".to_owned(), instance),
    };
    holder
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("read_only", |arg| arg.conflicts_with("format")))]
pub(crate) struct MountArgs {
    /// Volume name, or VOLUME@SNAPSHOT
    name: String,
    /// Mount point; created if missing
    directory: PathBuf,
    #[command(flatten)]
    mounting: MountFlags,
    #[command(flatten)]
    serving: ServeFlags,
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

item! {
    "Mount" for MountView, |self, _|
    name: self.directory;
    "VOLUME" => self.volume,
    "DIRECTORY" => self.directory,
    "DRIVER" => format!("{:?}", self.driver).to_lowercase(),
    "FORMATTED" => if self.formatted { "yes" } else { "no" },
    "PID" => self.pid,
}

pub(crate) async fn mount(context: &Context, args: MountArgs) -> Result<(), Failure> {
    let driver = args.mounting.driver.select().map_err(failed("mount", &args.name))?;
    let options = args.mounting.options(driver);
    let request = args.serving.request(args.name, Some(args.directory));
    serve(context, &args.serving, &ScopeFlags::default(), request, &options, |server| {
        let mount = server.describe();
        context.output.one(&MountView {
            volume: mount.volume,
            directory: mount.directory.unwrap_or_default().display().to_string(),
            driver: mount.driver,
            formatted: server.is_formatted(),
            pid: std::process::id(),
        })
    })
    .await
}

/// Starts a server, prints the result with `show`, and leaves the server running in the background.
///
/// In the foreground, this process only waits. A service manager would end the mount if its main process were the server,
/// which is replaced after a crash or an upgrade.
pub(super) async fn serve(
    context: &Context,
    flags: &ServeFlags,
    scope: &ScopeFlags,
    mut request: Request,
    options: &Options,
    show: impl FnOnce(&Server) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let verb = if request.directory.is_some() { "mount" } else { "attach" };
    let volume = request.volume.clone();
    let failed = failed(verb, &volume);
    if std::env::var_os(SERVER_VARIABLE).is_none() {
        let secret = flags.key.secret()?;
        let program = std::env::current_exe().map_err(anyhow::Error::from)?;
        let served = if flags.foreground {
            supervise(Command::new(program), secret).await
        } else {
            let command = scope::command(&program, request.directory.as_deref(), scope);
            start_server(command, secret).map(drop)
        };
        return served.map_err(failed);
    }
    request.secret = flags.key.inherited()?;
    crate::server::log::start_for_mount();
    let server = Server::start(&context.cluster, &request, options).await.map_err(|error| {
        let is_refused = request.read_only && matches!(error, Error::Open(_));
        match failed(error) {
            failure if is_refused && failure.code == Code::Conflict => failure.hint(
                "beside a writer, a read-only mount would return wrong data; mount a snapshot instead",
            ),
            failure => failure,
        }
    })?;
    // The device is in use now, so no failure may stop the server.
    drop(show(&server));
    if let Some(caveat) = server.caveat() {
        drop(writeln!(io::stderr(), "warning: I/O will fail if the server dies: {caveat}"));
    }
    if daemonize(flags.foreground).is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        // The command was interrupted, so its caller assumes that nothing is mounted.
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)
            .ok();
    }
    match server.run().await {
        // The waiting process reports the result.
        Err(_) if flags.foreground => Ok(()),
        result => result.map_err(failed),
    }
}

/// Starts the server, and waits until its mount has ended. SIGTERM and SIGINT are passed on.
async fn supervise(command: Command, secret: Option<Secret>) -> Result<(), Error> {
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
fn start_server(mut command: Command, secret: Option<Secret>) -> Result<Child, Error> {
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
        ours.write_all(secret.expose())?;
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

pub(crate) fn unmount(context: &Context, directory: &Path, force: bool) -> Result<(), Failure> {
    let mounted = tidewater_mount::mounted_at(directory);
    let volume = mounted.as_ref().ok().map(|mount| mount.volume.clone());
    let ended = if force {
        mounted.and_then(|mount| mount.abort(context.timeout))
    } else {
        tidewater_mount::unmount(directory, helper::command, context.timeout)
    };
    ended.map_err(|error| {
        if let Some(volume) = &volume {
            return failed("unmount", volume)(error);
        }
        let failure = Failure::from(error);
        Failure { message: format!("cannot release {}: {failure}", directory.display()), ..failure }
    })?;
    context.output.done()
}

/// Converts an error, and names the operation and its volume.
pub(super) fn failed(verb: &str, volume: &str) -> impl Fn(Error) -> Failure {
    move |error| {
        let message = error.describe(verb, volume);
        let hint = error.hint().to_owned();
        let failure = Failure::from(error);
        Failure { code: failure.code, message, hint: failure.hint.or(Some(hint)) }
    }
}

/// Freezes the file systems of these volumes, after checking that all are mounted on this host.
pub(super) async fn freeze(context: &Context, volumes: &[String]) -> Result<Vec<Frozen>, Failure> {
    let mounts = tidewater_mount::list()?;
    let cluster = context.cluster.status(rpc::StatusRequest {}).await?.cluster;
    let mut wanted = BTreeMap::new();
    for name in volumes {
        let request = rpc::GetVolumeRequest { name: name.clone() };
        let id = context.cluster.get_volume(request).await?.id;
        let is_writer = |mount: &&Mount| {
            let is_live = !mount.read_only && mount.state != State::Lost;
            mount.volume_id() == (&cluster, id) && mount.directory.is_some() && is_live
        };
        let mount = mounts.iter().find(is_writer).ok_or_else(|| {
            Failure::new(
                Code::Conflict,
                format!("volume {name:?} is not mounted for writing on this host"),
            )
            .hint("run the command where `volume mount` has mounted it, or omit --freeze")
        })?;
        wanted.insert(id, mount);
    }
    wanted
        .values()
        .map(|mount| mount.freeze(helper::command).map_err(failed("freeze", &mount.volume)))
        .collect()
}

pub(super) fn thaw(frozen: Vec<Frozen>) -> Result<(), Failure> {
    let thawed: Vec<_> = frozen.into_iter().map(Frozen::thaw).collect();
    thawed.into_iter().collect::<Result<(), _>>().map_err(|error| {
        Failure::from(error)
            .hint("the snapshot is only as consistent as one taken without --freeze")
    })
}
