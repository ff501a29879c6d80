//! `tidewater decision`.

use serde::Serialize;
use tidewater_proto::{rpc, units::gain_text};

use super::{cell, percent};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{item, servers, time},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// List the last 1,000 decisions with their result, and the p99 latency and server load before and after
    List {
        /// Only decisions about this volume
        #[arg(long)]
        volume: Option<String>,
    },
    /// Carry out a pending decision: hand over its primaries, or start its migration
    Approve {
        /// Decision id
        id: u64,
    },
    /// Drop a pending decision, or undo a handover or an unfinished copy; starts the volume's cooldown
    Veto {
        /// Decision id
        id: u64,
    },
}

pub(super) fn request(id: u64) -> rpc::DecisionRequest {
    rpc::DecisionRequest { id, actor: actor() }
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let decision = match verb {
        Verb::List { volume } => {
            let mut all = cluster.list_decisions(rpc::Empty {}).await?.decisions;
            all.retain(|decision| volume.as_ref().is_none_or(|name| *name == decision.volume));
            let views: Vec<_> = all.into_iter().map(View::from).collect();
            return context.list_with_hosts(&views).await;
        }
        Verb::Approve { id } => cluster.approve_decision(request(id)).await?,
        Verb::Veto { id } => cluster.veto_decision(request(id)).await?,
    };
    context.one_with_hosts(&View::from(decision)).await
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct View {
    id: u64,
    volume: String,
    state: String,
    /// Equals `state`. The manual of release 0.4.0 names this field.
    progress: String,
    reason: String,
    created: String,
    created_ms: u64,
    peak_ms: u64,
    sources: Vec<u64>,
    targets: Vec<u64>,
    bytes: u64,
    migration: Option<u64>,
    migration_state: Option<String>,
    migration_ended_ms: Option<u64>,
    promised_gain_seconds: f64,
    realised_gain_seconds: Option<f64>,
    paid: Option<bool>,
    result: String,
    effective_ms: Option<u64>,
    can_undo: bool,
    action: String,
    segments: u32,
    before: MeasuredView,
    after: MeasuredView,
    #[serde(skip_serializing_if = "Option::is_none")]
    proximity: Option<ProximityView>,
}

/// The host that a decision brings data near to, and the round-trip time of its reads.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ProximityView {
    host: String,
    arrival: String,
    before_seconds: f64,
    after_seconds: f64,
}

/// The worst load that was measured on one side of a decision.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MeasuredView {
    p99_seconds: Option<f64>,
    utilization: Option<f64>,
}

impl From<Option<rpc::MeasuredLoad>> for MeasuredView {
    fn from(measured: Option<rpc::MeasuredLoad>) -> Self {
        let rpc::MeasuredLoad { p99_seconds, utilisation } = measured.unwrap_or_default();
        Self { p99_seconds, utilization: utilisation }
    }
}

/// Shows a measurement before and after a decision, with a question mark for a missing side.
fn change(before: Option<f64>, after: Option<f64>, show: fn(f64) -> String) -> String {
    let side = |value: Option<f64>| value.map_or_else(|| "?".to_owned(), show);
    cell(before.or(after).map(|_| format!("{} -> {}", side(before), side(after))))
}

fn milliseconds(seconds: f64) -> String {
    let digits = usize::from(seconds < 0.01);
    format!("{:.digits$}ms", seconds * 1e3)
}

/// The leader keeps a decision `started` after its move has ended, so this adds the result.
fn state(decision: &rpc::Decision) -> &str {
    match (decision.state.as_str(), decision.migration) {
        ("started", None) => "done",
        // The migration has left the history.
        ("started", Some(_)) if decision.migration_state.is_empty() => "ended",
        ("started", Some(_)) if decision.migration_ended_ms.is_some() => &decision.migration_state,
        (state, _) => state,
    }
}

