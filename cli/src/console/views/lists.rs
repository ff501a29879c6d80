//! Pages of volumes, programs and events, which the leader searches and sorts.

use serde_json::{Value, json};
use tidewater_client::Cluster;
use tidewater_proto::rpc;

use super::{Parameters, findings, forms, load};
use crate::{
    commands::{Context, predict::LocalityView, volume::document},
    console::repositories,
    failure::Failure,
};

fn request(parameters: &Parameters) -> rpc::PageRequest {
    let Parameters { descending, offset, limit, .. } = *parameters;
    let query = parameters.query.clone();
    let sort = parameters.sort.clone();
    rpc::PageRequest { query, sort, descending, offset, limit }
}

fn page(position: Option<rpc::PagePosition>, items: impl Iterator<Item = Value>) -> Value {
    let rpc::PagePosition { offset, matched } = position.unwrap_or_default();
    json!({ "offset": offset, "matched": matched, "items": items.collect::<Value>() })
}

fn slo(slo: &rpc::Slo) -> Value {
    let p99 = slo.p99_us.map(load::seconds);
    json!({ "p99Seconds": p99, "iops": slo.iops, "bytesPerSecond": slo.bytes_per_second })
}

fn backup(status: &rpc::BackupStatus) -> Value {
    json!({
        "id": status.last.as_ref().map(|last| &last.id),
        "snapshotMs": status.last.as_ref().map(|last| last.snapshot_ms),
        "everyMs": (status.every_ms != 0).then_some(status.every_ms),
        "overdue": status.overdue,
    })
}

fn standby(standby: &rpc::Standby) -> Value {
    json!({
        "source": standby.source.as_ref().map(|source| &source.volume),
        "lagMs": standby.backup.is_some().then_some(standby.lag_ms),
        "everyMs": (standby.every_ms != 0).then_some(standby.every_ms),
        "overdue": standby.overdue,
    })
}

fn restore(restore: &rpc::LiveRestore) -> Value {
    let source = restore.source.as_ref().map(|source| {
        let is_backup = source.kind() == rpc::LiveSourceKind::Backup;
        json!({
            "backup": is_backup.then_some(&source.id),
            "location": source.location,
            "options": repositories::options(&source.location).into_iter().collect::<Value>(),
            "dataBytes": source.data_bytes,
        })
    });
    json!({ "doneBytes": restore.done_bytes, "source": source })
}

fn volume_row(row: &rpc::VolumeSummary) -> Value {
    let volume = row.volume.clone().unwrap_or_default();
    let mut programs: Vec<_> = volume.attachments.iter().map(|one| &one.program).collect();
    programs.sort();
    programs.dedup();
    json!({
        "name": volume.name,
        "sizeBytes": volume.size_bytes,
        "replicas": volume.replicas,
        "encrypted": !volume.master_id.is_empty(),
        "programs": programs,
        "health": row.severity().label(),
        "condition": row.condition,
        "restore": volume.restore.as_ref().map(restore),
        "usedBytes": row.used_bytes,
        "replicasUp": row.replicas_up,
        "snapshots": row.snapshots,
        "backup": row.backup.as_ref().map(backup),
        "standby": row.standby.as_ref().map(standby),
        "load": row.load.as_ref().map(load::present),
    })
}

pub(super) async fn volumes(cluster: &Cluster, parameters: &Parameters) -> Result<Value, Failure> {
    let Parameters { unhealthy, server, .. } = *parameters;
    let request = rpc::SearchVolumesRequest { page: Some(request(parameters)), unhealthy, server };
    let reply = cluster.search_volumes(request).await?;
    Ok(page(reply.position, reply.volumes.iter().map(volume_row)))
}

pub(super) async fn volume(context: &Context, name: String) -> Result<Value, Failure> {
    let request = rpc::GetVolumeRequest { name: name.clone() };
    let detail = context.cluster.get_volume_detail(request).await?;
    let volume = document(context, &name).await?;
    let locality = LocalityView::fetch(context, &name).await;
    let share = |share: &rpc::ServerShare| {
        let rpc::Topology { region, zone, rack, host } = share.topology.clone().unwrap_or_default();
        json!({
            "server": share.server,
            "topology": { "region": region, "zone": zone, "rack": rack, "host": host },
            "alive": share.alive,
            "members": share.members,
            "primaries": share.primaries,
            "learners": share.learners,
            "former": share.former,
            "fragments": share.fragments,
        })
    };
    let limits = detail.summary.as_ref().and_then(|row| row.volume.as_ref()?.limits);
    let schedule = detail.schedule.map(|one| json!({ "everyMs": one.every_ms, "keep": one.keep }));
    Ok(json!({
        "volume": volume,
        "locality": locality,
        "row": detail.summary.as_ref().map(volume_row),
        "groups": findings(&detail.groups),
        "servers": detail.servers.iter().map(share).collect::<Value>(),
        "limitsForm": forms::limits(&limits.unwrap_or_default()),
        "schedule": schedule,
        "slo": detail.slo.as_ref().map(slo),
    }))
}

pub(super) async fn programs(cluster: &Cluster, parameters: &Parameters) -> Result<Value, Failure> {
    let reply = cluster.search_programs(request(parameters)).await?;
    let rows = reply.programs.iter().map(|row| {
        json!({
            "name": row.name,
            "volumes": row.volumes,
            "instances": row.instances,
            "volumeCount": row.volume_count,
            "load": row.load.as_ref().map(load::present),
            "slo": row.slo.as_ref().map(slo),
        })
    });
    Ok(page(reply.position, rows))
}

pub(super) async fn events(cluster: &Cluster, parameters: &Parameters) -> Result<Value, Failure> {
    let subject = parameters.name.clone().unwrap_or_default();
    let request =
        rpc::SearchEventsRequest { page: Some(request(parameters)), subject, combine: true };
    let reply = cluster.search_events(request).await?;
    let rows = reply.events.iter().map(|event| {
        json!({
            "timeMs": event.time_ms,
            "kind": event.kind,
            "subject": event.subject,
            "actor": event.actor,
            "reason": event.reason,
            "detail": event.detail,
            "message": event.message,
        })
    });
    Ok(page(reply.position, rows))
}
