//! The `Telemetry` gRPC service.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    ids::VolumeId,
    reason::Reason,
    rpc::{self, relayed_report::Report, telemetry_server},
};

use super::{unary_service, wire::actor};
use crate::{
    consensus::{Consensus, Failure, Reply},
    predictor::Predictor,
    reports::{Clients, Fleet},
    state::{
        ClusterState,
        command::Command,
        outcome::Rejected,
        rows::{Instance, Topology},
        slo::{Op, Slo, Subject},
    },
    telemetry::{self, Frame, Latency, Rates, Resources, Telemetry, history},
};

/// Servers that a client measures per call.
const MEASURED_MAX: usize = 32;
const HOST_BYTES_MAX: usize = 255;
const SEGMENT_ROWS_MAX: usize = 1_000;
const ROUND_TRIP_ROWS_MAX: usize = 10_000;

unary_service! {
    telemetry_server::Telemetry, telemetry_server::TelemetryServer<Service>;
    report_server(consensus, clients, telemetry; ServerReport) -> Empty;
    report_resources(consensus, telemetry; ResourceReport) -> ResourceReportReply;
    report_round_trips(consensus, telemetry; RoundTripReport) -> RoundTripReportReply;
    relay_report(consensus, telemetry; RelayedReport) -> Empty;
    get_load(consensus, fleet, telemetry, predictor; LoadRequest) -> LoadReply;
    query_metrics(consensus, telemetry; MetricsQuery) -> MetricsReply;
    set_slo(consensus, telemetry; SetSloRequest) -> Slo;
    list_slos(consensus, telemetry; Empty) -> ListSlosReply;
    clear_slo(consensus; ClearSloRequest) -> Empty;
}

#[expect(clippy::unused_async, reason = "the service awaits every handler")]
async fn report_server(
    consensus: &Consensus,
    clients: &Clients,
    telemetry: &Telemetry,
    report: rpc::ServerReport,
) -> Reply<rpc::Empty> {
    consensus.check_leads()?;
    if let Some(term) = consensus.led_term() {
        let view = consensus.view();
        let now = consensus.now();
        clients.holders().activity(term, now).record(&view.state, &report, now);
    }
    telemetry::accept(consensus, telemetry, Report::Server(report));
    Ok(rpc::Empty {})
}

/// Also registers the instance, unless it is registered already.
async fn report_resources(
    consensus: &Consensus,
    telemetry: &Telemetry,
    report: rpc::ResourceReport,
) -> Reply<rpc::ResourceReportReply> {
    consensus.check_leads()?;
    check_host(&report.host)?;
    let is_known = {
        let state = &consensus.view().state;
        // Promotions register a supervised program's instance. A fenced one must not register itself again.
        state.failover.programs.contains(&report.program)
            || state
                .programs
                .get(&report.program)
                .is_some_and(|p| p.instances.contains_key(&report.instance))
    };
    let reply =
        rpc::ResourceReportReply { period_ms: telemetry::period_ms(&consensus.view().state) };
    if !is_known {
        if report.only_if_registered {
            return Ok(reply);
        }
        let topology = Topology { host: report.host.clone(), ..Topology::default() };
        let instance = (report.instance.clone(), Instance { host: report.host.clone(), topology });
        let name = report.program.clone();
        consensus.propose(Command::RegisterProgram { name, instances: vec![instance] }).await?;
    }
    telemetry::accept(consensus, telemetry, Report::Resources(report));
    Ok(reply)
}

fn check_host(host: &str) -> Reply<()> {
    if host.len() > HOST_BYTES_MAX || host.chars().any(char::is_control) {
        return Err(Failure::Invalid { field: "host", reason: "too long or not printable" });
    }
    Ok(())
}

#[expect(clippy::unused_async, reason = "the service awaits every handler")]
async fn report_round_trips(
    consensus: &Consensus,
    telemetry: &Telemetry,
    report: rpc::RoundTripReport,
) -> Reply<rpc::RoundTripReportReply> {
    consensus.check_leads()?;
    check_host(&report.host)?;
    let host = report.host.clone();
    if !report.round_trips.is_empty() {
        telemetry::accept(consensus, telemetry, Report::RoundTrips(report));
    }
    let state = &consensus.view().state;
    let due = state.servers.iter().filter(|(id, _)| telemetry.claim_round_trip(&host, **id));
    let measure = due.take(MEASURED_MAX).map(|(_, row)| (&row.address).into()).collect();
    Ok(rpc::RoundTripReportReply { measure })
}

#[expect(clippy::unused_async, reason = "the service awaits every handler")]
async fn relay_report(
    consensus: &Consensus,
    telemetry: &Telemetry,
    relayed: rpc::RelayedReport,
) -> Reply<rpc::Empty> {
    let state = &consensus.view().state;
    if let Some(report) = relayed.report {
        telemetry.record(state, report);
    }
    telemetry.record_usage(state, &relayed.sessions);
    Ok(rpc::Empty {})
}

