//! The `Tiering` gRPC service.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{ServerId, VolumeId},
    rpc::{self, tiering_server},
    tiering::{TIERS, sum_cells, sum_volumes, tier_index},
};
use tokio::time::{Instant, sleep};

use super::{unary_service, wire::find_volume};
use crate::{
    consensus::{Consensus, Reply},
    leader::{
        jobs::Jobs,
        tiering::{Reports, Tiering, orders},
    },
    predictor::Predictor,
    reports::Fleet,
    schedule::{jobs::JobId, roster::drain_space},
    state::{
        ClusterState,
        command::Command,
        outcome::Rejected,
        predict::Mode,
        rows::{Tier, VolumeRow},
        table::Single,
        tiering::{Op, Scope, TieringPolicy},
    },
    sync::lock,
};

/// How long a request waits for the reports of live servers. It is shorter than a client's timeout per attempt.
const REPORT_WAIT: Duration = Duration::from_millis(2_200);
const POLL: Duration = Duration::from_millis(50);
const CELLS_MAX: u32 = 4_096;

unary_service! {
    tiering_server::Tiering, tiering_server::TieringServer<Service>;
    set_tier_policy(consensus; SetTierPolicyRequest) -> Empty;
    list_tier_policies(consensus; Empty) -> ListTierPoliciesReply;
    get_tier_status(consensus, fleet, tiering; Empty) -> TierStatus;
    get_heat_map(consensus, fleet, tiering; HeatMapRequest) -> HeatMap;
    drain_device(consensus, jobs; DrainDeviceRequest) -> Empty;
    report_tiers(consensus, fleet, predictor, tiering; TierReport) -> TierOrders;
}

fn policy_message(policy: TieringPolicy) -> rpc::TierPolicy {
    let TieringPolicy {
        pin,
        fast_quota_bytes,
        cold_after_ms,
        off,
        move_bytes_per_second,
        no_prediction,
    } = policy;
    let pin = pin.map_or(rpc::Tier::Unspecified, |tier| TIERS[tier as usize]).into();
    rpc::TierPolicy {
        pin,
        fast_quota_bytes,
        cold_after_ms,
        off,
        move_bytes_per_second,
        no_prediction,
    }
}

fn policy_row(message: rpc::TierPolicy) -> Result<TieringPolicy, Rejected> {
    let rpc::TierPolicy {
        pin,
        fast_quota_bytes,
        cold_after_ms,
        off,
        move_bytes_per_second,
        no_prediction,
    } = message;
    let pin = rpc::Tier::try_from(pin).map_err(|_| Rejected::invalid("unknown tier"))?;
    let pin = tier_index(pin).map(|index| [Tier::Nvme, Tier::Ssd, Tier::Hdd][index]);
    Ok(TieringPolicy {
        pin,
        fast_quota_bytes,
        cold_after_ms,
        off,
        move_bytes_per_second,
        no_prediction,
    })
}

async fn set_tier_policy(
    consensus: &Consensus,
    request: rpc::SetTierPolicyRequest,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    let rpc::TierScope { volume: name, program } = request.scope.unwrap_or_default();
    let scope = match (name, program) {
        (None, None) => Scope::Cluster,
        (None, Some(program)) => Scope::Program(program),
        (Some(name), None) => Scope::Volume(find_volume(&consensus.view().state, &name)?.id),
        (Some(_), Some(_)) => return Err(Rejected::invalid("name a volume or a program").into()),
    };
    let policy = request.policy.map(policy_row).transpose()?;
    consensus.execute(Command::Tiering(Op::SetPolicy { scope, policy, actor: request.actor })).await
}

