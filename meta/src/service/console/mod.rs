//! The `Console` gRPC service: read-only queries for the web console, searched, sorted and paged on the leader.

mod events;
mod outlook;
mod page;
mod programs;
pub(super) mod survey;
mod volumes;

use std::sync::Arc;

use tidewater_proto::rpc::{self, console_server};

use self::{
    events::search_events,
    outlook::get_outlook,
    programs::search_programs,
    volumes::{get_volume_detail, search_volumes},
};
use super::{health::blocking, telemetry::row, unary_service};
use crate::{
    consensus::{Consensus, Reply},
    leader::health::Reviewer,
    predictor::Predictor,
    reports::Fleet,
    state::slo::Slo,
    telemetry::{Load, Telemetry},
};

/// The results that the console's queries share, and their sources.
pub(crate) struct Console {
    pub(super) surveys: survey::Surveys,
    pub(super) consensus: Arc<Consensus>,
    pub(super) fleet: Arc<Fleet>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) predictor: Arc<Predictor>,
    pub(super) reviewer: Arc<Reviewer>,
}

unary_service! {
    console_server::Console, console_server::ConsoleServer<Service>;
    get_summary(console; Empty) -> ClusterSummary;
    search_volumes(console; SearchVolumesRequest) -> VolumePage;
    get_volume_detail(console; GetVolumeRequest) -> VolumeDetail;
    search_programs(console; PageRequest) -> ProgramPage;
    search_events(consensus; SearchEventsRequest) -> EventPage;
    get_outlook(consensus, telemetry, predictor; Empty) -> ClusterOutlook;
}

async fn get_summary(console: &Arc<Console>, _: rpc::Empty) -> Reply<rpc::ClusterSummary> {
    console.consensus.linearized().await?;
    blocking(console, summarize).await
}

fn summarize(console: &Console) -> rpc::ClusterSummary {
    let (findings, health_age_ms) = survey::health(console);
    let frame = survey::load(console);
    let down = survey::servers_down(console);
    let utilisations = console.predictor.utilisations();
    let load_row = |load: Load| row("", load.rates, Some(load.latency));
    let servers = frame.iter().flat_map(|frame| &frame.servers);
    let servers =
        servers.filter(|(id, _)| !down.contains(*id)).map(|(id, server)| rpc::ServerLoadRow {
            server: id.0,
            load: Some(load_row(server.load)),
            utilisation: utilisations.get(id).copied(),
        });
    let state = &console.consensus.view().state;
    let count = |severity| {
        findings.volumes_with(severity).filter(|id| !state.index.trashed.contains(id)).count()
            as u64
    };
    let last_backups = state.policies.backups.rows.values().filter_map(|row| row.last.as_ref());
    rpc::ClusterSummary {
        cluster: state.cluster().map(|row| row.uuid.clone()).unwrap_or_default(),
        last_backup_ms: last_backups.map(|last| last.finished_ms).max().unwrap_or_default(),
        pending_decisions: state.pending_decisions().count() as u32,
        time_ms: console.consensus.wall_ms(),
        health: Some(rpc::HealthReport {
            groups: findings.groups(),
            volumes: state.index.names.len() as u64,
            segments: state.segment_count() as u64,
        }),
        health_age_ms,
        volumes_warning: count(rpc::Severity::Warning),
        volumes_error: count(rpc::Severity::Error),
        telemetry_interval_ms: console.telemetry.is_on().then(|| state.telemetry_interval_ms()),
        load: frame.as_ref().map(|frame| load_row(frame.total)),
        servers: servers.collect(),
        servers_total: state.servers.len() as u32,
        servers_alive: state.servers.len().saturating_sub(down.len()) as u32,
    }
}

fn targets(Slo { p99_us, iops, bytes_per_second }: Slo) -> rpc::Slo {
    rpc::Slo { p99_us, iops, bytes_per_second, ..rpc::Slo::default() }
}

/// The sort key of a column that shows load. An idle object has no latency.
fn load_key(column: &str, load: Load) -> Option<f64> {
    match column {
        "iops" => Some(load.rates.iops()),
        "throughput" => Some(load.rates.bytes()),
        _ => (load.rates.iops() > 0.0).then_some(load.latency.p99_us as f64),
    }
}
