//! `tidewater debug`: offline inspection of data directories.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use serde::Serialize;
use tidewater_chunkserver::store::verify::{
    CopySeen, CopyState, DeviceSeen, Finding, JournalSeen, Offline, Report,
};
use tidewater_proto::{ids::Position, units::counted};

use super::{ServerArg, debug_meta, debug_rebuild};
use crate::{
    failure::{Code, Failure},
    output::{Output, item},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Verify the data directory of a stopped chunkserver; exit with code 6 if it is damaged
    VerifyStore {
        /// Data directory (not modified)
        dir: PathBuf,
        #[command(flatten)]
        devices: Devices,
    },
    /// Verify the data directory of a stopped meta node; exit with code 6 if it is damaged
    VerifyMeta {
        /// Data directory (not modified)
        dir: PathBuf,
    },
    /// Reconstruct a metadata backup from stopped chunkservers when no backup exists
    RebuildTable {
        /// Directory to create; pass it to `tidewater meta restore --backup`
        #[arg(long)]
        out: PathBuf,
        /// Replicas per segment (default: each volume's most common count, at least 3)
        #[arg(long, value_parser = clap::value_parser!(u8).range(1..=5))]
        replicas: Option<u8>,
        /// Id of a chunkserver that was removed, or whose directory is lost (repeatable)
        #[arg(long, value_name = "SERVER")]
        without: Vec<ServerArg>,
        /// Data directories of all chunkservers (not modified)
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
    },
}

/// Overrides for device paths.
#[derive(Debug, clap::Args)]
pub(crate) struct Devices {
    /// Directory of a device that is not at DIR/NAME (repeatable)
    #[arg(long = "device", value_name = "NAME=DIR")]
    devices: Vec<DeviceArg>,
}

/// A `--device NAME=DIR` argument.
#[derive(Clone, Debug)]
struct DeviceArg {
    name: String,
    directory: PathBuf,
}

impl std::str::FromStr for DeviceArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some((name, directory)) if !name.is_empty() && !directory.is_empty() => {
                Ok(Self { name: name.to_owned(), directory: directory.into() })
            }
            _ => Err("expected NAME=DIR"),
        }
    }
}

pub(crate) fn run(output: Output, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::VerifyStore { dir, devices } => verify_store(output, &dir, devices),
        Verb::VerifyMeta { dir } => debug_meta::run(output, &dir),
        Verb::RebuildTable { out, replicas, without, dirs } => {
            debug_rebuild::run(output, &out, replicas, &without, &dirs)
        }
    }
}

fn verify_store(output: Output, dir: &Path, devices: Devices) -> Result<(), Failure> {
    let store = open(dir, devices)?;
    let server = store.identity().server.0;
    let cluster = store.identity().cluster.clone();
    let report = store.verify();
    let shown = StoreReport::new(dir, server, cluster, &report);
    output.one(&shown)?;
    output.section(&shown.copies)?;
    output.section(&shown.first_findings)?;
    match shown.findings {
        0 => Ok(()),
        count => Err(Failure::new(Code::Unhealthy, counted(count, "finding"))),
    }
}

fn open(dir: &Path, devices: Devices) -> Result<Offline, Failure> {
    let directories: BTreeMap<_, _> =
        devices.devices.into_iter().map(|d| (d.name, d.directory)).collect();
    Ok(Offline::open(dir, &directories)?)
}

/// Output of `verify-store`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StoreReport {
    #[serde(rename = "folder")]
    directory: String,
    role: &'static str,
    server: u64,
    cluster: String,
    devices: Vec<Device>,
    journals: Vec<Journal>,
    copies: Vec<ReplicaView>,
    /// Stored blocks that match their checksums.
    blocks: u64,
    /// Stored blocks that journal replay will rewrite at the next start.
    blocks_pending: u64,
    findings: u64,
    first_findings: Vec<FindingView>,
}

#[derive(Debug, Serialize)]
struct Device {
    name: String,
    slots: u32,
    used: u32,
}

#[derive(Debug, Serialize)]
struct Journal {
    shard: usize,
    batches: u64,
    last: u64,
    torn: Option<Torn>,
}

#[derive(Debug, Serialize)]
struct Torn {
    file: String,
    offset: u64,
}

