//! `tidewater health`: reports each problem in the cluster on one line.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use serde::Serialize;
use tidewater_proto::{erasure::Coding, rpc};

use super::{cluster, node, segment, volume};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{Format, Item, Output, Sizes},
};

/// Volumes whose segments are listed concurrently.
const LISTINGS_MAX: usize = 16;

/// Impact of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Redundancy is reduced or at risk.
    Warning,
    /// Some operations are blocked or failing.
    Error,
}

/// A problem detected by a health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    code: String,
    severity: Severity,
    subject: String,
    message: String,
}

/// Findings, with the number of volumes and segments checked.
pub(crate) struct HealthReport {
    pub(crate) findings: Vec<Finding>,
    pub(crate) volumes: usize,
    pub(crate) segments: usize,
}

impl HealthReport {
    /// How many findings have this code.
    pub(crate) fn count(&self, code: &str) -> usize {
        self.findings.iter().filter(|finding| finding.code == code).count()
    }
}

/// Checks meta nodes, chunkservers and segments.
pub(crate) async fn check(
    context: &Context,
    status: &rpc::StatusReply,
    servers: &[rpc::Server],
) -> Result<HealthReport, Failure> {
    let mut findings = check_metas(&status.nodes).await;
    findings.extend(check_servers(servers));
    findings.extend(leader_warnings(context).await?);
    let (volumes, mut placed) = (volume::list(context, false).await?, 0);
    if let Some(restore) = &status.restore {
        findings.push(restoring(restore));
        return Ok(HealthReport { findings, volumes: volumes.len(), segments: placed });
    }
    let down: BTreeSet<_> = servers.iter().filter(|s| !s.alive).map(node::id_of).collect();
    let listings = volumes.iter().map(|volume| segment::all(context, volume.id));
    let mut listings = stream::iter(listings).buffered(LISTINGS_MAX);
    for volume in &volumes {
        let segments = listings.try_next().await?.unwrap_or_default();
        findings.extend(check_segments(&volume.name, &segments, &down));
        placed += segments.len();
    }
    drop(listings);
    // Trashed volumes can be restored, so check them too. Use ids, since their names may have been reused.
    for volume in volume::list(context, true).await? {
        let segments = segment::all(context, volume.id).await?;
        let trashed = check_segments(&format!("v{}", volume.id), &segments, &down);
        findings.extend(trashed.into_iter().map(|finding| {
            let message = format!("{}; its volume is in the trash", finding.message);
            Finding { message, ..finding }
        }));
        placed += segments.len();
    }
    Ok(HealthReport { findings, volumes: volumes.len(), segments: placed })
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let status = cluster::status(context).await?;
    let findings = match node::list(context).await {
        Ok(servers) => check(context, &status, &servers).await?.findings,
        // Listing servers needs a quorum, whereas `status` may still name a leader that has lost it.
        Err(failure) if matches!(failure.code, Code::Unreachable | Code::TimedOut) => {
            [vec![no_leader()], check_metas(&status.nodes).await].concat()
        }
        Err(failure) => return Err(failure),
    };
    let output = context.output;
    match output.format {
        Format::Table if findings.is_empty() => crate::output::line("OK")?,
        _ => Output { ..output }.list(&findings)?,
    }
    if findings.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Code::Unhealthy, format!("{} findings", findings.len())))
}

fn no_leader() -> Finding {
    Finding {
        code: "META_NO_LEADER".to_owned(),
        severity: Severity::Error,
        subject: "cluster".to_owned(),
        message: "no meta leader; attached volumes keep working, but metadata cannot change"
            .to_owned(),
    }
}

/// Replaces the segment findings during a restore, when segment state is not yet known.
fn restoring(restore: &rpc::RestoreStatus) -> Finding {
    let (heard, all) = (restore.reported.len(), restore.servers);
    Finding {
        code: "CLUSTER_RESTORING".to_owned(),
        severity: Severity::Error,
        subject: "cluster".to_owned(),
        message: format!(
            "{heard} of {all} chunkservers have reported their replicas; I/O is blocked"
        ),
    }
}

/// Probes each meta node and reports those that are unreachable or have the wrong id.
async fn check_metas(nodes: &[rpc::MetaNode]) -> Vec<Finding> {
    let silent = nodes.iter().map(|node| async move {
        let why = match cluster::status_of(&node.address).await {
            Ok(status) if status.node == node.id => return None,
            Ok(status) => format!("a different meta node (m{}) responded", status.node),
            Err(error) => format!("no response: {error}"),
        };
        Some(Finding {
            code: "META_NODE_DOWN".to_owned(),
            severity: Severity::Warning,
            subject: format!("m{}", node.id),
            message: format!("at {}: {why}", node.address),
        })
    });
    join_all(silent).await.into_iter().flatten().collect()
}

fn check_servers(servers: &[rpc::Server]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for server in servers {
        let subject = format!("s{}", node::id_of(server));
        if !server.alive {
            findings.push(Finding {
                code: "NODE_DOWN".to_owned(),
                severity: Severity::Warning,
                subject: subject.clone(),
                message: "the server is not sending heartbeats".to_owned(),
            });
        }
        if server.slow {
            findings.push(Finding {
                code: "NODE_SLOW".to_owned(),
                severity: Severity::Warning,
                subject: subject.clone(),
                message:
                    "the server is much slower than its peers; its work moves to other servers"
                        .to_owned(),
            });
        }
        if server.low_on_space {
            findings.push(Finding {
                code: "NODE_FULL".to_owned(),
                severity: Severity::Error,
                subject: subject.clone(),
                message: "the server is low on space; writes that need a new chunk on it fail"
                    .to_owned(),
            });
        }
        for device in server.devices.iter().filter(|d| d.failed) {
            findings.push(Finding {
                code: "DEVICE_FAILED".to_owned(),
                severity: Severity::Warning,
                subject: format!("{subject}/{}", device.name),
                message: "the device failed a write and is out of service".to_owned(),
            });
        }
    }
    findings
}

