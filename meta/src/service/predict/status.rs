//! Handlers that report what the planner knows, what it is waiting for and what it has achieved.

use tidewater_proto::{rpc, units::counted};

use super::read_models;
use crate::{
    consensus::{Consensus, Failure, Reply},
    predictor::{Predictor, capacity::Basis, decide::migration_speed, monitor::Monitor},
    state::{
        ClusterState,
        outcome::Rejected,
        predict::{DAY_MS, DAYS_MAX, Mode},
    },
};

const REPORT_DEFAULT_DAYS: u64 = 7;
/// The request size for which capacities are shown.
const REQUEST_BYTES: f32 = 4_096.0;

pub(super) async fn get_predict_status(
    consensus: &Consensus,
    predictor: &Predictor,
    _: rpc::Empty,
) -> Reply<rpc::PredictStatus> {
    consensus.linearized().await?;
    let of_models = read_models(predictor, |models| {
        let engine = &models.series.engine;
        let counts = engine.counts();
        let rhythms = models.volumes.values().filter(|volume| volume.outlook.rhythm.is_some());
        rpc::PredictStatus {
            steps: models.steps,
            volumes: models.volumes.len() as u32,
            series: (engine.memory_bytes() / engine.config().series_bytes()) as u32,
            series_refused: models.series.refused as u32,
            memory_bytes: engine.memory_bytes() as u64,
            training_backlog: engine.backlog() as u32,
            fits: counts.fits,
            lstm_updates: counts.lstm_updates,
            drifts: counts.drifts,
            retrain_requests: counts.requests,
            volumes_with_rhythm: rhythms.count() as u32,
            ..rpc::PredictStatus::default()
        }
    });
    let of_models = of_models.await?;
    let measured = predictor.read_monitor(|monitor| (servers(monitor), monitor.gauges.period_ms));
    let (servers, period_ms) = measured.await.ok_or(Failure::Stopping)?;
    let state = &consensus.view().state;
    let settings = state.predict_settings();
    let status = rpc::PredictStatus {
        mode: settings.mode.name().to_owned(),
        interval_ms: settings.interval_ms,
        cooldown_ms: settings.cooldown_ms,
        probation_ms: settings.probation_ms,
        budget_bytes_per_day: settings.budget_bytes_per_day,
        budget_left_bytes: state.budget_left(consensus.wall_ms()),
        react_only: settings.react_only,
        upgraded: true,
        pending_decisions: state.pending_decisions().count() as u32,
        copy_bytes_per_second: migration_speed(state).0 as u64,
        period_ms,
        servers,
        ..of_models
    };
    Ok(rpc::PredictStatus { waiting_for: waiting_for(state, &status), ..status })
}

fn servers(monitor: &Monitor) -> Vec<rpc::ServerOutlook> {
    let servers = monitor.gauges.servers.iter().map(|(id, gauge)| {
        let outlook = monitor.forecast.servers.get(id).map(|(outlook, _)| outlook);
        rpc::ServerOutlook {
            server: id.0,
            capacity: (1.0 / gauge.estimate.cost.of_read(REQUEST_BYTES)).into(),
            capacity_source: gauge.estimate.basis.name().to_owned(),
            utilisation: gauge.estimate.utilisation.map(f64::from),
            peak_utilisation: outlook.map_or(0.0, |outlook| outlook.peak).into(),
            limit: outlook.map_or(gauge.limit, |outlook| outlook.limit).into(),
        }
    });
    servers.collect()
}

fn waiting_for(state: &ClusterState, status: &rpc::PredictStatus) -> Vec<String> {
    let servers = |test: fn(&rpc::ServerOutlook) -> bool| {
        status.servers.iter().filter(|server| test(server)).count()
    };
    let silent = state.servers.len().saturating_sub(servers(|s| s.utilisation.is_some()));
    let assumed = servers(|server| server.capacity_source == Basis::Assumed.name());
    let all = state.servers.len();
    let volumes = status.volumes;
    let irregular = volumes - status.volumes_with_rhythm;
    let mode = state.predict_settings().mode;
    let conditions = [
        (state.restoring().is_some(), "the end of the metadata restore".to_owned()),
        (
            matches!(mode, Mode::Off | Mode::Shadow),
            format!("`tidewater predict set --mode auto`: nothing moves in mode {}", mode.name()),
        ),
        (silent > 0, format!("load reports from {silent} of {}", counted(all, "server"))),
        (
            assumed > 0,
            format!(
                "enough I/O to measure the capacity of {assumed} of {}",
                counted(all, "server")
            ),
        ),
        (
            volumes == 0,
            "the first interval with load; until then it acts on measured overload only".to_owned(),
        ),
        (
            irregular > 0 && !status.react_only,
            format!(
                "a rhythm in {irregular} of {}; finding one takes two to three periods",
                counted(volumes, "volume")
            ),
        ),
        (
            status.pending_decisions > 0,
            format!(
                "approval of {} pending in `tidewater decision list`",
                status.pending_decisions
            ),
        ),
    ];
    conditions.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text).collect()
}

pub(super) async fn get_predict_report(
    consensus: &Consensus,
    request: rpc::PredictReportRequest,
) -> Reply<rpc::PredictReport> {
    let count = match request.days.into() {
        0 => REPORT_DEFAULT_DAYS,
        count @ ..=DAYS_MAX => count,
        _ => {
            return Err(
                Rejected::invalid(format!("the report covers at most {DAYS_MAX} days")).into()
            );
        }
    };
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let today = consensus.wall_ms() / DAY_MS;
    let days = state.predict.days.range(today.saturating_sub(count - 1)..=today);
    let days = days.map(|(number, day)| rpc::PredictDay {
        start_ms: number * DAY_MS,
        overloads_prevented: day.prevented,
        prevented_seconds: day.prevented_ms / 1_000,
        overloaded_seconds: day.overloaded_ms / 1_000,
        handovers: day.handovers,
        migrations: day.migrations,
        bytes_moved: day.bytes,
        peak_utilisation: day.peak.map_or(0.0, |(percent, _)| f64::from(percent) / 100.0),
        peak_server: day.peak.map_or(0, |(_, server)| server.0),
    });
    Ok(rpc::PredictReport { days: days.collect() })
}