impl From<rpc::Decision> for View {
    fn from(d: rpc::Decision) -> Self {
        Self {
            id: d.id,
            state: state(&d).to_owned(),
            progress: state(&d).to_owned(),
            volume: d.volume,
            reason: d.reason,
            created: time(d.created_ms),
            created_ms: d.created_ms,
            peak_ms: d.peak_ms,
            sources: d.sources,
            targets: d.targets,
            bytes: d.bytes,
            migration: d.migration,
            migration_state: Some(d.migration_state).filter(|state| !state.is_empty()),
            migration_ended_ms: d.migration_ended_ms,
            promised_gain_seconds: d.promised_gain_seconds,
            realised_gain_seconds: d.realised_gain_seconds,
            paid: d.paid,
            result: d.result,
            effective_ms: d.effective_ms,
            can_undo: d.can_undo,
            action: d.action,
            segments: d.segments,
            before: d.before.into(),
            after: d.after.into(),
            proximity: d.proximity.map(
                |rpc::Proximity { host, arrival, before_seconds, after_seconds }| ProximityView {
                    host,
                    arrival,
                    before_seconds,
                    after_seconds,
                },
            ),
        }
    }
}

item! {
    "Decision" for View, |self, sizes|
    name: self.id;
    let state = self.migration_state.as_deref().unwrap_or("ended");
    let is_undone = self.state == "vetoed" && self.effective_ms.is_some();
    "ID" => self.id,
    "VOLUME" => self.volume,
    "STATE" => if is_undone { "vetoed (undone)" } else { &self.state },
    "REASON" => self.reason,
    "FROM" => servers(&self.sources),
    "TO" => servers(&self.targets),
    "SIZE" => sizes.show(self.bytes),
    "CREATED" => self.created,
    "MIGRATION" => cell(self.migration.map(|id| format!("{id} ({state})"))),
    "RESULT" => cell(Some(&self.result)),
    "EXPECTED GAIN" => cell((self.promised_gain_seconds > 0.0).then(|| gain_text(self.promised_gain_seconds))),
    "MEASURED GAIN" => cell(self.realised_gain_seconds.map(gain_text)),
    "ACTION" => cell(Some(&self.action)),
    "SEGMENTS" => self.segments,
    "P99" => change(self.before.p99_seconds, self.after.p99_seconds, milliseconds),
    "SERVER LOAD" => change(self.before.utilization, self.after.utilization, percent),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Format, Item as _, Output};

    #[test]
    fn a_decision_is_started_only_while_its_migration_runs() {
        for (state, migration, phase, migration_ended_ms, expected) in [
            ("started", None, "", None, "done"),
            ("started", Some(1), "copying", None, "started"),
            ("started", Some(1), "rolled-back", Some(5), "rolled-back"),
            ("started", Some(1), "", None, "ended"),
            ("vetoed", Some(1), "rolled-back", Some(5), "vetoed"),
        ] {
            let decision = rpc::Decision {
                state: state.to_owned(),
                migration,
                migration_state: phase.to_owned(),
                migration_ended_ms,
                ..Default::default()
            };
            let json = serde_json::to_value(View::from(decision)).unwrap();
            assert_eq!([&json["state"], &json["progress"]], [expected; 2]);
        }
    }

    #[test]
    fn row_shows_measurements_before_and_after() {
        let measured = |p99, utilisation| rpc::MeasuredLoad { p99_seconds: Some(p99), utilisation };
        let sizes = Output { format: Format::Table, headers: true, exact: false }.sizes();
        let tail = |before, after| {
            let action = "handover".to_owned();
            let decision =
                rpc::Decision { action, segments: 2, before, after, ..Default::default() };
            View::from(decision).cells(sizes).split_off(View::COLUMNS.len() - 4)
        };
        assert_eq!(
            tail(Some(measured(0.84, Some(1.0))), Some(measured(0.0042, None))),
            ["handover", "2", "840ms -> 4.2ms", "100% -> ?"]
        );
        assert_eq!(tail(None, None), ["handover", "2", "-", "-"]);
    }
}
