//! `tidewater device`.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::rpc;

use super::tier_name;
use crate::{
    commands::{Context, ServerArg, node, segment::actor},
    failure::{Code, Failure},
    output::{item, or_dash},
    units::ByteSize,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// `--wait` gives up after this long without progress.
const STALL_LIMIT: Duration = Duration::from_mins(2);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the devices of all chunkservers
    List,
    /// Give this host's chunkserver another disk, or replace one; a blank disk is formatted and mounted
    Add(Box<tidewater_join::AddDeviceArgs>),
    /// Move all chunks off a device to the server's other devices, and keep it empty
    Drain {
        /// Host name, or chunkserver id such as s3
        server: ServerArg,
        /// Device name
        device: String,
        /// Return when the device is empty; fails after two minutes without progress
        #[arg(long)]
        wait: bool,
        /// Return the device to service
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    if let Verb::Add(args) = &verb {
        return super::new_device::run(context, args).await;
    }
    let Verb::Drain { server, device, wait, cancel } = verb else {
        return context.output.list(&list(context).await?);
    };
    let server = server.resolve(context).await?;
    let request =
        rpc::DrainDeviceRequest { server, device: device.clone(), cancel, actor: actor() };
    context.cluster.drain_device(request).await?;
    if wait {
        await_empty(context, server, &device).await?;
    }
    context.output.done()
}

async fn await_empty(context: &Context, server: u64, name: &str) -> Result<(), Failure> {
    let mut least = u64::MAX;
    let mut progressed_at = Instant::now();
    while progressed_at.elapsed() < STALL_LIMIT {
        // The drain continues through an election or a restart of the server.
        let devices = list(context).await.unwrap_or_default();
        match devices.iter().find(|device| device.server == server && device.name == name) {
            Some(DeviceView { state: "drained", .. }) => return Ok(()),
            Some(DeviceView { state: "failed", .. }) => {
                return Err(Failure::new(Code::Unhealthy, format!("device {name:?} has failed"))
                    .hint("its replicas are rebuilt from other servers; see `tidewater health`"));
            }
            Some(device) if device.used_bytes < least => {
                least = device.used_bytes;
                progressed_at = Instant::now();
            }
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let left =
        if least == u64::MAX { "an unknown amount".into() } else { ByteSize(least).to_string() };
    Err(Failure::new(Code::TimedOut, format!("the drain has stalled with {left} left on {name:?}"))
        .hint("the drain continues; see `tidewater health` and `tidewater device list`"))
}

async fn list(context: &Context) -> Result<Vec<DeviceView>, Failure> {
    let servers = node::list(context).await?;
    let down: Vec<_> = servers.iter().filter(|server| !server.alive).collect();
    let is_down = |id: u64| down.iter().any(|server| node::id_of(server) == id);
    let view = |usage: rpc::DeviceUsage| {
        let device = usage.device?;
        let state = match (usage.draining, device.used_bytes) {
            _ if device.failed => "failed",
            _ if is_down(usage.server) => "down",
            (false, _) if usage.sick => "sick",
            (false, _) => "in-service",
            (true, 0) => "drained",
            (true, _) => "draining",
        };
        let server = usage.server;
        let tier = tier_name(device.tier());
        let rpc::Device { name, capacity_bytes, used_bytes, .. } = device;
        let owner = servers.iter().find(|one| node::id_of(one) == server)?;
        let host = owner.topology.as_ref().map(|at| at.host.clone()).unwrap_or_default();
        let backing = node::Backing::of(owner, &name);
        Some(DeviceView { server, name, tier, state, capacity_bytes, used_bytes, host, backing })
    };
    let mut devices = context.cluster.get_tier_status(rpc::Empty {}).await?.devices;
    // The last report of a server that is down is outdated, or has been dropped.
    devices.retain(|usage| !is_down(usage.server));
    for server in &down {
        devices.extend(server.devices.iter().map(|device| rpc::DeviceUsage {
            server: node::id_of(server),
            device: Some(device.clone()),
            ..rpc::DeviceUsage::default()
        }));
    }
    devices.sort_by_key(|usage| usage.server);
    Ok(devices.into_iter().filter_map(view).collect())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeviceView {
    server: u64,
    name: String,
    tier: String,
    state: &'static str,
    capacity_bytes: u64,
    used_bytes: u64,
    host: String,
    #[serde(flatten)]
    backing: node::Backing,
}

impl DeviceView {
    /// A cell with one value for each disk.
    fn of_disks(&self, value: fn(&node::DiskView) -> String) -> String {
        let values: Vec<_> =
            self.backing.disks.iter().map(|disk| or_dash(Some(value(disk)))).collect();
        or_dash(Some(values.join(",")))
    }
}

item! {
    "Device" for DeviceView, |self, sizes|
    name: format!("s{}/{}", self.server, self.name);
    "SERVER" => format!("s{}", self.server),
    "DEVICE" => self.name,
    "TIER" => self.tier,
    "STATE" => self.state,
    "USED" => sizes.show(self.used_bytes),
    "CAPACITY" => sizes.show(self.capacity_bytes),
    "HOST" => or_dash(Some(&self.host)),
    "HEALTH" => self.of_disks(|disk| disk.health.to_owned()),
    "WEAR" => self.of_disks(|disk| or_dash(disk.wear_percent.map(|percent| format!("{percent}%")))),
    "MODEL" => self.of_disks(|disk| disk.model.clone()),
    "SERIAL" => self.of_disks(|disk| disk.serial.clone()),
    "PATH" => or_dash(self.backing.path.as_ref()),
}
