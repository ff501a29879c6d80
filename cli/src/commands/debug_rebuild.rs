//! `tidewater debug rebuild-table`: a backup of the metadata made from the data directories of chunkservers.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use serde::Serialize;
use tidewater_chunkserver::store::verify::{CopySeen, CopyState, FINDINGS_MAX, Offline};
use tidewater_meta::{CopyLeft, Remains, VolumeLeft, write_image};
use tidewater_proto::{ids::ServerId, record::Durability, units::counted};

use super::{ServerArg, debug::FindingView};
use crate::{
    failure::{Code, Failure},
    output::{Output, item},
};

/// Explains the defaults used for settings that chunkservers do not store.
const NOTE: &str = "chunkservers do not store volume settings: names are derived from ids, durability is `sync`, and \
                    without --replicas each volume gets its most common replica count (at least 3, given enough servers)";

pub(super) fn run(
    output: Output,
    out: &Path,
    replicas: Option<u8>,
    without: &[ServerArg],
    dirs: &[PathBuf],
) -> Result<(), Failure> {
    let mut gathered = Gathered::default();
    gathered.remains.replicas = replicas;
    for dir in dirs {
        gathered.add(dir)?;
    }
    let Gathered { remains, servers, mut findings } = gathered;
    check_complete(&remains, without)?;
    let volumes = write_image(out, &remains)?;
    for segment in volumes.iter().flat_map(|volume| &volume.lost) {
        findings.add("SEGMENT_LOST", format!("segment {segment} has no complete replica"));
    }
    let rebuilt = Rebuilt {
        backup: out.display().to_string(),
        cluster: remains.cluster,
        segment_bytes: remains.segment_bytes,
        servers,
        volumes: volumes.iter().map(Volume::from).collect(),
        findings: findings.count,
        first_findings: findings.first,
    };
    output.one(&rebuilt)?;
    output.section(&rebuilt.volumes)?;
    output.section(&rebuilt.first_findings)?;
    if !output.format.is_json() {
        eprintln!("{NOTE}");
    }
    match rebuilt.findings {
        0 => Ok(()),
        count => Err(Failure::new(Code::Unhealthy, counted(count, "finding"))
            .hint("the backup was written; run `tidewater debug verify-store DIR` for details")),
    }
}

/// Refuses a gap in the servers' ids, which are issued in sequence. Segments that only an omitted server holds would
/// read as zeroes.
fn check_complete(remains: &Remains, without: &[ServerArg]) -> Result<(), Failure> {
    let newest = remains.servers.keys().map(|server| server.0).max().unwrap_or_default();
    let omitted: Vec<_> = (1..newest)
        .filter(|&id| !remains.servers.contains_key(&ServerId(id)))
        .filter(|&id| !without.contains(&ServerArg::Id(id)))
        .map(|id| ServerId(id).to_string())
        .collect();
    if omitted.is_empty() {
        return Ok(());
    }
    let message = format!("no listed directory belongs to {}", omitted.join(", "));
    Err(Failure::new(Code::Usage, message).hint(format!(
        "list every chunkserver's directory; for servers that were removed or are lost, add --without {}",
        omitted.join(" --without ")
    )))
}

/// Replicas and findings collected from the data directories.
#[derive(Default)]
struct Gathered {
    remains: Remains,
    servers: Vec<Source>,
    findings: Findings,
}

#[derive(Default)]
struct Findings {
    first: Vec<FindingView>,
    count: u64,
}

impl Findings {
    fn add(&mut self, code: &'static str, message: String) {
        self.count += 1;
        if self.first.len() < FINDINGS_MAX {
            self.first.push(FindingView { code, message });
        }
    }
}

impl Gathered {
    fn add(&mut self, dir: &Path) -> Result<(), Failure> {
        let store = Offline::open(dir, &BTreeMap::new())?;
        let identity = store.identity().clone();
        let segment_bytes = store.segment_bytes();
        let remains = &mut self.remains;
        if self.servers.is_empty() {
            remains.cluster.clone_from(&identity.cluster);
            remains.segment_bytes = segment_bytes;
            remains.now_ms = now_ms();
        }
        if (&remains.cluster, remains.segment_bytes) != (&identity.cluster, segment_bytes) {
            let message = format!(
                "{} belongs to cluster {}, but the preceding directories belong to {}",
                dir.display(),
                identity.cluster,
                remains.cluster
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        if remains.servers.insert(identity.server, store.store().to_owned()).is_some() {
            let message = format!(
                "{} belongs to {}, which was already listed",
                dir.display(),
                identity.server
            );
            return Err(Failure::new(Code::Usage, message));
        }
        let mut report = store.survey();
        // The servers report their fragments during the restore.
        report.copies.retain(|replica| !replica.is_fragment());
        for replica in &report.copies {
            remains.session = remains.session.max(replica.session);
            remains.copies.push(left(identity.server, replica));
        }
        for finding in report.findings.first() {
            self.findings.add(finding.code(), format!("{}: {finding}", dir.display()));
        }
        self.findings.count += report.findings.count() - report.findings.first().len() as u64;
        let copies = report.copies.len() as u64;
        let directory = dir.display().to_string();
        self.servers.push(Source { server: identity.server.0, directory, copies });
        Ok(())
    }
}

fn left(server: ServerId, copy: &CopySeen) -> CopyLeft {
    CopyLeft {
        server,
        replica: copy.replica,
        segment: copy.segment,
        epoch: copy.epoch,
        token: copy.token,
        last: copy.last,
        whole: copy.state == CopyState::Whole,
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Output of `rebuild-table`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Rebuilt {
    backup: String,
    cluster: String,
    segment_bytes: u64,
    servers: Vec<Source>,
    volumes: Vec<Volume>,
    findings: u64,
    first_findings: Vec<FindingView>,
}

#[derive(Debug, Serialize)]
struct Source {
    server: u64,
    #[serde(rename = "folder")]
    directory: String,
    copies: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    id: u64,
    name: String,
    size_bytes: u64,
    replicas: u8,
    durability: &'static str,
    /// Segments with at least one complete replica.
    segments: u32,
    /// Segments with no complete replica.
    lost: u32,
}

impl From<&VolumeLeft> for Volume {
    fn from(left: &VolumeLeft) -> Self {
        Self {
            id: left.id.0,
            name: left.name.clone(),
            size_bytes: left.size_bytes,
            replicas: left.replicas,
            durability: match left.durability {
                Durability::Sync => "sync",
                Durability::Flush => "flush",
            },
            segments: left.segments,
            lost: left.lost.len() as u32,
        }
    }
}

item! {
    "RebuiltTable" for Rebuilt, |self, sizes|
    name: self.backup;
    let server = |s: &Source| format!("s{}: {}", s.server, counted(s.copies, "replica"));
    "BACKUP" => self.backup,
    "CLUSTER" => self.cluster,
    "SEGMENT" => sizes.show(self.segment_bytes),
    "SERVERS" => self.servers.iter().map(server).collect::<Vec<_>>().join(", "),
    "VOLUMES" => self.volumes.len(),
    "FINDINGS" => self.findings,
}

item! {
    "RebuiltVolume" for Volume, |self, sizes|
    name: self.name;
    "NAME" => self.name,
    "SIZE" => sizes.show(self.size_bytes),
    "REPLICAS" => self.replicas,
    "DURABILITY" => self.durability,
    "SEGMENTS" => self.segments,
    "LOST" => self.lost,
}
