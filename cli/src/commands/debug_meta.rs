//! `tidewater debug verify-meta`.

use std::path::Path;

use serde::Serialize;
use tidewater_meta::{NodeFinding, NodeSeen, verify_node};
use tidewater_proto::units::counted;

use super::debug::FindingView;
use crate::{
    failure::{Code, Failure},
    output::{Output, item},
};

pub(super) fn run(output: Output, dir: &Path) -> Result<(), Failure> {
    if !dir.join("db").is_dir() {
        let text = format!("{} is not a meta node's data directory", dir.display());
        let hint = "pass the meta node's `data-dir`";
        return Err(Failure::new(Code::NotFound, text).hint(hint));
    }
    let shown = NodeReport::new(dir, &verify_node(dir)?);
    output.one(&shown)?;
    output.section(&shown.first_findings)?;
    match shown.findings {
        0 => Ok(()),
        count => Err(Failure::new(Code::Unhealthy, counted(count, "finding"))),
    }
}

/// Output of `verify-meta`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeReport {
    #[serde(rename = "folder")]
    directory: String,
    role: &'static str,
    node: u64,
    cluster: Option<String>,
    applied: u64,
    last_entry: u64,
    entries: u64,
    rows: u64,
    state_hash: String,
    findings: usize,
    first_findings: Vec<FindingView>,
}

impl NodeReport {
    fn new(dir: &Path, seen: &NodeSeen) -> Self {
        let found = |finding: &NodeFinding| FindingView {
            code: finding.code(),
            message: finding.to_string(),
        };
        Self {
            directory: dir.display().to_string(),
            role: "meta",
            node: seen.node,
            cluster: seen.cluster.clone(),
            applied: seen.applied,
            last_entry: seen.last,
            entries: seen.entries,
            rows: seen.rows,
            state_hash: seen.state_hash.clone(),
            findings: seen.findings.len(),
            first_findings: seen.findings.iter().map(found).collect(),
        }
    }
}

item! {
    "NodeReport" for NodeReport, |self, _|
    name: self.directory;
    "FOLDER" => self.directory,
    "NODE" => self.node,
    "CLUSTER" => self.cluster.clone().unwrap_or_default(),
    "APPLIED" => self.applied,
    "LAST ENTRY" => self.last_entry,
    "ENTRIES" => self.entries,
    "ROWS" => self.rows,
    "STATE" => self.state_hash,
    "FINDINGS" => self.findings,
}
