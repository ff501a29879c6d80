//! `tidewater vm hook`: waits for the gateway and the cluster, creates a guest's vhost-user sockets, and announces this
//! host as the destination of a migrating guest's volumes. It refuses a vhost-user guest whose source's gateway is down.
//!
//! libvirt waits for its hook with the domain locked, so the hook must not call libvirt.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::IpAddr,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use futures::future::{join_all, try_join_all};
use serde::Deserialize;
use tidewater_base::{
    config::{self, GatewayFile},
    process::runtime,
};
use tidewater_client::{
    Cluster, Handover, MetaCode, MetaError, gateway::VhostUserDirectory, tls::Role,
};
use tidewater_proto::rpc;

use crate::failure::{Code, Failure};

/// Time for QEMU to open its disks. It is short because no `release` follows a migration that never starts QEMU.
const LIFETIME: Duration = Duration::from_mins(1);
/// Time for the meta nodes to elect a leader after a power failure. libvirt tries an automatic start only once.
const CLUSTER_WAIT: Duration = Duration::from_mins(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);
const NBD_PORT: u16 = 10_809;

#[derive(Debug, clap::Args)]
pub(crate) struct HookArgs {
    /// The operation that libvirt passes to its hook
    operation: Operation,
    /// Settings of this host's gateway, for its addresses, meta nodes and certificate
    #[arg(long, value_name = "FILE", default_value = "/etc/tidewater/gateway.toml")]
    config: PathBuf,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Operation {
    /// The guest is about to start on this host, for any reason
    Prepare,
    /// The guest is about to migrate to this host
    Migrate,
    /// The guest's QEMU on this host has exited, or failed to start
    Release,
}

/// A change to the handovers of a guest's volumes.
#[derive(Clone, Copy)]
enum Step {
    Announce,
    Withdraw,
}

#[derive(Deserialize)]
struct Domain {
    devices: Devices,
}

#[derive(Deserialize)]
struct Devices {
    #[serde(default)]
    disk: Vec<Image>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Image {
    #[serde(rename = "@type", default)]
    kind: String,
    source: Option<Source>,
    backing_store: Option<Box<Image>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Source {
    #[serde(rename = "@protocol")]
    protocol: String,
    #[serde(rename = "@name")]
    pub(super) name: String,
    host: Vec<Host>,
    /// The socket of a vhost-user disk.
    #[serde(rename = "@path")]
    pub(super) path: PathBuf,
}

#[derive(Deserialize)]
struct Host {
    #[serde(rename = "@socket")]
    socket: Option<PathBuf>,
    #[serde(rename = "@name", default)]
    name: String,
    #[serde(rename = "@port")]
    port: Option<u16>,
}

impl Source {
    fn uses_socket(&self, path: &Path) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        self.host.iter().any(|host| host.socket.as_deref().map(real) == Some(real(path)))
    }

    fn uses_local_port(&self, port: u16) -> bool {
        let is_local = |name: &str| {
            name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        self.host.iter().any(|host| is_local(&host.name) && host.port.unwrap_or(NBD_PORT) == port)
    }
}

/// The NBD and vhost-user sources of a domain's disks and of their backing images.
pub(super) fn sources(xml: &str) -> Result<Vec<Source>, quick_xml::DeError> {
    let mut images = quick_xml::de::from_str::<Domain>(xml)?.devices.disk;
    let mut sources = Vec::new();
    while let Some(image) = images.pop() {
        sources.extend(
            image.source.filter(|source| source.protocol == "nbd" || image.kind == "vhostuser"),
        );
        images.extend(image.backing_store.map(|image| *image));
    }
    Ok(sources)
}

pub(crate) fn run(args: &HookArgs, endpoints: &[String], timeout: Duration) -> Result<(), Failure> {
    let xml = std::io::read_to_string(std::io::stdin()).map_err(anyhow::Error::from)?;
    let sources = sources(&xml).map_err(|error| {
        Failure::new(Code::Usage, format!("standard input is not a libvirt domain: {error}"))
    })?;
    let file = config::read::<GatewayFile>(&args.config);
    let socket = file.as_ref().ok().and_then(|file| file.unix.clone());
    let socket = socket.unwrap_or_else(|| super::PACKAGED_SOCKET.into());
    let directory = file.as_ref().ok().and_then(|file| file.vhost_user_dir.clone());
    let directory =
        VhostUserDirectory::new(directory.unwrap_or_else(|| super::PACKAGED_DIRECTORY.into()));
    let vhost_user: Vec<_> =
        sources.iter().filter_map(|source| directory.export(&source.path)).collect();
    let step = match args.operation {
        Operation::Prepare => {
            let nbd = sources.iter().find(|source| source.uses_socket(&socket));
            let deadline = Instant::now() + timeout;
            if nbd.is_some() {
                await_gateway(deadline, || UnixStream::connect(&socket).is_err());
            }
            if let Some(volume) = vhost_user.first() {
                await_gateway(deadline, || {
                    let requested = directory.request(volume, timeout);
                    requested.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
                });
            }
            for volume in &vhost_user {
                super::socket::request(&directory, volume, timeout)?;
            }
            // QEMU reports the failure if the gateway cannot serve the guest.
            if let Some(volume) = nbd.map(|source| &source.name).or(vhost_user.first())
                && let Err(failure) = file.and_then(|file| await_cluster(&file, endpoints, volume))
            {
                eprintln!("warning: {failure}");
            }
            return Ok(());
        }
        Operation::Migrate => Step::Announce,
        // The sockets stay, because a guest whose second start was refused still needs them.
        Operation::Release => Step::Withdraw,
    };
    let outcome = file.and_then(|file| {
        let port = file.listen.map(|at| at.port()).or(file.unix.is_none().then_some(NBD_PORT));
        let served = sources.iter().filter(|source| {
            source.uses_socket(&socket) || port.is_some_and(|port| source.uses_local_port(port))
        });
        let volumes: BTreeSet<_> =
            served.map(|source| &source.name).chain(&vhost_user).map(String::as_str).collect();
        if volumes.is_empty() {
            return Ok(());
        }
        let cluster = cluster(&file, endpoints, timeout)?;
        runtime()?.block_on(async {
            if matches!(step, Step::Announce) {
                let check = |volume| super::source::await_gateway(&cluster, volume);
                try_join_all(vhost_user.iter().map(String::as_str).map(check)).await?;
            }
            apply_all(&cluster, step, &volumes).await
        })
    });
    match outcome {
        // Only warn, because the guest's disks may be on another NBD server. If they are on the gateway, the gateway itself
        // refuses a guest whose handover was not announced.
        Err(failure)
            if vhost_user.is_empty()
                && !sources.iter().any(|source| source.uses_socket(&socket)) =>
        {
            eprintln!("warning: {failure}");
            Ok(())
        }
        outcome => outcome,
    }
}

fn cluster(
    file: &GatewayFile,
    endpoints: &[String],
    timeout: Duration,
) -> Result<Cluster, Failure> {
    file.tls.install(&[Role::Server, Role::Program, Role::Admin])?;
    let endpoints = if file.meta.is_empty() { endpoints } else { &file.meta };
    Ok(Cluster::builder().endpoints(endpoints).timeout(timeout).build()?)
}

fn await_gateway(deadline: Instant, is_down: impl Fn() -> bool) {
    while is_down() && Instant::now() < deadline {
        std::thread::sleep(POLL);
    }
}

fn await_cluster(file: &GatewayFile, endpoints: &[String], volume: &str) -> Result<(), Failure> {
    // Repeat short calls, because one call with a long timeout would also wait long for each dead meta node.
    let cluster = cluster(file, endpoints, CALL_TIMEOUT)?;
    let runtime = runtime()?;
    let deadline = Instant::now() + CLUSTER_WAIT;
    loop {
        let request = rpc::GetVolumeRequest { name: volume.to_owned() };
        match runtime.block_on(cluster.get_volume(request)).err().filter(MetaError::is_transient) {
            None => return Ok(()),
            Some(error) if Instant::now() >= deadline => return Err(error.into()),
            Some(_) => std::thread::sleep(POLL),
        }
    }
}

async fn apply_all(cluster: &Cluster, step: Step, volumes: &BTreeSet<&str>) -> Result<(), Failure> {
    let outcomes = join_all(volumes.iter().map(|volume| apply(cluster, step, volume))).await;
    let mut announced = Vec::new();
    let mut failed = None;
    for (volume, outcome) in volumes.iter().zip(outcomes) {
        match outcome {
            Ok(true) => announced.push(volume),
            // A snapshot is not found as a volume, and has no lock.
            Err(error) if error.code != MetaCode::NotFound => failed = Some((volume, error)),
            Ok(false) | Err(_) => {}
        }
    }
    let Some((volume, error)) = failed else { return Ok(()) };
    // libvirt sends no `release` after this failure. An announcement that cannot be withdrawn expires.
    join_all(announced.iter().map(|volume| apply(cluster, Step::Withdraw, volume))).await;
    let verb = match step {
        Step::Announce => "announce",
        Step::Withdraw => "withdraw",
    };
    let message = format!("cannot {verb} the handover of volume {volume:?}: {error}");
    Err(Failure::new(Failure::from(error).code, message))
}

/// Returns whether this call announced a handover.
async fn apply(cluster: &Cluster, step: Step, volume: &str) -> Result<bool, MetaError> {
    // Only an exclusive holder has a lock to hand over.
    let found = cluster.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?;
    if !found.attachments.iter().any(|holder| holder.mode() == rpc::AttachMode::Exclusive) {
        return Ok(false);
    }
    let handover = Handover::to_this_host().expires_in(LIFETIME);
    match step {
        Step::Announce => cluster.announce_handover(volume, &handover).await,
        Step::Withdraw => cluster.withdraw_handover(volume, &handover).await.map(|()| false),
    }
}
