//! `tidewater decision`.

use serde::Serialize;
use tidewater_proto::rpc;

use super::cell;
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{Item, Sizes, time},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// List the last 1,000 decisions with their promised and realised gain
    List {
        /// Only decisions about this volume
        #[arg(long)]
        volume: Option<String>,
    },
    /// Start the migration of a pending decision
    Approve {
        /// Decision id
        id: u64,
    },
    /// Drop a pending decision, or roll back the migration of a started one; starts the volume's cooldown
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
            return context.output.list(&all.into_iter().map(View::from).collect::<Vec<_>>());
        }
        Verb::Approve { id } => cluster.approve_decision(request(id)).await?,
        Verb::Veto { id } => cluster.veto_decision(request(id)).await?,
    };
    context.output.one(&View::from(decision))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct View {
    id: u64,
    volume: String,
    state: String,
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
}

impl From<rpc::Decision> for View {
    fn from(d: rpc::Decision) -> Self {
        Self {
            id: d.id,
            volume: d.volume,
            state: d.state,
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
        }
    }
}

impl Item for View {
    const KIND: &'static str = "Decision";
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "VOLUME",
        "STATE",
        "REASON",
        "FROM",
        "TO",
        "SIZE",
        "CREATED",
        "MIGRATION",
        "PROMISED",
        "REALISED",
        "PAID",
    ];

    fn name(&self) -> String {
        self.id.to_string()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let servers =
            |ids: &[u64]| ids.iter().map(|id| format!("s{id}")).collect::<Vec<_>>().join(",");
        let state = self.migration_state.as_deref().unwrap_or("ended");
        vec![
            self.name(),
            self.volume.clone(),
            self.state.clone(),
            self.reason.clone(),
            servers(&self.sources),
            servers(&self.targets),
            sizes.show(self.bytes),
            self.created.clone(),
            cell(self.migration.map(|id| format!("{id} ({state})"))),
            format!("{:.1}s", self.promised_gain_seconds),
            cell(
                self.realised_gain_seconds
                    .map(|seconds| format!("{seconds:.1}s").replace("-0.0", "0.0")),
            ),
            cell(self.paid.map(|paid| if paid { "yes" } else { "no" })),
        ]
    }
}
