//! The `Volumes` gRPC service, and the handlers of `Meta` for volumes and programs.

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::VolumeId,
    rpc::{self, resize_volume_request::Size, volumes_server},
};

use super::{
    holders, keys, labels, layout, limits, listing, migration, quota, unary_service,
    wire::{self, find_volume},
};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    reports::Clients,
    state::{
        command::{Command, CreateVolume},
        limits::Op as LimitsOp,
        outcome::{Applied, Rejected},
        precondition::Precondition,
        rows::Instance,
        snapshot::Op as SnapshotOp,
    },
    telemetry::Telemetry,
};

unary_service! {
    volumes_server::Volumes, volumes_server::VolumesServer<Service>;
    create_volume(consensus; NewVolumeRequest) -> Volume;
    clone_snapshot(consensus; CloneSnapshotRequest) -> Volume;
    resize_volume(consensus; ResizeVolumeRequest) -> Volume;
    set_volume_limits(consensus; SetVolumeLimitsRequest) -> Volume in limits;
    set_volume_labels(consensus; SetVolumeLabelsRequest) -> Volume in labels;
    set_quota(consensus; SetQuotaRequest) -> Empty in quota;
    list_quotas(consensus; Empty) -> ListQuotasReply in quota;
    set_default_replicas(consensus; DefaultReplicas) -> Empty in layout;
    start_migration(consensus, fleet, telemetry, jobs; StartMigrationRequest) -> Migration in migration;
    list_migrations(consensus; Empty) -> ListMigrationsReply in migration;
    get_migration(consensus; MigrationRequest) -> Migration in migration;
    pause_migration(consensus; MigrationRequest) -> Migration in migration;
    resume_migration(consensus; MigrationRequest) -> Migration in migration;
    roll_back_migration(consensus; MigrationRequest) -> Migration in migration;
    set_replicas(consensus, telemetry, jobs; SetReplicasRequest) -> Empty in migration;
    unpin_volume(consensus; UnpinVolumeRequest) -> Empty in migration;
}

/// Proposes a change of a volume and answers with the volume.
pub(super) async fn change(consensus: &Consensus, command: Command) -> Reply<rpc::Volume> {
    let applied = consensus.propose(command).await?;
    let Applied::Volume(id) = applied else { return Err(Failure::Unexpected { applied }) };
    let view = consensus.view();
    let row = view.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    Ok(wire::volume(&view.state, row))
}

async fn create_volume(
    consensus: &Consensus,
    request: rpc::NewVolumeRequest,
) -> Reply<rpc::Volume> {
    let keys = request.keys.map(keys::checked).transpose()?;
    let changes = limits::checked(&request.limits)?;
    let plain = parse(consensus, request.volume.unwrap_or_default()).await?;
    let command = if keys.is_none() && changes.is_empty() {
        Command::CreateVolume(plain)
    } else {
        Command::Limits(LimitsOp::Create { volume: CreateVolume { keys, ..plain }, changes })
    };
    change(consensus, command).await
}

async fn clone_snapshot(
    consensus: &Consensus,
    request: rpc::CloneSnapshotRequest,
) -> Reply<rpc::Volume> {
    let rpc::CloneSnapshotRequest { volume, snapshot, name, size_bytes, labels } = request;
    let labels = labels::checked(labels)?;
    // Without labels, the command must remain one that the previous release can apply.
    let op = match size_bytes {
        _ if !labels.is_empty() => {
            SnapshotOp::LabelledClone { volume, snapshot, name, size_bytes, labels }
        }
        Some(size_bytes) => SnapshotOp::SizedClone { volume, snapshot, name, size_bytes },
        None => SnapshotOp::Clone { volume, snapshot, name },
    };
    change(consensus, Command::Snapshot(op)).await
}

pub(super) async fn parse(
    consensus: &Consensus,
    request: rpc::CreateVolumeRequest,
) -> Reply<CreateVolume> {
    let durability = request.durability().into();
    let replicas = match request.replicas {
        0 => {
            // A new leader may not have applied the latest change of the default yet.
            consensus.linearized().await?;
            consensus.view().state.default_replicas()
        }
        replicas => u8::try_from(replicas).unwrap_or(u8::MAX),
    };
    let name = request.name;
    let size_bytes = request.size_bytes;
    let labels = labels::checked(request.labels)?;
    Ok(CreateVolume { name, size_bytes, replicas, durability, keys: None, labels })
}

pub(super) async fn list_volumes(
    consensus: &Consensus,
    clients: &Clients,
    telemetry: &Telemetry,
    request: rpc::ListVolumesRequest,
) -> Reply<rpc::ListVolumesReply> {
    consensus.linearized().await?;
    let view = consensus.view();
    let page = listing::select(&view.state, &request)?;
    let mut volumes: Vec<_> = page.rows.iter().map(|row| wire::volume(&view.state, row)).collect();
    let attachments = volumes.iter_mut().flat_map(|v| &mut v.attachments);
    holders::add_ages(consensus, clients, &view.state, attachments);
    for volume in &mut volumes {
        volume.throttling = telemetry.throttling(&view.state, VolumeId(volume.id));
    }
    Ok(rpc::ListVolumesReply { volumes, next_page_token: page.next_token, is_filtered: true })
}

