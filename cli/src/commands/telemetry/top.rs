//! `tidewater top`: the present load.

use std::{io::IsTerminal as _, time::Duration};

use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, milliseconds, seconds};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes, item},
};

const REFRESH: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// What to list (default: programs and volumes)
    #[arg(value_enum)]
    view: Option<View>,
    /// Refresh every two seconds until interrupted
    #[arg(short, long)]
    watch: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum View {
    Programs,
    Instances,
    Volumes,
    Segments,
    Servers,
    Devices,
    RoundTrips,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    loop {
        let request = rpc::LoadRequest { segments: args.view == Some(View::Segments) };
        let load = context.cluster.get_load(request).await?;
        if args.watch && context.output.format == Format::Table && std::io::stdout().is_terminal() {
            print!("\x1b[H\x1b[2J");
        }
        show(context, args.view, load).await?;
        if !args.watch {
            return Ok(());
        }
        tokio::time::sleep(REFRESH).await;
    }
}

async fn show(context: &Context, view: Option<View>, load: rpc::LoadReply) -> Result<(), Failure> {
    let groups = match view {
        None => vec![("program", load.programs), ("volume", load.volumes)],
        Some(View::Programs) => vec![("program", load.programs)],
        Some(View::Instances) => vec![("instance", load.instances)],
        Some(View::Volumes) => vec![("volume", load.volumes)],
        Some(View::Segments) => vec![("segment", load.segments)],
        Some(View::Servers) => {
            let names = context.table_hosts().await;
            let named = |row: rpc::LoadRow| rpc::LoadRow { name: names.annotate(&row.name), ..row };
            vec![("server", load.servers.into_iter().map(named).collect())]
        }
        Some(View::Devices) => {
            let mut devices: Vec<_> = load.devices.into_iter().map(DeviceView::new).collect();
            devices.sort_by(|a, b| b.utilization.total_cmp(&a.utilization));
            return context.list_with_hosts(&devices).await;
        }
        Some(View::RoundTrips) => {
            let trips = load.round_trips.iter().flat_map(|report| {
                report.round_trips.iter().map(|trip| RoundTripView {
                    host: printable(&report.host),
                    server: trip.server,
                    seconds: seconds(trip.micros),
                })
            });
            return context.list_with_hosts(&trips.collect::<Vec<_>>()).await;
        }
    };
    let mut rows = Vec::new();
    for (kind, mut group) in groups {
        group.sort_by(|a, b| (b.reads + b.writes).total_cmp(&(a.reads + a.writes)));
        rows.extend(group.iter().map(|row| RowView {
            r#type: kind,
            name: row.name.clone(),
            part: Some(row.part.clone()).filter(|part| !part.is_empty()),
            load: LoadView::new(row),
            local_read_ratio: row.local_reads,
        }));
    }
    context.output.list(&rows)
}

/// Replaces control characters, because clients choose their own names.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// The load of a program, instance, volume, segment or server.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LoadView {
    iops: f64,
    read_iops: f64,
    write_iops: f64,
    read_bytes_per_second: f64,
    write_bytes_per_second: f64,
    /// Reads as a fraction of all requests.
    read_ratio: Option<f64>,
    p50_seconds: Option<f64>,
    p99_seconds: Option<f64>,
    cpu_cores: Option<f64>,
    memory_bytes: Option<u64>,
    received_bytes_per_second: Option<f64>,
    sent_bytes_per_second: Option<f64>,
    affinity: Option<f64>,
    /// The part of the time in which requests waited for a volume's limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    throttled_ratio: Option<f64>,
}

impl LoadView {
    pub(crate) fn new(row: &rpc::LoadRow) -> Self {
        let iops = row.reads + row.writes;
        let resources = row.resources;
        Self {
            iops,
            read_iops: row.reads,
            write_iops: row.writes,
            read_bytes_per_second: row.read_bytes,
            write_bytes_per_second: row.write_bytes,
            read_ratio: (iops > 0.0).then(|| row.reads / iops),
            p50_seconds: row.p50_us.map(seconds),
            p99_seconds: row.p99_us.map(seconds),
            cpu_cores: resources.map(|r| r.cpu_cores),
            memory_bytes: resources.map(|r| r.memory_bytes as u64),
            received_bytes_per_second: resources.map(|r| r.received_bytes),
            sent_bytes_per_second: resources.map(|r| r.sent_bytes),
            affinity: row.affinity,
            throttled_ratio: row.throttled,
        }
    }

