//! `tidewater volume mount` and `unmount`, `snapshot mount`, and freezing for `snapshot create`.

mod existing;
mod process;
mod scope;

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::builder::NonEmptyStringValueParser;
use serde::Serialize;
use tidewater_base::config::Count;
use tidewater_client::{keys::Secret, rpc, tls};
use tidewater_mount::{
    Driver, Error, FileSystem, Frozen, Holder, Mount, Options, Partitions, Request, Server,
    ServerState,
};

pub(super) use self::{
    existing::Wanted,
    process::{SERVER_VARIABLE, launch, release_caller},
    scope::ScopeFlags,
};
use crate::{
    commands::{
        Context,
        keys::KeyArgs,
        repeat::{Changed, RepeatFlag},
        snapshot::Label,
    },
    failure::{Code, Failure},
    helper,
    output::{item, or_dash},
};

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
    /// Block device driver [default: nbd if its module is loaded, except in a container; otherwise fuse]
    #[arg(long, value_enum)]
    driver: Option<DriverName>,
}

impl DriverFlag {
    pub(super) fn given(&self) -> Option<Driver> {
        self.driver.map(|name| match name {
            DriverName::Nbd => Driver::Nbd,
            DriverName::Fuse => Driver::Fuse,
        })
    }

    /// Selects the driver, and checks that this process can use it.
    pub(super) fn select(&self) -> Result<Driver, Error> {
        Driver::select(self.given())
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

#[derive(Debug, clap::Args)]
struct PartitionFlag {
    /// Partition of an MBR or GPT image, or 0 for the entire volume [default: the largest file system]
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u8>,
    /// Linear LVM logical volume in the image, which can be mounted only for reading
    #[arg(long, value_name = "[GROUP/]NAME", conflicts_with = "partition")]
    logical_volume: Option<String>,
}

impl PartitionFlag {
    fn choice(&self) -> Partitions {
        match self.partition {
            None => {
                self.logical_volume.clone().map_or(Partitions::Detect, Partitions::LogicalVolume)
            }
            Some(0) => Partitions::Ignore,
            Some(number) => Partitions::Select(number.into()),
        }
    }
}

/// Flags shared by `snapshot mount` and `backup mount`.
#[derive(Debug, clap::Args)]
pub(super) struct BrowseFlags {
    #[command(flatten)]
    partition: PartitionFlag,
    /// Comma-separated options for mount(8), besides ro,nosuid,nodev
    #[arg(long, value_name = "OPTIONS")]
    mount_options: Option<String>,
    #[command(flatten)]
    pub(super) driver: DriverFlag,
}

impl BrowseFlags {
    pub(super) fn options(&self) -> Result<Options, Error> {
        let mut options = Options::new(self.driver.select()?, helper::command);
        options.mount_options.clone_from(&self.mount_options);
        options.partitions = self.partition.choice();
        options.is_untrusted = true;
        Ok(options)
    }
}

/// Flags of every command that starts the server of a volume.
#[derive(Debug, clap::Args)]
pub(super) struct ServerFlags {
    /// Stay in the foreground until the volume is unmounted or detached, which SIGTERM requests
    #[arg(long, conflicts_with = "if_not_exists")]
    foreground: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    pub(super) repeat: RepeatFlag,
}

/// Flags shared by `volume mount` and `volume device attach`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServeFlags {
    /// Attach the volume read-only, and exclude writers
    #[arg(long)]
    read_only: bool,
    /// Fence the volume's current writer instead of failing
    #[arg(long, conflicts_with = "read_only")]
    take_over: bool,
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
    pub(super) server: ServerFlags,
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

/// The default program and instance names of a mount. Topology flags such as `--host` must not change these names, because
/// after a crash a mount can take its volume back only under the same names.
fn default_holder(directory: Option<&Path>) -> Holder {
    let canonical = |given: &Path| {
        // Ignore errors here. The mount's server reports a directory that cannot be created.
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
#[command(mut_arg("partition", |arg| arg.conflicts_with("format")))]
#[command(mut_arg("logical_volume", |arg| arg.requires("read_only")))]
pub(crate) struct MountArgs {
    /// Volume name, or VOLUME@SNAPSHOT
    name: String,
    /// Mount point; created if missing
    directory: PathBuf,
    #[command(flatten)]
    mounting: MountFlags,
    #[command(flatten)]
    partition: PartitionFlag,
    #[command(flatten)]
    serving: ServeFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SnapshotArgs {
    /// The snapshot to mount
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: Label,
    /// Mount point; created if missing
    directory: PathBuf,
    #[command(flatten)]
    browsing: BrowseFlags,
    #[command(flatten)]
    server: ServerFlags,
}

#[derive(Serialize)]
struct MountView {
    volume: String,
    directory: String,
    driver: Driver,
    formatted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<u32>,
    #[serde(rename = "logicalVolume", skip_serializing_if = "Option::is_none")]
    logical_volume: Option<String>,
    /// Process id of the server. Null for an existing mount whose server is restarting or in another PID namespace.
    pid: Option<u32>,
}

item! {
    "Mount" for MountView, |self, _|
    name: self.directory;
    "VOLUME" => self.volume,
    "DIRECTORY" => self.directory,
    "DRIVER" => format!("{:?}", self.driver).to_lowercase(),
    "FORMATTED" => if self.formatted { "yes" } else { "no" },
    "PID" => or_dash(self.pid),
}

pub(crate) async fn mount(context: &Context, args: MountArgs) -> Result<(), Failure> {
    let driver = args.mounting.driver.select().map_err(failed("mount", &args.name))?;
    let mut options = args.mounting.options(driver);
    options.partitions = args.partition.choice();
    // A snapshot may hold set-user-ID programs that have since been patched or removed.
    options.is_untrusted = args.name.contains('@');
    let request = args.serving.request(args.name, Some(args.directory));
    let driver = args.mounting.driver.given();
    serve_mount(
        context,
        &args.serving.server,
        Wanted { request: &request, options: &options, driver },
    )
    .await
}

pub(super) async fn mount_snapshot(context: &Context, args: SnapshotArgs) -> Result<(), Failure> {
    let rpc::SnapshotRequest { volume, name } = args.snapshot.into();
    let mut request = Request::new(format!("{volume}@{name}"), Some(args.directory));
    request.read_only = true;
    let options = args.browsing.options().map_err(failed("mount", &request.volume))?;
    let driver = args.browsing.driver.given();
    serve_mount(context, &args.server, Wanted { request: &request, options: &options, driver })
        .await
}

/// Lists the volume's other parts, unless the user has chosen the mounted one.
pub(super) fn note_partitions(mount: &Mount, options: &Options) {
    let is_chosen = match options.partitions {
        Partitions::Detect => false,
        // The partition may hold several logical volumes.
        Partitions::Select(_) => mount.partition().is_some(),
        _ => true,
    };
    for note in mount.notes().iter().filter(|_| !is_chosen) {
        drop(writeln!(io::stderr(), "note: {note}"));
    }
}

async fn serve_mount(
    context: &Context,
    flags: &ServerFlags,
    wanted: Wanted<'_>,
) -> Result<(), Failure> {
    serve(context, flags, &ScopeFlags::default(), wanted, |mount, server| {
        note_partitions(&mount, wanted.options);
        let item = MountView {
            partition: mount.partition().map(|partition| partition.number),
            logical_volume: mount.logical_volume().map(|volume| volume.name.clone()),
            volume: mount.volume,
            directory: mount.directory.unwrap_or_default().display().to_string(),
            driver: mount.driver,
            formatted: server.is_some_and(Server::is_formatted),
            pid: server.map_or(mount.server_pid, |_| Some(std::process::id())),
        };
        context.output.one(&Changed { item, changed: server.is_some() })
    })
    .await
}

/// Starts a server, prints the result with `show`, and leaves the server running in the background. `show` gets no server
/// if `--if-not-exists` has found the mount.
///
/// With `--foreground`, this process only waits, and another process is the server. The server is replaced after a crash or
/// an upgrade, and a service manager would end the mount if its main process exited.
pub(super) async fn serve(
    context: &Context,
    flags: &ServerFlags,
    scope: &ScopeFlags,
    wanted: Wanted<'_>,
    show: impl FnOnce(Mount, Option<&Server>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut request = wanted.request.clone();
    let verb = if request.directory.is_some() { "mount" } else { "attach" };
    let volume = request.volume.clone();
    let failed = failed(verb, &volume);
    if std::env::var_os(SERVER_VARIABLE).is_none() {
        let secret = flags.key.secret()?;
        let secret = secret.as_ref().map(Secret::expose);
        let launched = launch(flags.foreground, request.directory.as_deref(), scope, secret);
        return launched.await.map_err(failed);
    }
    request.secret = flags.key.inherited()?;
    crate::server::log::start_for_mount();
    let refused = |error| {
        let is_refused = request.read_only && matches!(error, Error::Open(_));
        match failed(error) {
            failure if is_refused && failure.code == Code::Conflict => failure.hint(
                "beside a writer, a read-only mount or device would return wrong data; use a snapshot instead",
            ),
            failure => failure,
        }
    };
    let find = async || Ok(wanted.find(context).await?.map(|mount| (mount, None)));
    let start = async || {
        let started = Server::start(&context.cluster, &request, wanted.options).await;
        started.map(|server| (server.describe(), Some(Box::new(server)))).map_err(refused)
    };
    let (mount, server) = flags.repeat.ensure(find, start).await?.item;
    let Some(server) = server else { return show(mount, None) };
    // The device is in use now, so no failure may stop the server.
    drop(show(mount, Some(&server)));
    if let Some(caveat) = server.caveat() {
        drop(writeln!(io::stderr(), "warning: I/O will fail if the server dies: {caveat}"));
    }
    release_caller(flags.foreground);
    match Box::pin(server.run()).await {
        // The waiting process reports the result.
        Err(_) if flags.foreground => Ok(()),
        result => result.map_err(failed),
    }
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
        Failure { message, hint: failure.hint.or(Some(hint)), ..failure }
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
            let is_live = !mount.read_only && mount.state != ServerState::Lost;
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
