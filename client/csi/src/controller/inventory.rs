//! The calls that only read: lists, conditions, capabilities and capacity.

use std::collections::BTreeMap;

use tidewater_client::rpc;
use tidewater_proto::geometry::VOLUME_BYTES_MAX;
use tonic::Status;

use super::{Backend, names, snapshots};
use crate::{
    capability,
    parameters::Parameters,
    spec,
    status::{of_meta, required},
};

/// The numeric ids of a volume and of one of its snapshots. They order a list and are never reused.
type Position = (u64, u64);

/// The requested part of a list. A token is the position of the next entry, so it stays valid as entries come and go.
struct Page {
    start: Position,
    entries_max: usize,
}

impl Page {
    fn new(max_entries: i32, token: &str) -> Result<Self, Status> {
        let entries_max = match usize::try_from(max_entries) {
            Ok(0) => usize::MAX,
            Ok(count) => count,
            Err(_) => return Err(Status::invalid_argument("max_entries cannot be negative")),
        };
        let parse = |(a, b): (&str, &str)| Some((a.parse().ok()?, b.parse().ok()?));
        let start =
            if token.is_empty() { Some((0, 0)) } else { token.split_once('.').and_then(parse) };
        let unknown = || Status::aborted(format!("unknown starting_token {token:?}; list again"));
        Ok(Self { start: start.ok_or_else(unknown)?, entries_max })
    }

    /// Removes the entries of other pages, and returns the token of the next page.
    fn select<T>(&self, entries: &mut Vec<T>, position: fn(&T) -> Position) -> String {
        entries.retain(|entry| position(entry) >= self.start);
        entries.sort_by_key(position);
        let next = entries.get(self.entries_max).map(position);
        entries.truncate(self.entries_max);
        next.map_or_else(String::new, |(volume, snapshot)| format!("{volume}.{snapshot}"))
    }
}

fn describe(volume: rpc::Volume) -> spec::Volume {
    let capacity_bytes = volume.size_bytes.cast_signed();
    spec::Volume { capacity_bytes, volume_id: volume.name, ..spec::Volume::default() }
}

async fn health(backend: &Backend, volume: &str) -> Result<Vec<rpc::VolumeHealth>, Status> {
    let request = rpc::ListVolumeHealthRequest { volume: volume.to_owned() };
    let listed = backend.cluster.list_volume_health(request).await;
    Ok(listed.map_err(|error| of_meta("read the health of volumes", &error))?.volumes)
}

fn condition(health: &rpc::VolumeHealth) -> spec::VolumeCondition {
    let abnormal = health.severity() != rpc::Severity::Ok;
    let findings = health
        .groups
        .iter()
        .filter_map(|group| Some(format!("{}: {}", group.code, group.findings.first()?.message)));
    let findings: Vec<_> = findings.collect();
    let message = match (abnormal, findings.is_empty()) {
        (false, _) => "healthy".to_owned(),
        (true, true) => format!("{}; see `tidewater health`", health.severity().label()),
        (true, false) => findings.join("; "),
    };
    spec::VolumeCondition { abnormal, message }
}

pub(super) async fn get_volume(
    backend: &Backend,
    request: spec::ControllerGetVolumeRequest,
) -> Result<spec::ControllerGetVolumeResponse, Status> {
    required("volume_id", &request.volume_id)?;
    let volume = backend.volume(&request.volume_id).await?;
    let volume_condition = health(backend, &volume.name).await?.first().map(condition);
    Ok(spec::ControllerGetVolumeResponse {
        volume: Some(describe(volume)),
        status: Some(spec::controller_get_volume_response::VolumeStatus { volume_condition }),
    })
}

pub(super) async fn list_volumes(
    backend: &Backend,
    request: spec::ListVolumesRequest,
) -> Result<spec::ListVolumesResponse, Status> {
    use spec::list_volumes_response::{Entry, VolumeStatus};

    let page = Page::new(request.max_entries, &request.starting_token)?;
    let mut volumes = backend.volumes().await?;
    volumes.retain(|volume| backend.names.is_listed(&volume.name));
    let next_token = page.select(&mut volumes, |volume| (volume.id, 0));
    let health: BTreeMap<_, _> =
        health(backend, "").await?.into_iter().map(|h| (h.id, h)).collect();
    let entries = volumes.into_iter().filter_map(|volume| {
        let status = VolumeStatus { volume_condition: Some(condition(health.get(&volume.id)?)) };
        Some(Entry { volume: Some(describe(volume)), status: Some(status) })
    });
    Ok(spec::ListVolumesResponse { entries: entries.collect(), next_token })
}

