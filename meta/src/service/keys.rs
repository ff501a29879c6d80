//! The `Keys` gRPC service, and the check that keeps clients without a key away from encrypted volumes.

use prost::Message as _;
use tidewater_proto::{
    ids::VolumeId,
    reason::Reason,
    rpc::{self, keys_server},
};

use super::unary_service;
use crate::{
    consensus::{Consensus, Reply},
    state::{ClusterState, command::Command, outcome::Rejected},
};

const SLOTS_MAX: usize = 32;
const SLOT_BYTES_MAX: usize = 1_024;
const ID_BYTES_MAX: usize = 64;
/// Keeps a reply to a chunkserver well below gRPC's 4 MiB.
const SYNC_BYTES: usize = 1 << 20;

unary_service! {
    keys_server::Keys, keys_server::KeysServer<Service>;
    get_keys(consensus; GetVolumeRequest) -> VolumeKeys;
    set_keys(consensus; VolumeKeys) -> Empty;
    sync_keys(consensus; SyncKeysRequest) -> SyncKeysReply;
}

pub(super) fn checked(keys: rpc::KeySlots) -> Result<rpc::KeySlots, Rejected> {
    let is_valid = (1..=ID_BYTES_MAX).contains(&keys.master_id.len())
        && (1..=SLOTS_MAX).contains(&keys.slots.len())
        && keys.slots.iter().all(|slot| slot.len() <= SLOT_BYTES_MAX);
    is_valid.then_some(keys).ok_or_else(|| {
        Rejected::invalid(format!(
            "an encrypted volume needs the id of its master key, and 1 to {SLOTS_MAX} keys of at most \
             {SLOT_BYTES_MAX} bytes"
        ))
    })
}

/// The volume that has this name, or else the volume of a `VOLUME@SNAPSHOT`.
pub(super) fn labelled(state: &ClusterState, name: &str) -> Option<VolumeId> {
    let row = state.volume_named(name).or_else(|| state.volume_named(name.rsplit_once('@')?.0));
    row.map(|row| row.id)
}

fn not_encrypted(state: &ClusterState, volume: VolumeId) -> Rejected {
    let name = state.volume_name(volume);
    Rejected::invalid(format!("volume {name:?} is not encrypted, and has no keys"))
        .because(Reason::WrongKey)
}

/// Fails unless a client that has unlocked the master key `unlocked`, or none if that is empty, may use the volume.
pub(super) fn admit(
    state: &ClusterState,
    volume: VolumeId,
    unlocked: &str,
) -> Result<(), Rejected> {
    let (problem, reason) = match (state.master_id(volume), unlocked) {
        (own, _) if own == unlocked => return Ok(()),
        ("", _) => return Err(not_encrypted(state, volume)),
        (_, "") => (
            "and needs its key, but the client has none (or predates encryption)",
            Reason::KeyRequired,
        ),
        _ => ("with another key than the client has", Reason::WrongKey),
    };
    let name = state.volume_name(volume);
    Err(Rejected::invalid(format!("volume {name:?} is encrypted {problem}")).because(reason))
}

async fn get_keys(
    consensus: &Consensus,
    rpc::GetVolumeRequest { name }: rpc::GetVolumeRequest,
) -> Reply<rpc::VolumeKeys> {
    consensus.authoritative().await?;
    let state = &consensus.view().state;
    let id = labelled(state, &name).ok_or(Rejected::UnknownVolume { name })?;
    Ok(state.security.keys.rows.get(&id).cloned().ok_or_else(|| not_encrypted(state, id))?)
}

async fn set_keys(consensus: &Consensus, request: rpc::VolumeKeys) -> Reply<rpc::Empty> {
    let keys = Some(checked(request.keys.unwrap_or_default())?);
    consensus.execute(Command::SetKeys(rpc::VolumeKeys { keys, ..request })).await
}

async fn sync_keys(
    consensus: &Consensus,
    rpc::SyncKeysRequest { generations }: rpc::SyncKeysRequest,
) -> Reply<rpc::SyncKeysReply> {
    // During a restore, the servers know more than this node.
    consensus.authoritative().await?;
    let state = &consensus.view().state;
    let rows = &state.security.keys.rows;
    let mut bytes = 0;
    let newer = rows.values().filter(|row| generations.get(&row.volume) < Some(&row.generation));
    let changed = newer.take_while(|row| {
        bytes += row.encoded_len();
        bytes <= SYNC_BYTES
    });
    let is_purged = |id: VolumeId| !rows.contains(&id) && !state.volumes.contains(&id);
    let purged = generations.keys().copied().filter(|&id| is_purged(VolumeId(id))).collect();
    Ok(rpc::SyncKeysReply { changed: changed.cloned().collect(), purged })
}