fn check_segments(volume: &str, segments: &[rpc::Segment], down: &BTreeSet<u64>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for segment in segments {
        let subject = format!("{volume}#{}", segment.index);
        let members = segment.members.len();
        // A replica set at its minimum size cannot drop a failed member, so I/O blocks.
        let at_floor = members <= segment.floor as usize;
        let awaited = segment.members.iter().find(|m| at_floor && down.contains(&m.server));
        let why = if segment.active_epoch == Some(segment.epoch) {
            awaited.map(|member| {
                format!("s{} is down and holds a required replica; I/O is blocked", member.server)
            })
        } else {
            Some(format!("no primary has activated epoch {}; I/O is blocked", segment.epoch))
        };
        findings.extend(why.map(|message| Finding {
            code: "SEGMENT_INACTIVE".to_owned(),
            severity: Severity::Error,
            subject: subject.clone(),
            message,
        }));
        findings.extend(check_bases(&subject, segment, down));
        if members < segment.replicas as usize {
            findings.push(Finding {
                code: "SEGMENT_DEGRADED".to_owned(),
                severity: Severity::Warning,
                subject,
                message: format!("{members} of {} replicas", segment.replicas),
            });
        }
    }
    findings
}

/// Reports the erasure-coded bases of a segment that lack fragments.
fn check_bases(subject: &str, segment: &rpc::Segment, down: &BTreeSet<u64>) -> Vec<Finding> {
    let coding = segment.coding.as_ref().and_then(|coding| Coding::try_from(coding).ok());
    let mut findings = Vec::new();
    for base in coding.unwrap_or_default().bases.iter().filter(|base| base.is_built()) {
        let fragments = base.fragments.iter();
        let intact = fragments.filter(|f| !f.damaged && !down.contains(&f.server.0)).count();
        let (width, data) = (base.scheme.width(), usize::from(base.scheme.data));
        let (code, severity) = if intact < data {
            ("BASE_UNREADABLE", Severity::Error)
        } else if intact < width {
            ("BASE_DEGRADED", Severity::Warning)
        } else {
            continue;
        };
        let message = format!(
            "{intact} of {width} fragments of coded base {} are intact; reads need {data}",
            base.id
        );
        findings.push(Finding {
            code: code.to_owned(),
            severity,
            subject: subject.to_owned(),
            message,
        });
    }
    findings
}

impl Item for Finding {
    const KIND: &'static str = "Finding";
    const COLUMNS: &'static [&'static str] = &["CODE", "SEVERITY", "SUBJECT", "MESSAGE"];

    fn name(&self) -> String {
        self.code.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let severity = match self.severity {
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        vec![self.code.clone(), severity.to_owned(), self.subject.clone(), self.message.clone()]
    }
}

/// Problems that only the leader can see. A leader of the first release reports none.
async fn leader_warnings(context: &Context) -> Result<Vec<Finding>, Failure> {
    let warnings = match context.cluster.list_warnings(rpc::Empty {}).await {
        Err(error) if error.code == tidewater_client::MetaCode::Unsupported => Vec::new(),
        reply => reply?.warnings,
    };
    let finding = |rpc::Warning { code, subject, message }| Finding {
        code,
        severity: Severity::Warning,
        subject,
        message,
    };
    Ok(warnings.into_iter().map(finding).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(members: u64, active_epoch: Option<u64>) -> rpc::Segment {
        let member = |i| rpc::Member { replica: i, server: i, fresh: false };
        rpc::Segment {
            epoch: 5,
            replicas: 3,
            floor: 2,
            members: (1..=members).map(member).collect(),
            active_epoch,
            ..Default::default()
        }
    }

    #[test]
    fn a_segment_with_all_copies_and_an_active_primary_is_healthy() {
        assert_eq!(check_segments("v", &[segment(3, Some(5))], &BTreeSet::new()), []);
    }

    #[test]
    fn missing_copies_warn_and_a_stale_active_epoch_is_an_error() {
        let codes_with = |s, down: &[u64]| {
            let found = check_segments("v", &[s], &down.iter().copied().collect());
            found.iter().map(|f| f.code.clone()).collect::<Vec<_>>()
        };
        let codes = |s| codes_with(s, &[]);
        assert_eq!(codes(segment(2, Some(5))), ["SEGMENT_DEGRADED"]);
        assert_eq!(codes(segment(3, Some(4))), ["SEGMENT_INACTIVE"]);
        assert_eq!(codes(segment(2, None)), ["SEGMENT_INACTIVE", "SEGMENT_DEGRADED"]);
        assert_eq!(codes_with(segment(3, Some(5)), &[3]), [""; 0], "one failure is tolerated");
        let waits = ["SEGMENT_INACTIVE", "SEGMENT_DEGRADED"];
        assert_eq!(codes_with(segment(2, Some(5)), &[2]), waits, "two failures block I/O");
    }

    #[test]
    fn a_silent_or_full_server_and_a_failed_device_are_findings() {
        let device = rpc::Device { name: "d0".into(), failed: true, ..Default::default() };
        let server =
            rpc::Server { low_on_space: true, devices: vec![device], ..Default::default() };
        let codes: Vec<_> = check_servers(&[server]).iter().map(|f| f.code.clone()).collect();
        assert_eq!(codes, ["NODE_DOWN", "NODE_FULL", "DEVICE_FAILED"]);
    }
}