pub(super) async fn list_snapshots(
    backend: &Backend,
    request: spec::ListSnapshotsRequest,
) -> Result<spec::ListSnapshotsResponse, Status> {
    let page = Page::new(request.max_entries, &request.starting_token)?;
    let mut all = match request.snapshot_id.as_str() {
        "" => backend.snapshots("").await?,
        id => snapshots::find(backend, id).await?.into_iter().collect(),
    };
    all.retain(|snapshot| {
        let volume = backend.names.id_of(&snapshot.volume);
        let is_selected = match request.source_volume_id.as_str() {
            "" => backend.names.is_listed(volume) || !request.snapshot_id.is_empty(),
            source => source == volume,
        };
        is_selected && !names::is_internal(&snapshot.name)
    });
    let next_token = page.select(&mut all, |snapshot| (snapshot.volume_id, snapshot.id));
    let entries = all.iter().map(|snapshot| spec::list_snapshots_response::Entry {
        snapshot: Some(snapshots::describe(backend, snapshot)),
    });
    Ok(spec::ListSnapshotsResponse { entries: entries.collect(), next_token })
}

pub(super) async fn validate(
    backend: &Backend,
    request: spec::ValidateVolumeCapabilitiesRequest,
) -> Result<spec::ValidateVolumeCapabilitiesResponse, Status> {
    use spec::{
        ValidateVolumeCapabilitiesResponse as Reply,
        validate_volume_capabilities_response::Confirmed,
    };

    let spec::ValidateVolumeCapabilitiesRequest {
        volume_id,
        volume_context,
        volume_capabilities,
        parameters,
    } = request;
    required("volume_id", &volume_id)?;
    if volume_capabilities.is_empty() {
        return Err(Status::invalid_argument("volume_capabilities is required"));
    }
    backend.volume(&volume_id).await?;
    let checked = volume_capabilities.iter().try_for_each(capability::check);
    if let Err(message) = checked.and_then(|()| Parameters::parse(&parameters)) {
        return Ok(Reply { confirmed: None, message });
    }
    let confirmed = Confirmed { volume_context, volume_capabilities, parameters };
    Ok(Reply { confirmed: Some(confirmed), message: String::new() })
}

pub(super) async fn capacity(
    backend: &Backend,
    request: spec::GetCapacityRequest,
) -> Result<spec::GetCapacityResponse, Status> {
    let parameters = Parameters::parse(&request.parameters).map_err(Status::invalid_argument)?;
    if request.volume_capabilities.iter().try_for_each(capability::check).is_err() {
        return Ok(spec::GetCapacityResponse::default());
    }
    let servers = backend.servers().await?;
    let replicas = super::create::replicas_for(backend, &parameters).await?;
    let pin = parameters.tiering.pin();
    let free = servers.iter().filter(|server| server.alive && !server.cordoned).map(|server| {
        let devices = server.devices.iter().filter(|device| {
            !device.failed && (pin == rpc::Tier::Unspecified || device.tier() == pin)
        });
        devices.map(|device| device.capacity_bytes.saturating_sub(device.used_bytes)).sum()
    });
    Ok(spec::GetCapacityResponse {
        available_capacity: storable(free.collect(), replicas).cast_signed(),
        // Volumes are thin, so a volume may be larger than the free space.
        maximum_volume_size: Some(VOLUME_BYTES_MAX.cast_signed()),
    })
}

/// The most data that fits in servers with this free space, when each replica needs a different server.
fn storable(mut free: Vec<u64>, replicas: u32) -> u64 {
    free.sort_unstable_by(|a, b| b.cmp(a));
    // The n largest servers take at most n replicas of any byte, so the other servers must take the remainder.
    let bound = |n: u32| free.iter().skip(n as usize).sum::<u64>() / u64::from(replicas - n);
    (0..replicas).map(bound).min().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_counts_only_space_that_every_replica_can_use() {
        assert_eq!(storable(vec![60, 60, 60, 60], 3), 80);
        assert_eq!(storable(vec![10, 1_000, 1_000], 3), 10);
        assert_eq!(storable(vec![10, 1_000, 20], 2), 30);
        assert_eq!(storable(vec![1_000, 1_000], 3), 0);
    }
}
