//! The `Erasure` gRPC service.

use tidewater_proto::{
    erasure::{CodingPolicy, CodingReport, Report},
    ids::ServerId,
    rpc::{self, erasure_server},
};

use super::{unary_service, wire::find_volume};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::{erasure::Usages, jobs::Jobs},
    reports::Fleet,
    schedule::{
        erasure::{placement::Pool, reports, status},
        jobs::{JobId, Sources},
        roster,
    },
    state::{command::Command, erasure::Op, job, outcome::Rejected, rows::VolumeRow},
    sync::lock,
    telemetry::Telemetry,
};

/// Maximum reports per request.
const REPORTS_MAX: usize = 4_096;

unary_service! {
    erasure_server::Erasure, erasure_server::ErasureServer<Service>;
    set_erasure_policy(consensus, telemetry, jobs; SetErasurePolicyRequest) -> CodingStatus;
    encode_volume(consensus, telemetry, jobs; EncodeVolumeRequest) -> CodingStatus;
    thaw_volume(consensus, telemetry, jobs; ThawVolumeRequest) -> CodingStatus;
    list_coding_status(consensus, jobs; ListCodingStatusRequest) -> ListCodingStatusReply;
    report_coding(consensus, fleet, coding; ReportCodingRequest) -> ReportCodingReply;
}

/// Returns the status of the named volume, or else of all that have a policy or coded data.
fn statuses(sources: &Sources<'_>, name: Option<&str>) -> Result<Vec<rpc::CodingStatus>, Rejected> {
    let Sources { state, overview, usage, sizes, now } = *sources;
    let volumes: Vec<_> = if let Some(name) = name {
        vec![find_volume(state, name)?]
    } else {
        let ids = state.index.names.values();
        let coded = ids.filter(|&&id| {
            state.erasure.policies.contains(&id) || state.index.erasure.has_bases(id)
        });
        coded.filter_map(|id| state.volumes.get(id)).collect()
    };
    let pool = Pool::idle(state, &roster::candidates(state, overview, now));
    let is_up = |server| !overview.detector.judge(server, now).is_dead();
    let describe = |volume: &VolumeRow| rpc::CodingStatus {
        blocked: status::blocked(state, sizes, &pool, volume).unwrap_or_default(),
        ..status::of_volume(state, volume, usage, is_up)
    };
    Ok(volumes.into_iter().map(describe).collect())
}

async fn change(
    consensus: &Consensus,
    telemetry: &Telemetry,
    jobs: &Jobs,
    volume: &str,
    op: Op,
) -> Reply<rpc::CodingStatus> {
    let admission = jobs.admit().await?;
    let row = consensus.view().state.volume_named(volume).cloned();
    match (&op, &row) {
        (Op::Thaw { .. } | Op::SetPolicy { policy: None, .. }, Some(row)) => {
            admission.check(Some(&JobId::Thaw(row.id)), |sources, others| {
                let records = sources.state.segments_of(row.id, 0).map(AsRef::as_ref);
                sources.admit("thaw", &sources.thaw_growth(records).into(), others)
            })?;
        }
        (Op::Encode { .. }, Some(row)) => {
            crate::telemetry::refresh_sizes(consensus, telemetry, row.id).await;
            let own = JobId::Encode(row.id);
            admission.check(Some(&own), |sources, others| sources.admit_encode(row, others))?;
            // Cancel any thaw first. Otherwise the order to encode would wait for the thaw, which may lack the space to finish.
            match consensus.propose(Command::Job(job::Op::CancelThaw { volume: row.id })).await {
                Ok(_) | Err(Failure::Rejected(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
        _ => {}
    }
    consensus.propose(Command::Erasure(op)).await?;
    Ok(jobs.with_sources(|sources| statuses(sources, Some(volume)))?.pop().unwrap_or_default())
}

async fn set_erasure_policy(
    consensus: &Consensus,
    telemetry: &Telemetry,
    jobs: &Jobs,
    rpc::SetErasurePolicyRequest { volume, policy }: rpc::SetErasurePolicyRequest,
) -> Reply<rpc::CodingStatus> {
    let policy = policy.map(CodingPolicy::try_from).transpose();
    let policy = policy.map_err(|error| Rejected::invalid(error.to_string()))?;
    change(consensus, telemetry, jobs, &volume, Op::SetPolicy { volume: volume.clone(), policy })
        .await
}

async fn encode_volume(
    consensus: &Consensus,
    telemetry: &Telemetry,
    jobs: &Jobs,
    rpc::EncodeVolumeRequest { volume }: rpc::EncodeVolumeRequest,
) -> Reply<rpc::CodingStatus> {
    change(consensus, telemetry, jobs, &volume, Op::Encode { volume: volume.clone() }).await
}

async fn thaw_volume(
    consensus: &Consensus,
    telemetry: &Telemetry,
    jobs: &Jobs,
    rpc::ThawVolumeRequest { volume }: rpc::ThawVolumeRequest,
) -> Reply<rpc::CodingStatus> {
    change(consensus, telemetry, jobs, &volume, Op::Thaw { volume: volume.clone() }).await
}

async fn list_coding_status(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::ListCodingStatusRequest,
) -> Reply<rpc::ListCodingStatusReply> {
    consensus.linearized().await?;
    let name = Some(request.volume.as_str()).filter(|name| !name.is_empty());
    Ok(rpc::ListCodingStatusReply {
        volumes: jobs.with_sources(|sources| statuses(sources, name))?,
    })
}

async fn report_coding(
    consensus: &Consensus,
    fleet: &Fleet,
    coding: &Usages,
    request: rpc::ReportCodingRequest,
) -> Reply<rpc::ReportCodingReply> {
    if request.reports.len() > REPORTS_MAX {
        return Err(Failure::Invalid { field: "reports", reason: "more than 4,096 at once" });
    }
    consensus.check_leads()?;
    let server = ServerId(request.server);
    let reported: Vec<_> =
        request.reports.iter().map(CodingReport::try_from).collect::<Result<_, _>>()?;
    let commands = {
        let view = consensus.view();
        let state = &view.state;
        for CodingReport { segment, kind } in &reported {
            if let Report::Usage(usage) = kind
                && state.segment(*segment).is_some_and(|r| reports::is_current(r, server, usage))
            {
                lock(coding).insert(*segment, usage.clone());
            }
        }
        let candidates = roster::candidates(state, &fleet.overview(), consensus.now());
        reports::commands(state, &candidates, server, &reported)
    };
    for command in commands {
        match consensus.propose(command).await {
            // The record changed meanwhile. The server repeats a report that still applies.
            Ok(_) | Err(Failure::Rejected(_)) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(rpc::ReportCodingReply {})
}
