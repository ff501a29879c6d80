//! `tidewater volume device`: raw block devices, and the list of this host's mounts.

mod attach;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;
use tidewater_client::{Cluster, rpc, tls};
use tidewater_mount::{Driver, Mount, ServerState};

use super::{
    Context,
    mount::{SERVER_VARIABLE, failed},
};
use crate::{
    failure::{Code, Failure},
    helper,
    output::item,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Attach a volume as a raw block device; needs root
    Attach(Box<attach::Args>),
    /// Remove an unused device, and detach its volume
    Detach {
        /// The device, its link, or its volume's name
        device: String,
        /// Fail waiting I/O instead of waiting for the cluster; unsynced writes are lost
        #[arg(long)]
        force: bool,
    },
    /// List the devices and mounts of this host
    List,
    /// Restart the processes that serve devices and mounts from this binary; I/O pauses briefly
    Restart {
        /// A device, a mount point or a volume's name
        #[arg(required_unless_present = "all")]
        device: Option<String>,
        /// Restart every device and mount of this host
        #[arg(long, conflicts_with = "device")]
        all: bool,
    },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeviceView {
    volume: String,
    device: Option<PathBuf>,
    directory: Option<PathBuf>,
    driver: Driver,
    read_only: bool,
    state: ServerState,
    /// Why the device is lost or stalled.
    reason: Option<String>,
    server_pid: Option<u32>,
    keeper_pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<PathBuf>,
}

impl From<Mount> for DeviceView {
    fn from(mount: Mount) -> Self {
        Self {
            link: mount.link().map(Path::to_path_buf),
            volume: mount.volume,
            device: mount.device,
            directory: mount.directory,
            driver: mount.driver,
            read_only: mount.read_only,
            state: mount.state,
            reason: mount.reason.or(mount.stall),
            server_pid: mount.server_pid,
            keeper_pid: mount.keeper_pid,
        }
    }
}

fn shown(path: Option<&Path>) -> String {
    path.map_or("-".to_owned(), |path| path.display().to_string())
}

item! {
    "Device" for DeviceView, |self, _|
    name: shown(self.device.as_deref());
    let reason = self.reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
    "DEVICE" => self.name(),
    "VOLUME" => self.volume,
    "DIRECTORY" => shown(self.directory.as_deref()),
    "DRIVER" => format!("{:?}", self.driver).to_lowercase(),
    "ACCESS" => if self.read_only { "ro" } else { "rw" },
    "PID" => self.server_pid.map_or("-".to_owned(), |pid| pid.to_string()),
    "STATE" => format!("{:?}", self.state).to_lowercase() + &reason,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Attach(args) => Box::pin(attach::run(context, *args)).await,
        Verb::Detach { device, force } => {
            let mount = find(&device)?;
            if let Some(directory) = &mount.directory {
                let directory = directory.display();
                return Err(Failure::new(
                    Code::Conflict,
                    format!(
                        "cannot detach volume {:?}: it is mounted at {directory}",
                        mount.volume
                    ),
                )
                .hint(format!("run `tidewater volume unmount {directory}`")));
            }
            let ended = if force {
                mount.abort(context.timeout)
            } else {
                mount.end(helper::command, context.timeout)
            };
            ended.map_err(failed("detach", &mount.volume))?;
            context.output.done()
        }
        Verb::List => {
            let mounts = tidewater_mount::list()?.into_iter();
            context.output.list(&mounts.map(DeviceView::from).collect::<Vec<_>>())
        }
        Verb::Restart { device, .. } => {
            let mounts = match &device {
                Some(device) => vec![find(device)?],
                None => tidewater_mount::list()?,
            };
            let mut restarted = Vec::new();
            let mut failure = None;
            for mount in mounts {
                match restart(context, &mount).await {
                    Ok(mount) => restarted.push(DeviceView::from(mount)),
                    Err(failed) => {
                        let device = shown(mount.device.as_deref());
                        let volume = &mount.volume;
                        let message =
                            format!("cannot restart {device} of volume {volume:?}: {failed}");
                        if let Some(earlier) = failure.replace(Failure { message, ..failed }) {
                            eprintln!("error: {earlier}");
                        }
                    }
                }
            }
            if failure.is_none() || !restarted.is_empty() {
                context.output.list(&restarted)?;
            }
            failure.map_or(Ok(()), Err)
        }
    }
}

/// Restarts a mount's processes, unless that would lose the mount or stall a running server.
async fn restart(context: &Context, mount: &Mount) -> Result<Mount, Failure> {
    if mount.server_pid.is_some_and(is_main_process) {
        let why = "an earlier release serves it with --foreground, and its service would end";
        return Err(Failure::new(Code::Conflict, why).hint("restart that service instead"));
    }
    if matches!(mount.state, ServerState::Serving | ServerState::Stalled) && !mount.is_backup() {
        // Each mount may belong to another cluster.
        let load = |directory| tls::Credentials::load(directory, tls::Mode::Require);
        tls::install(mount.tls_directory().map(load).transpose()?);
        let cluster = Cluster::builder().endpoints(mount.endpoints()).timeout(context.timeout);
        // A new server could not resume the attachment while the cluster is unreachable.
        cluster.build()?.status(rpc::StatusRequest {}).await?;
    }
    Ok(mount.restart(helper::command, context.timeout)?)
}

/// Whether a server is itself the command that was started with `--foreground`.
fn is_main_process(pid: u32) -> bool {
    let has = |file: &str, prefix: &str| {
        let words = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        words.split(|&byte| byte == 0).any(|word| word.starts_with(prefix.as_bytes()))
    };
    has("cmdline", "--foreground") && !has("environ", SERVER_VARIABLE)
}

/// The one device that has this link, path, mount point or volume.
fn find(wanted: &str) -> Result<Mount, Failure> {
    if let Some(mount) = tidewater_mount::linked_at(Path::new(wanted))? {
        return Ok(mount);
    }
    let path = Path::new(wanted).canonicalize().unwrap_or_else(|_| wanted.into());
    let mut mounts = tidewater_mount::list()?;
    mounts.retain(|mount| {
        mount.volume == wanted || [&mount.device, &mount.directory].contains(&&Some(path.clone()))
    });
    if mounts.len() == 1 {
        return Ok(mounts.remove(0));
    }
    let failure = if mounts.is_empty() {
        Failure::new(Code::NotFound, format!("this host has no device for {wanted:?}"))
    } else {
        Failure::new(Code::Usage, format!("{wanted:?} has several devices; name one of them"))
    };
    Err(failure.hint("`tidewater volume device list` shows the devices"))
}