#[derive(Debug, Serialize)]
struct PositionView {
    epoch: u64,
    sequence: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReplicaView {
    replica: u64,
    volume: u64,
    segment: u32,
    state: &'static str,
    epoch: u64,
    token: u64,
    base: PositionView,
    commit: u64,
    last: PositionView,
    chunks: u64,
    bad_blocks: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct FindingView {
    pub(super) code: &'static str,
    pub(super) message: String,
}

impl StoreReport {
    fn new(dir: &Path, server: u64, cluster: String, report: &Report) -> Self {
        Self {
            directory: dir.display().to_string(),
            role: "chunkserver",
            server,
            cluster,
            devices: report.devices.iter().map(Device::from).collect(),
            journals: report.journals.iter().map(Journal::from).collect(),
            copies: report.copies.iter().map(ReplicaView::from).collect(),
            blocks: report.blocks,
            blocks_pending: report.blocks_pending,
            findings: report.findings.count(),
            first_findings: report.findings.first().iter().map(FindingView::from).collect(),
        }
    }
}

impl From<&DeviceSeen> for Device {
    fn from(seen: &DeviceSeen) -> Self {
        Self { name: seen.name.clone(), slots: seen.slots, used: seen.used }
    }
}

impl From<&JournalSeen> for Journal {
    fn from(seen: &JournalSeen) -> Self {
        let torn = seen.torn.clone().map(|(file, offset)| Torn { file, offset });
        Self { shard: seen.shard, batches: seen.batches, last: seen.last, torn }
    }
}

impl From<Position> for PositionView {
    fn from(at: Position) -> Self {
        Self { epoch: at.epoch.0, sequence: at.sequence.0 }
    }
}

impl From<&CopySeen> for ReplicaView {
    fn from(seen: &CopySeen) -> Self {
        Self {
            replica: seen.replica.0,
            volume: seen.segment.volume.0,
            segment: seen.segment.index,
            state: match seen.state {
                CopyState::Whole if seen.is_fragment() => "fragment",
                CopyState::Whole => "whole",
                CopyState::Filling => "filling",
                CopyState::Incomplete => "incomplete",
                CopyState::Lost => "lost",
            },
            epoch: if seen.is_fragment() { 0 } else { seen.epoch.0 },
            token: seen.token.0,
            base: seen.base.into(),
            commit: seen.commit.0,
            last: seen.last.into(),
            chunks: seen.chunks,
            bad_blocks: seen.bad_blocks,
        }
    }
}

impl From<&Finding> for FindingView {
    fn from(finding: &Finding) -> Self {
        Self { code: finding.code(), message: finding.to_string() }
    }
}

impl std::fmt::Display for PositionView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "e{}#{}", self.epoch, self.sequence)
    }
}

item! {
    "StoreReport" for StoreReport, |self, _|
    name: self.directory;
    let device = |d: &Device| format!("{}: {} of {} slots", d.name, d.used, d.slots);
    let devices = self.devices.iter().map(device).collect::<Vec<_>>();
    let journals = self.journals.iter().map(ToString::to_string).collect::<Vec<_>>();
    "FOLDER" => self.directory,
    "SERVER" => format!("s{}", self.server),
    "CLUSTER" => self.cluster,
    "DEVICES" => devices.join(", "),
    "JOURNALS" => journals.join(", "),
    "COPIES" => self.copies.len(),
    "BLOCKS" => self.blocks,
    "PENDING" => self.blocks_pending,
    "FINDINGS" => self.findings,
}

impl std::fmt::Display for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} batches", self.shard, self.batches)?;
        match &self.torn {
            Some(Torn { file, offset }) => write!(f, ", torn at byte {offset} of {file}"),
            None => Ok(()),
        }
    }
}

item! {
    "Copy" for ReplicaView, |self, _|
    name: format!("c{}", self.replica);
    "COPY" => self.name(),
    "SEGMENT" => format!("v{}.{}", self.volume, self.segment),
    "STATE" => self.state,
    "EPOCH" => format!("e{}", self.epoch),
    "TOKEN" => self.token,
    "BASE" => self.base,
    "COMMIT" => format!("#{}", self.commit),
    "LAST" => self.last,
    "CHUNKS" => self.chunks,
    "BAD" => self.bad_blocks,
}

item! {
    "Finding" for FindingView, |self, _|
    name: self.code;
    "CODE" => self.code,
    "MESSAGE" => self.message,
}
