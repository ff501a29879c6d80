//! The `Erasure` gRPC service.

use tidewater_proto::{
    erasure::{CodingReport, Policy, Report},
    ids::ServerId,
    rpc::{self, erasure_server},
};

use super::unary_service;
use crate::{
    consensus::failure::Failure,
    leader::jobs::Admission,
    node::Node,
    schedule::{
        erasure::{placement::Pool, reports, status},
        fleet,
        jobs::JobId,
    },
    state::{command::Command, erasure::Op, job, outcome::Rejected, rows::VolumeRow},
};

/// Maximum reports per request.
const REPORTS_MAX: usize = 4_096;

unary_service! {
    erasure_server::Erasure, erasure_server::ErasureServer<Service>;
    set_erasure_policy(SetErasurePolicyRequest) -> CodingStatus;
    encode_volume(EncodeVolumeRequest) -> CodingStatus;
    thaw_volume(ThawVolumeRequest) -> CodingStatus;
    list_coding_status(ListCodingStatusRequest) -> ListCodingStatusReply;
    report_coding(ReportCodingRequest) -> ReportCodingReply;
}

/// Returns the status of the named volume, or else of all that have a policy or coded data.
fn statuses(node: &Node, name: Option<&str>) -> Result<Vec<rpc::CodingStatus>, Rejected> {
    let (view, now) = (node.live.read(), node.now());
    let state = &view.state;
    let volumes: Vec<_> = if let Some(name) = name {
        let unknown = || Rejected::UnknownVolume { name: name.to_owned() };
        vec![state.volume_named(name).ok_or_else(unknown)?]
    } else {
        let ids = state.index.names.values();
        let coded = ids.filter(|&&id| {
            state.erasure.policies.contains(&id) || state.index.erasure.has_bases(id)
        });
        coded.filter_map(|id| state.volumes.get(id)).collect()
    };
    let detector = node.detector().clone();
    let pool = Pool::idle(state, &fleet::candidates(state, &detector, now));
    let is_up = |server| !detector.judge(server, now).is_dead();
    let usage = node.coding.lock();
    let describe = |volume: &VolumeRow| rpc::CodingStatus {
        blocked: status::blocked(state, &|id| node.telemetry.stored_bytes(id), &pool, volume)
            .unwrap_or_default(),
        ..status::of_volume(state, volume, &usage, is_up)
    };
    Ok(volumes.into_iter().map(describe).collect())
}

async fn change(node: &Node, volume: &str, op: Op) -> Result<rpc::CodingStatus, Failure> {
    let admission = Admission::acquire(node).await?;
    let row = node.live.read().state.volume_named(volume).cloned();
    match (&op, &row) {
        (Op::Thaw { .. } | Op::SetPolicy { policy: None, .. }, Some(row)) => {
            admission.check(Some(&JobId::Thaw(row.id)), |sources, others| {
                let records = sources.state.segments_of(row.id, 0).map(AsRef::as_ref);
                sources.admit("thaw", &sources.thaw_growth(records).into(), others)
            })?;
        }
        (Op::Encode { .. }, Some(row)) => {
            crate::telemetry::refresh_sizes(node, row.id).await;
            let own = JobId::Encode(row.id);
            admission.check(Some(&own), |sources, others| sources.admit_encode(row, others))?;
            // Otherwise the order would wait for the thaw, which may lack the space to finish.
            match node.propose(Command::Job(job::Op::CancelThaw { volume: row.id })).await {
                Ok(_) | Err(Failure::Rejected(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
        _ => {}
    }
    node.propose(Command::Erasure(op)).await?;
    Ok(statuses(node, Some(volume))?.pop().unwrap_or_default())
}

async fn set_erasure_policy(
    node: &Node,
    rpc::SetErasurePolicyRequest { volume, policy }: rpc::SetErasurePolicyRequest,
) -> Result<rpc::CodingStatus, Failure> {
    let policy = policy.map(Policy::try_from).transpose();
    let policy = policy.map_err(|error| Rejected::invalid(error.to_string()))?;
    change(node, &volume, Op::SetPolicy { volume: volume.clone(), policy }).await
}

async fn encode_volume(
    node: &Node,
    rpc::EncodeVolumeRequest { volume }: rpc::EncodeVolumeRequest,
) -> Result<rpc::CodingStatus, Failure> {
    change(node, &volume, Op::Encode { volume: volume.clone() }).await
}

async fn thaw_volume(
    node: &Node,
    rpc::ThawVolumeRequest { volume }: rpc::ThawVolumeRequest,
) -> Result<rpc::CodingStatus, Failure> {
    change(node, &volume, Op::Thaw { volume: volume.clone() }).await
}

async fn list_coding_status(
    node: &Node,
    request: rpc::ListCodingStatusRequest,
) -> Result<rpc::ListCodingStatusReply, Failure> {
    node.linearized().await?;
    let name = Some(request.volume.as_str()).filter(|name| !name.is_empty());
    Ok(rpc::ListCodingStatusReply { volumes: statuses(node, name)? })
}

async fn report_coding(
    node: &Node,
    request: rpc::ReportCodingRequest,
) -> Result<rpc::ReportCodingReply, Failure> {
    if request.reports.len() > REPORTS_MAX {
        return Err(Failure::Invalid { field: "reports", reason: "more than 4,096 at once" });
    }
    node.check_leads()?;
    let server = ServerId(request.server);
    let reported: Vec<_> =
        request.reports.iter().map(CodingReport::try_from).collect::<Result<_, _>>()?;
    let commands = {
        let view = node.live.read();
        let state = &view.state;
        for CodingReport { segment, kind } in &reported {
            if let Report::Usage(usage) = kind
                && state.segment(*segment).is_some_and(|r| reports::is_current(r, server, usage))
            {
                node.coding.lock().insert(*segment, usage.clone());
            }
        }
        let candidates = fleet::candidates(state, &node.detector(), node.now());
        reports::commands(state, &candidates, server, &reported)
    };
    for command in commands {
        match node.propose(command).await {
            // The record changed meanwhile. The server repeats a report that still applies.
            Ok(_) | Err(Failure::Rejected(_)) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(rpc::ReportCodingReply {})
}
