//! Conversions between state rows and gRPC messages.

use std::collections::BTreeSet;

use tidewater_proto::{ids::ServerId, record::SegmentRecord, rpc};

use crate::{
    consensus::{Failure, Reply},
    state::{
        ClusterState,
        handover::Stage,
        outcome::Rejected,
        rows::{
            AttachMode, AttachState, AttachmentRow, Device, Instance, Liveness, ProgramRow, Tier,
            Topology, VolumeRow,
        },
        standby::Role,
    },
};

/// An absent topology is one with empty labels.
pub(super) fn topology(message: Option<rpc::Topology>) -> Topology {
    let t = message.unwrap_or_default();
    Topology { region: t.region, zone: t.zone, rack: t.rack, host: t.host }
}

pub(super) fn devices(messages: Vec<rpc::Device>) -> Reply<Vec<Device>> {
    let one = |d: rpc::Device| {
        let tier = match d.tier() {
            rpc::Tier::Nvme => Tier::Nvme,
            rpc::Tier::Ssd => Tier::Ssd,
            rpc::Tier::Hdd => Tier::Hdd,
            rpc::Tier::Unspecified => {
                return Err(Failure::Invalid { field: "tier", reason: "a value is required" });
            }
        };
        if d.name.contains(char::is_control) {
            return Err(Failure::Invalid { field: "device", reason: "has control characters" });
        }
        Ok(Device {
            name: d.name,
            tier,
            capacity_bytes: d.capacity_bytes,
            used_bytes: d.used_bytes,
            failed: d.failed,
        })
    };
    messages.into_iter().map(one).collect()
}

pub(super) fn mode(message: rpc::AttachMode) -> AttachMode {
    match message {
        rpc::AttachMode::Exclusive => AttachMode::Exclusive,
        rpc::AttachMode::Shared => AttachMode::Shared,
        rpc::AttachMode::ReadOnly => AttachMode::ReadOnly,
    }
}

pub(super) fn standby_role(message: rpc::StandbyRole) -> Option<Role> {
    match message {
        rpc::StandbyRole::None => None,
        rpc::StandbyRole::Follow => Some(Role::Follow),
        rpc::StandbyRole::Demote => Some(Role::Demote),
    }
}

pub(super) fn attachment(state: &ClusterState, a: &AttachmentRow) -> rpc::Attachment {
    let handover = state.handover(a.volume).filter(|_| a.mode == AttachMode::Exclusive);
    let stage = match handover.map(|handover| handover.stage) {
        None => rpc::HandoverStage::None,
        Some(_) if a.is_incoming() => rpc::HandoverStage::Incoming,
        Some(Stage::Announced) => rpc::HandoverStage::Announced,
        Some(Stage::Outgoing | Stage::Declined) => rpc::HandoverStage::Outgoing,
        Some(Stage::Claimed) => rpc::HandoverStage::Claimed,
    };
    let mode = match a.mode {
        AttachMode::Exclusive => rpc::AttachMode::Exclusive,
        AttachMode::Shared => rpc::AttachMode::Shared,
        AttachMode::ReadOnly => rpc::AttachMode::ReadOnly,
    };
    rpc::Attachment {
        session: a.session.0,
        volume: a.volume.0,
        mode: mode.into(),
        program: a.holder.program.clone(),
        instance: a.holder.instance.clone(),
        host: a.holder.host.clone(),
        topology: Some((&a.holder.topology).into()),
        token: a.token.0,
        ready: a.state == AttachState::Ready,
        handover: stage.into(),
        handover_to: handover.map(|handover| handover.host.clone()).unwrap_or_default(),
        handover_expires_ms: handover.map_or(0, |handover| handover.expires_ms),
        snapshot: a.snapshot,
        standalone: false,
        heartbeat_age_ms: None,
        expiring: a.liveness == Liveness::Expiring,
        excludes_writers: a.excludes_writers,
        created_ms: a.created_ms,
    }
}

pub(super) fn volume(state: &ClusterState, v: &VolumeRow) -> rpc::Volume {
    rpc::Volume {
        id: v.id.0,
        name: v.name.clone(),
        size_bytes: v.size_bytes,
        replicas: v.replicas.into(),
        durability: rpc::Durability::from(v.durability).into(),
        token: v.token.0,
        segment_bytes: state.cluster().map_or(0, |cluster| cluster.segment_bytes),
        created_ms: v.created_ms,
        deleted_ms: v.trashed.map(|t| t.deleted_ms),
        purge_ms: v.trashed.map(|t| t.purge_ms),
        segments: state.index.placed(v.id),
        attachments: state.attachments_of(v.id).map(|row| attachment(state, row)).collect(),
        parent: state
            .snapshots
            .clones
            .get(&v.id)
            .map(|row| state.snapshot_label(row.parent))
            .unwrap_or_default(),
        pin: state.migrations.homes.get(&v.id).map(super::migration::pin),
        sizes: v.sizes.clone(),
        tenure: v.tenure,
        limits: state.settings_of(v.id),
        throttling: None,
        master_id: state.master_id(v.id).to_owned(),
        restore: state.jobs.live.get(&v.id).map(super::live::describe),
        labels: state.labels_of(v.id).clone(),
    }
}

pub(super) fn program(name: &str, p: &ProgramRow) -> rpc::Program {
    let instance = |(id, i): (&String, &Instance)| rpc::Instance {
        id: id.clone(),
        host: i.host.clone(),
        topology: Some((&i.topology).into()),
    };
    rpc::Program {
        name: name.to_owned(),
        instances: p.instances.iter().map(instance).collect(),
        created_ms: p.created_ms,
    }
}

/// Addresses of all servers.
pub(super) fn addresses(state: &ClusterState) -> Vec<rpc::ServerAddress> {
    state.servers.iter().map(|(_, row)| (&row.address).into()).collect()
}

/// Addresses of the servers that hold these segments.
pub(super) fn addresses_of<'a>(
    state: &ClusterState,
    records: impl Iterator<Item = &'a SegmentRecord>,
) -> Vec<rpc::ServerAddress> {
    let servers: BTreeSet<ServerId> =
        records.flat_map(SegmentRecord::copies).map(|member| member.server).collect();
    let rows = servers.iter().filter_map(|server| state.servers.get(server));
    rows.map(|row| (&row.address).into()).collect()
}

/// The actor that a request names, which defaults to "operator".
pub(super) fn actor(given: &str) -> String {
    if given.is_empty() { "operator" } else { given }.to_owned()
}

/// The volume that a request names.
pub(super) fn find_volume<'a>(
    state: &'a ClusterState,
    name: &str,
) -> Result<&'a VolumeRow, Rejected> {
    state.volume_named(name).ok_or_else(|| Rejected::UnknownVolume { name: name.to_owned() })
}

pub(super) fn ids<'a>(servers: impl IntoIterator<Item = &'a ServerId>) -> Vec<u64> {
    servers.into_iter().map(|server| server.0).collect()
}
