//! `tidewater health`: reports each problem in the cluster on one line.

mod fallback;
pub(super) mod volumes;

use std::collections::BTreeSet;

use serde::Serialize;
use tidewater_meta::findings::Finding;
use tidewater_proto::{rpc, units::counted};

use super::{HostNames, cluster};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{Format, item, line},
    target,
};

/// Maximum table rows per finding code. The other output formats show every finding that the leader lists.
const TABLE_ROWS_MAX: usize = 20;

/// A problem, or a count of the problems of one code that are not listed.
#[derive(Serialize)]
struct FindingRow {
    /// The code and the severity are shown as received, because the leader may be of a later release.
    code: String,
    severity: &'static str,
    subject: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<u64>,
    /// The hosts of the chunkservers and meta nodes that the finding mentions.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    hosts: BTreeSet<String>,
}

impl FindingRow {
    fn name_hosts(&mut self, names: &HostNames, format: Format) {
        let has_ids = Finding::from_code(&self.code).is_some_and(Finding::is_about_processes);
        let texts = has_ids.then_some(&mut self.subject).into_iter().chain([&mut self.message]);
        self.hosts = names.present(format, texts);
    }
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let status = cluster::status(context).await?;
    let groups = match context.cluster.get_health(rpc::Empty {}).await.map_err(Failure::from) {
        Ok(report) => report.groups,
        // The check needs a quorum, whereas `status` may still name a leader that has lost it.
        Err(failure) if matches!(failure.code, Code::Unreachable | Code::TimedOut) => {
            match target::removal(context.cluster.endpoints()).await {
                Some(removal) => fallback::on_removed_host(removal),
                None => fallback::without_leader(&status).await,
            }
        }
        Err(failure) => return Err(failure),
    };
    match context.output.format {
        Format::Table if groups.is_empty() => line("OK")?,
        format => {
            let names = HostNames::known_to(&context.cluster).await;
            let mut rows = rows(&groups, format);
            for row in &mut rows {
                row.name_hosts(&names, format);
            }
            context.output.list(&rows)?;
        }
    }
    match groups.iter().map(|group| group.total).sum::<u64>() {
        0 => Ok(()),
        total => Err(Failure::new(Code::Unhealthy, counted(total, "finding"))),
    }
}

/// The subject and message that stand for `count` findings of one code and volume.
pub(crate) fn summarise(
    rpc::Finding { subject, message }: &rpc::Finding,
    count: u64,
) -> (String, String) {
    match subject.rsplit_once('#').filter(|(_, index)| index.parse::<u32>().is_ok()) {
        _ if count == 1 => (subject.clone(), message.clone()),
        Some((volume, index)) => (
            volume.to_owned(),
            format!("{count} segments are affected; in segment {index}, {message}"),
        ),
        None => (
            subject.clone(),
            format!("the volume has {count} such problems; for example, {message}"),
        ),
    }
}

fn rows(groups: &[rpc::FindingGroup], format: Format) -> Vec<FindingRow> {
    let limit = if format == Format::Table { TABLE_ROWS_MAX } else { usize::MAX };
    let mut rows = Vec::new();
    for group in groups {
        let severity = group.severity().label();
        let total = group.total;
        let row = |subject, message, omitted| FindingRow {
            code: group.code.clone(),
            severity,
            subject,
            message,
            omitted,
            hosts: BTreeSet::new(),
        };
        // A table has one row per volume, and the other formats have one per finding.
        let mut listed: Vec<_> = if format == Format::Table && !group.summaries.is_empty() {
            group
                .summaries
                .iter()
                .filter_map(|all| Some((all.first.as_ref()?, all.count)))
                .collect()
        } else {
            group.findings.iter().map(|one| (one, 1)).collect()
        };
        listed.truncate(limit);
        for &(first, count) in &listed {
            let (subject, message) = summarise(first, count);
            rows.push(row(subject, message, None));
        }
        if let omitted @ 1.. = total.saturating_sub(listed.iter().map(|(_, count)| count).sum()) {
            let message = format!("{omitted} more are not listed; {total} in total");
            rows.push(row("...".to_owned(), message, Some(omitted)));
        }
    }
    rows
}

item! {
    "Finding" for FindingRow, |self, _|
    name: self.code;
    "CODE" => self.code,
    "SEVERITY" => self.severity,
    "SUBJECT" => self.subject,
    "MESSAGE" => self.message,
}