/// The shortest round step that is at least as long as a sample and divides `range_ms` into at most 500 points.
fn default_step_ms(state: &ClusterState, range_ms: u64) -> u64 {
    const ROUND_MS: [u64; 9] = [100, 250, 500, 1_000, 2_000, 10_000, 60_000, 300_000, 900_000];
    let shortest = range_ms.div_ceil(500).max(state.telemetry_interval_ms());
    let round = ROUND_MS.into_iter().find(|&step| step >= shortest);
    round.unwrap_or_else(|| shortest.next_multiple_of(3_600_000))
}

async fn query_metrics(
    consensus: &Consensus,
    telemetry: &Telemetry,
    request: rpc::MetricsQuery,
) -> Reply<rpc::MetricsReply> {
    consensus.linearized().await?;
    let rpc::MetricsQuery { metric, labels, to_ms, range_ms, step_ms } = request;
    let to_ms = if to_ms == 0 { consensus.wall_ms() } else { to_ms };
    let step_ms =
        if step_ms == 0 { default_step_ms(&consensus.view().state, range_ms) } else { step_ms };
    let labels = labels.into_iter().collect();
    let from_ms = to_ms.saturating_sub(range_ms);
    let query = history::Query { metric, labels, from_ms, to_ms, step_ms };
    let found = telemetry::query(consensus, telemetry, query).await;
    let found = found.map_err(|error| match error {
        history::Error::Invalid(_) | history::Error::TooLarge => {
            Rejected::invalid(error.to_string())
        }
        history::Error::UnknownMetric(_) => {
            Rejected::invalid(error.to_string()).because(Reason::UnknownMetric)
        }
        history::Error::Unavailable(_) | history::Error::Store(_) => {
            Rejected::conflict(error.to_string())
        }
    })?;
    let series = found.into_iter().map(|series| {
        let (times_ms, values) = series.points.into_iter().unzip();
        rpc::MetricSeries { labels: series.labels.into_iter().collect(), times_ms, values }
    });
    Ok(rpc::MetricsReply { step_ms, series: series.collect() })
}

pub(super) fn row(name: &str, rates: Rates, latency: Option<Latency>) -> rpc::LoadRow {
    let latency = latency.filter(|_| rates.iops() > 0.0);
    rpc::LoadRow {
        name: name.to_owned(),
        reads: rates.reads,
        writes: rates.writes,
        read_bytes: rates.read_bytes,
        write_bytes: rates.write_bytes,
        p50_us: latency.map(|latency| latency.p50_us),
        p99_us: latency.map(|latency| latency.p99_us),
        ..rpc::LoadRow::default()
    }
}

fn resource_use(resources: Resources) -> rpc::ResourceUse {
    let Resources { cpu, memory_bytes, received_bytes, sent_bytes } = resources;
    rpc::ResourceUse { cpu_cores: cpu, memory_bytes, received_bytes, sent_bytes }
}

pub(super) fn volume_row(frame: &Frame, volume: VolumeId, name: &str) -> rpc::LoadRow {
    let load = frame.volumes.get(&volume).map(|volume| volume.load).unwrap_or_default();
    let throttled = frame.throttled_volumes.get(&volume).copied();
    rpc::LoadRow { throttled, ..row(name, load.rates, Some(load.latency)) }
}

pub(super) fn program_row(frame: &Frame, name: &str) -> rpc::LoadRow {
    let program = frame.programs.get(name);
    let load = program.map(|program| program.load).unwrap_or_default();
    let resources = program.and_then(|program| program.resources).map(resource_use);
    let throttled = frame.throttled_programs.get(name).copied();
    rpc::LoadRow { resources, throttled, ..row(name, load.rates, Some(load.latency)) }
}