async fn list_tier_policies(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListTierPoliciesReply> {
    consensus.linearized().await?;
    let view = consensus.view();
    let tables = &view.state.policies.tiering;
    let entry = |volume, program, policy| rpc::ScopedTierPolicy {
        scope: Some(rpc::TierScope { volume, program }),
        policy: Some(policy_message(policy)),
    };
    let mut policies =
        vec![entry(None, None, tables.cluster.get(&Single).copied().unwrap_or_default())];
    policies.extend(tables.programs.iter().map(|(name, &p)| entry(None, Some(name.clone()), p)));
    policies.extend(tables.volumes.iter().filter_map(|(id, &policy)| {
        let volume = view.state.volumes.get(id).filter(|volume| volume.trashed.is_none())?;
        Some(entry(Some(volume.name.clone()), None, policy))
    }));
    Ok(rpc::ListTierPoliciesReply { policies })
}

/// Waits until the report of every live server passes `is_ready`, or for [`REPORT_WAIT`].
async fn await_reports(
    consensus: &Consensus,
    fleet: &Fleet,
    tiering: &Tiering,
    is_ready: impl Fn(&rpc::TierReport) -> bool,
) -> Reply<()> {
    consensus.linearized().await?;
    let is_pending = || {
        let servers: Vec<_> = consensus.view().state.servers.iter().map(|(&id, _)| id).collect();
        let is_alive =
            |id: &ServerId| !fleet.overview().detector.judge(*id, consensus.now()).is_dead();
        servers.into_iter().filter(is_alive).any(|id| !lock(tiering).of(id).is_some_and(&is_ready))
    };
    let deadline = Instant::now() + REPORT_WAIT;
    while is_pending() && Instant::now() < deadline {
        sleep(POLL).await;
    }
    Ok(())
}

async fn get_tier_status(
    consensus: &Consensus,
    fleet: &Fleet,
    tiering: &Tiering,
    _: rpc::Empty,
) -> Reply<rpc::TierStatus> {
    await_reports(consensus, fleet, tiering, |report| !report.partial).await?;
    let mut status = status(&consensus.view().state, &lock(tiering));
    let overview = fleet.overview();
    for usage in &mut status.devices {
        if let (Some(beat), Some(device)) =
            (overview.detector.beat(ServerId(usage.server)), &usage.device)
        {
            let mut sick = beat.health.sick_disks.iter().chain(&beat.health.paused_devices);
            usage.sick = sick.any(|disk| disk.name == device.name);
        }
    }
    Ok(status)
}

fn status(state: &ClusterState, reports: &Reports) -> rpc::TierStatus {
    let devices: Vec<_> = reports.all().flat_map(|report| report.devices.iter().cloned()).collect();
    let tiers = TIERS.iter().enumerate().filter_map(|(index, &tier)| {
        let all = devices.iter().filter_map(|usage| usage.device.as_ref());
        let own: Vec<_> = all.filter(|device| device.tier() == tier && !device.failed).collect();
        let mut counters = rpc::TierCounters::default();
        reports.all().filter_map(|report| report.counters.get(index)).for_each(|c| counters.add(c));
        (!own.is_empty()).then(|| rpc::TierUsage {
            tier: tier.into(),
            capacity_bytes: own.iter().fold(0, |sum, d| d.capacity_bytes.saturating_add(sum)),
            used_bytes: own.iter().fold(0, |sum, d| d.used_bytes.saturating_add(sum)),
            counters: Some(counters),
        })
    });
    let mut heats = reports.volumes();
    let mut programs = BTreeMap::<_, rpc::VolumeHeat>::new();
    let volumes = state.index.names.iter().map(|(name, &id)| {
        let heat = heats.remove(&id.0).unwrap_or_default();
        let program = state.tier_program(id).cloned().unwrap_or_default();
        if !program.is_empty() {
            programs.entry(program.clone()).or_default().add(&heat);
        }
        let policy = Some(policy_message(state.tier_policy(id).1));
        rpc::VolumeTierStatus { name: name.clone(), program, policy, heat: Some(heat) }
    });
    let tiers = tiers.collect();
    let volumes = volumes.collect();
    let program = |(name, heat)| rpc::ProgramTierStatus { name, heat: Some(heat) };
    rpc::TierStatus {
        tiers,
        devices,
        volumes,
        programs: programs.into_iter().map(program).collect(),
    }
}

async fn get_heat_map(
    consensus: &Consensus,
    fleet: &Fleet,
    tiering: &Tiering,
    request: rpc::HeatMapRequest,
) -> Reply<rpc::HeatMap> {
    if !(1..=CELLS_MAX).contains(&request.cells) {
        return Err(Rejected::invalid(format!("a heat map has 1 to {CELLS_MAX} cells")).into());
    }
    consensus.linearized().await?;
    let VolumeRow { id, size_bytes, .. } = *find_volume(&consensus.view().state, &request.volume)?;
    let cell_chunks = size_bytes.div_ceil(CHUNK_BYTES).div_ceil(request.cells.into());
    lock(tiering).request_map(id.0, cell_chunks);
    let is_wanted = move |map: &&rpc::HeatMap| (map.volume, map.cell_chunks) == (id.0, cell_chunks);
    let has_map = |report: &rpc::TierReport| report.maps.iter().any(|map| is_wanted(&map));
    await_reports(consensus, fleet, tiering, has_map).await?;
    let view = consensus.view();
    let reports = lock(tiering);
    let maps = reports.all().flat_map(|report| &report.maps).filter(is_wanted);
    let missing = view.state.servers.iter().map(|(&server, _)| server).filter(|&server| {
        let first = tidewater_proto::ids::SegmentId { volume: id, index: 0 };
        let next = view.state.index.copies.range((server, first)..).next();
        next.is_some_and(|&(on, segment)| on == server && segment.volume == id)
            && !reports.of(server).is_some_and(has_map)
    });
    let heats = reports.all().flat_map(|report| &report.volumes);
    Ok(rpc::HeatMap {
        volume: id.0,
        size_bytes,
        cell_chunks,
        cells: sum_cells(maps.flat_map(|map| &map.cells)),
        missing_servers: missing.map(|server| server.0).collect(),
        summary: sum_volumes(heats.filter(|heat| heat.volume == id.0)).remove(&id.0),
    })
}

async fn drain_device(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::DrainDeviceRequest,
) -> Reply<rpc::Empty> {
    let rpc::DrainDeviceRequest { server, device, cancel, actor } = request;
    let server = ServerId(server);
    let admission = jobs.admit().await?;
    if !cancel {
        let own = JobId::DeviceDrain(server, device.clone());
        let (used, free) = admission.check(Some(&own), |sources, others| {
            let (used, free) =
                drain_space(sources.state, &sources.overview.detector, server, &device);
            Ok((used, free.saturating_sub(others.get(&server).copied().unwrap_or_default())))
        })?;
        let view = consensus.view();
        let has_others = view.state.servers.get(&server).is_some_and(|row| row.devices.len() > 1);
        if has_others && used > free {
            let used = used >> 20;
            let free = free >> 20;
            return Err(Rejected::conflict(format!(
                "{device:?} holds {used} MiB and the other devices of {server} have {free} MiB free; \
                 move volumes off the server first"
            ))
            .into());
        }
    }
    let op = Op::Drain { server, device, draining: !cancel, actor };
    consensus.execute(Command::Tiering(op)).await
}

async fn report_tiers(
    consensus: &Consensus,
    fleet: &Fleet,
    predictor: &Predictor,
    tiering: &Tiering,
    report: rpc::TierReport,
) -> Reply<rpc::TierOrders> {
    consensus.check_lease().await?;
    let server = ServerId(report.server);
    let view = consensus.view();
    if !view.state.servers.contains(&server) {
        return Err(Rejected::UnknownServer { server }.into());
    }
    let readers = std::sync::Arc::clone(&fleet.overview().forecasts.readers);
    let acts = matches!(view.state.predict_settings().mode, Mode::Auto | Mode::Approve);
    let advise = |volume: VolumeId| {
        let score = predictor.tier_score(&view.state, volume).map(|(score, _)| score);
        // Treat a program that is about to arrive near this server like an imminent peak, so that its working set is promoted.
        let arrival = (acts && readers.is_awaited(volume, server)).then_some(Duration::ZERO);
        (score, arrival.or_else(|| predictor.next_peak(volume)))
    };
    let mut reports = lock(tiering);
    reports.record(report);
    Ok(orders(&view.state, &reports, server, advise))
}