pub(super) async fn get_volume(
    consensus: &Consensus,
    clients: &Clients,
    telemetry: &Telemetry,
    request: rpc::GetVolumeRequest,
) -> Reply<rpc::Volume> {
    consensus.linearized().await?;
    let view = consensus.view();
    let row = find_volume(&view.state, &request.name)?;
    let mut volume = wire::volume(&view.state, row);
    holders::add_ages(consensus, clients, &view.state, &mut volume.attachments);
    volume.throttling = telemetry.throttling(&view.state, row.id);
    Ok(volume)
}

async fn resize_volume(
    consensus: &Consensus,
    rpc::ResizeVolumeRequest { name, size }: rpc::ResizeVolumeRequest,
) -> Reply<rpc::Volume> {
    let command = match size {
        Some(Size::TotalBytes(size_bytes)) => Command::ResizeVolume { name, size_bytes },
        Some(Size::Growth(rpc::Growth { request: 0, .. })) => {
            let reason = "must be a random number, not 0";
            return Err(Failure::Invalid { field: "request", reason });
        }
        Some(Size::Growth(rpc::Growth { added_bytes, request })) => {
            Command::GrowVolume { name, added_bytes, request }
        }
        None => return Err(Failure::Invalid { field: "size", reason: "is required" }),
    };
    change(consensus, command).await
}

pub(super) async fn rename_volume(
    consensus: &Consensus,
    request: rpc::RenameVolumeRequest,
) -> Reply<rpc::Volume> {
    let rpc::RenameVolumeRequest { name, to, volume_id, force } = request;
    consensus.linearized().await?;
    // Another name would bring the volume under ordinary grants and policies.
    super::iscsi::refuse_helper(consensus, &name, "be renamed")?;
    // A CSI driver of 0.4.0 can send neither an id nor `force`, and must keep working until the upgrade is finalized.
    let can_force = volume_id != 0 || consensus.view().state.feature_level() >= RELEASE_0_5;
    let harmless = (can_force && !force)
        .then(|| Precondition::HarmlessRename { name: name.clone(), to: to.clone() });
    let preconditions = [Precondition::volume(&name, volume_id), harmless];
    let command = consensus.guard(preconditions, Command::RenameVolume { name, to }).await?;
    change(consensus, command).await
}

pub(super) async fn delete_volume(
    consensus: &Consensus,
    config: &MetaConfig,
    request: rpc::DeleteVolumeRequest,
) -> Reply<rpc::Volume> {
    let keep_ms = match request.keep_seconds {
        0 => config.trash_keep_ms,
        seconds => seconds.saturating_mul(1_000),
    };
    let preconditions = [Precondition::volume(&request.name, request.volume_id)];
    let command = Command::DeleteVolume { name: request.name, keep_ms };
    change(consensus, consensus.guard(preconditions, command).await?).await
}

pub(super) async fn restore_volume(
    consensus: &Consensus,
    request: rpc::RestoreVolumeRequest,
) -> Reply<rpc::Volume> {
    let id = VolumeId(request.id);
    let name = request.name;
    change(consensus, Command::RestoreVolume { id, name }).await
}

pub(super) async fn purge_volume(
    consensus: &Consensus,
    request: rpc::PurgeVolumeRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::PurgeVolume { id: VolumeId(request.id), deletion: None }).await
}

pub(super) async fn register_program(
    consensus: &Consensus,
    request: rpc::RegisterProgramRequest,
) -> Reply<rpc::Program> {
    let instance = |i: rpc::Instance| {
        let topology = wire::topology(i.topology);
        (i.id, Instance { host: i.host, topology })
    };
    let instances = request.instances.into_iter().map(instance).collect();
    let name = request.name;
    consensus.propose(Command::RegisterProgram { name: name.clone(), instances }).await?;
    let view = consensus.view();
    let row = view.state.programs.get(&name);
    Ok(wire::program(&name, row.ok_or(Rejected::UnknownProgram { name: name.clone() })?))
}

pub(super) async fn list_programs(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListProgramsReply> {
    consensus.linearized().await?;
    let view = consensus.view();
    let programs = view.state.programs.iter().map(|(name, row)| wire::program(name, row));
    Ok(rpc::ListProgramsReply { programs: programs.collect() })
}

pub(super) async fn remove_program(
    consensus: &Consensus,
    request: rpc::RemoveProgramRequest,
) -> Reply<rpc::Empty> {
    let instance = (!request.instance.is_empty()).then_some(request.instance);
    consensus.execute(Command::RemoveProgram { name: request.name, instance }).await
}