    /// The headings of [`cells`](Self::cells).
    pub(super) const COLUMNS: &[&str] = RowView::COLUMNS.split_at(2).1.split_at(10).0;

    pub(crate) fn cells(&self, sizes: Sizes) -> [String; 10] {
        let bytes = |rate: f64| sizes.show(rate as u64);
        [
            format!("{:.0}", self.iops),
            bytes(self.read_bytes_per_second + self.write_bytes_per_second),
            cell(self.read_ratio, |ratio| {
                let reads = (ratio * 100.0).round();
                format!("{reads}/{}", 100.0 - reads)
            }),
            cell(self.p99_seconds, milliseconds),
            cell(self.cpu_cores, |cores| format!("{:.0}%", cores * 100.0)),
            cell(self.memory_bytes, |memory| sizes.show(memory)),
            cell(self.received_bytes_per_second, bytes),
            cell(self.sent_bytes_per_second, bytes),
            cell(self.affinity, |score| format!("{score:.0}")),
            cell(self.throttled_ratio, |ratio| format!("{:.0}%", ratio * 100.0)),
        ]
    }
}

#[derive(Serialize)]
struct RowView {
    r#type: &'static str,
    name: String,
    /// The instance id or the segment index.
    part: Option<String>,
    #[serde(flatten)]
    load: LoadView,
    /// The share of a volume's reads that the servers nearest to its reader answered.
    #[serde(rename = "localReadRatio", skip_serializing_if = "Option::is_none")]
    local_read_ratio: Option<f64>,
}

impl Item for RowView {
    const KIND: &'static str = "Load";
    const COLUMNS: &'static [&'static str] = &[
        "TYPE",
        "NAME",
        "IOPS",
        "BYTES/S",
        "READ/WRITE",
        "P99",
        "CPU",
        "MEMORY",
        "NET-IN/S",
        "NET-OUT/S",
        "AFFINITY",
        "THROTTLED",
        "LOCAL",
    ];

    fn name(&self) -> String {
        let name = &self.name;
        let separator = if self.r#type == "segment" { '#' } else { ':' };
        let with_part = |part| format!("{name}{separator}{part}");
        printable(&self.part.as_ref().map_or_else(|| name.clone(), with_part))
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let local = cell(self.local_read_ratio, |ratio| format!("{:.0}%", ratio * 100.0));
        let names = [self.r#type.to_owned(), self.name()];
        names.into_iter().chain(self.load.cells(sizes)).chain([local]).collect()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeviceView {
    server: u64,
    name: String,
    capacity_bytes: u64,
    used_bytes: u64,
    iops: f64,
    bytes_per_second: f64,
    utilization: f64,
    latency_seconds: f64,
}

impl DeviceView {
    fn new(row: rpc::DeviceLoadRow) -> Self {
        Self {
            server: row.server,
            name: row.name,
            capacity_bytes: row.capacity_bytes,
            used_bytes: row.used_bytes,
            iops: row.iops,
            bytes_per_second: row.bytes_per_second,
            utilization: row.utilization,
            latency_seconds: row.latency_us / 1e6,
        }
    }
}

item! {
    "DeviceLoad" for DeviceView, |self, sizes|
    name: format!("s{}/{}", self.server, printable(&self.name));
    "DEVICE" => self.name(),
    "USED" => sizes.show(self.used_bytes),
    "CAPACITY" => sizes.show(self.capacity_bytes),
    "IOPS" => format!("{:.0}", self.iops),
    "BYTES/S" => sizes.show(self.bytes_per_second as u64),
    "BUSY" => format!("{:.0}%", self.utilization * 100.0),
    "LATENCY" => milliseconds(self.latency_seconds),
}

#[derive(Serialize)]
struct RoundTripView {
    host: String,
    server: u64,
    seconds: f64,
}

item! {
    "RoundTrip" for RoundTripView, |self, _|
    name: format!("{}/s{}", self.host, self.server);
    "HOST" => self.host,
    "SERVER" => format!("s{}", self.server),
    "ROUND-TRIP" => milliseconds(self.seconds),
}