async fn get_load(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    predictor: &Predictor,
    request: rpc::LoadRequest,
) -> Reply<rpc::LoadReply> {
    consensus.linearized().await?;
    let frame = telemetry.current();
    let round_trips = telemetry.all_round_trips(ROUND_TRIP_ROWS_MAX);
    let mut reply = rpc::LoadReply { round_trips, ..rpc::LoadReply::default() };
    let (volumes, programs) = {
        let state = &consensus.view().state;
        reply.interval_ms = state.telemetry_interval_ms();
        in_use(state, &frame)
    };
    let readers = Arc::clone(&fleet.overview().forecasts.readers);
    for (&id, name) in &volumes {
        let affinity = predictor.volume_score(id);
        let local_reads = frame.local_reads(&readers, id);
        reply.volumes.push(rpc::LoadRow { affinity, local_reads, ..volume_row(&frame, id, name) });
    }
    for name in &programs {
        let affinity = predictor.program_score(name);
        reply.programs.push(rpc::LoadRow { affinity, ..program_row(&frame, name) });
    }
    for (name, program) in &frame.programs {
        reply.instances.extend(program.instances.iter().map(|(id, instance)| rpc::LoadRow {
            part: id.clone(),
            resources: instance.resources.map(resource_use),
            ..row(name, instance.rates, None)
        }));
    }
    if request.segments {
        let mut segments: Vec<_> = frame.segments.iter().collect();
        segments.sort_by(|a, b| b.1.iops().total_cmp(&a.1.iops()));
        let rows = segments.into_iter().filter_map(|(segment, &rates)| {
            let latency = frame.segment_latencies.get(segment).copied();
            let row = row(volumes.get(&segment.volume)?, rates, latency);
            Some(rpc::LoadRow { part: segment.index.to_string(), ..row })
        });
        reply.segments = rows.take(SEGMENT_ROWS_MAX).collect();
    }
    for (id, server) in &frame.servers {
        reply.servers.push(row(&id.to_string(), server.load.rates, Some(server.load.latency)));
        reply.devices.extend(server.devices.iter().map(|device| rpc::DeviceLoadRow {
            server: id.0,
            name: device.name.clone(),
            capacity_bytes: device.capacity_bytes,
            used_bytes: device.used_bytes,
            iops: device.iops,
            bytes_per_second: device.bytes,
            utilization: device.utilization,
            latency_us: device.latency_us,
        }));
    }
    Ok(reply)
}

/// The volumes and programs that are attached or appear in `frame`.
fn in_use(state: &ClusterState, frame: &Frame) -> (BTreeMap<VolumeId, String>, BTreeSet<String>) {
    let attachments = || state.attachments.values().filter(|a| !a.is_probe());
    let volumes = attachments().map(|a| a.volume).chain(frame.volumes.keys().copied());
    let volumes = volumes.filter_map(|id| Some((id, state.volumes.get(&id)?.name.clone())));
    let programs = attachments().map(|a| &a.holder.program).chain(frame.programs.keys());
    (volumes.collect(), programs.filter(|name| !name.is_empty()).cloned().collect())
}

fn subject(volume: String, program: String) -> Result<Subject, Rejected> {
    match (volume.is_empty(), program.is_empty()) {
        (false, true) => Ok(Subject::Volume(volume)),
        (true, false) => Ok(Subject::Program(program)),
        _ => Err(Rejected::invalid("name either a volume or a program")),
    }
}

async fn set_slo(
    consensus: &Consensus,
    telemetry: &Telemetry,
    request: rpc::SetSloRequest,
) -> Reply<rpc::Slo> {
    let rpc::Slo { volume, program, p99_us, iops, bytes_per_second, .. } =
        request.slo.unwrap_or_default();
    let subject = subject(volume.clone(), program.clone())?;
    let slo = Slo { p99_us, iops, bytes_per_second };
    consensus.propose(Command::Slo(Op::Set { subject, slo, actor: actor(&request.actor) })).await?;
    let set = slos(consensus, telemetry)
        .into_iter()
        .find(|slo| slo.volume == volume && slo.program == program);
    Ok(set.ok_or_else(|| {
        Rejected::conflict("the SLO was set, and then removed by another request")
    })?)
}

async fn list_slos(
    consensus: &Consensus,
    telemetry: &Telemetry,
    _: rpc::Empty,
) -> Reply<rpc::ListSlosReply> {
    consensus.linearized().await?;
    Ok(rpc::ListSlosReply { slos: slos(consensus, telemetry) })
}

fn slos(consensus: &Consensus, telemetry: &Telemetry) -> Vec<rpc::Slo> {
    let frame = telemetry.current();
    let state = &consensus.view().state;
    let shown = |slo: &Slo, load| {
        let Slo { p99_us, iops, bytes_per_second } = *slo;
        rpc::Slo { p99_us, iops, bytes_per_second, load: Some(load), ..rpc::Slo::default() }
    };
    let programs = state.policies.slo.programs.iter().map(|(name, slo)| rpc::Slo {
        program: name.clone(),
        ..shown(slo, program_row(&frame, name))
    });
    let volumes = state.policies.slo.volumes.iter().filter_map(|(id, slo)| {
        let name = &state.volumes.get(id).filter(|volume| volume.trashed.is_none())?.name;
        Some(rpc::Slo { volume: name.clone(), ..shown(slo, volume_row(&frame, *id, name)) })
    });
    programs.chain(volumes).collect()
}

async fn clear_slo(consensus: &Consensus, request: rpc::ClearSloRequest) -> Reply<rpc::Empty> {
    let subject = subject(request.volume, request.program)?;
    consensus.execute(Command::Slo(Op::Clear { subject, actor: actor(&request.actor) })).await
}
