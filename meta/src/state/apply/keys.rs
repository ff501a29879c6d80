#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Changes the key slots of encrypted volumes. A volume's master key never changes.

use tidewater_proto::{ids::VolumeId, reason::Reason, rpc, units::counted};

use super::{Step, events::Note, standby::guards};
use crate::state::{
    ClusterState,
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

fn store(step: &mut Step<'_>, volume: VolumeId, row: Option<rpc::VolumeKeys>) {
    let tables = &mut step.state.security.keys;
    if tables.rows.set(volume, row) {
        tables.version.insert(Single, step.revision.0);
    }
}

/// Gives a volume these slots, or removes its slots, without any check.
pub(super) fn put(step: &mut Step<'_>, volume: VolumeId, keys: Option<rpc::KeySlots>) {
    if step.state.key_slots(volume) != keys.as_ref() {
        let generation = step.state.key_generation(volume) + 1;
        let row = |keys| rpc::VolumeKeys { volume: volume.0, generation, keys: Some(keys) };
        store(step, volume, keys.map(row));
    }
}

/// Fails if `keys` could not decrypt the data that the volume and its snapshots already have.
pub(super) fn check_same_master(
    state: &ClusterState,
    volume: VolumeId,
    keys: Option<&rpc::KeySlots>,
) -> Result<(), Rejected> {
    let change = match (state.master_id(volume), keys.map_or("", |keys| &keys.master_id)) {
        (own, new) if own == new => return Ok(()),
        ("", _) => "become encrypted",
        (_, "") => "become unencrypted",
        _ => "get another master key",
    };
    let name = state.volume_name(volume);
    Err(Rejected::conflict(format!("volume {name:?} cannot {change}; use a new volume instead")))
}

pub(super) fn set(step: &mut Step<'_>, wanted: &rpc::VolumeKeys) -> Outcome {
    let id = VolumeId(wanted.volume);
    let keys = wanted.keys.as_ref();
    let name = step.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?.name.clone();
    // The next update would undo the change.
    guards::refuse(step.state, id, "given other keys than its source has")?;
    check_same_master(step.state, id, keys)?;
    if step.state.key_slots(id) == keys {
        return Ok(Applied::Unchanged);
    }
    if step.state.key_generation(id) != wanted.generation {
        let message = format!("another command has changed the keys of volume {name:?}");
        return Err(Rejected::conflict(message).because(Reason::KeysChanged));
    }
    put(step, id, keys.cloned());
    let detail = counted(keys.map_or(0, |keys| keys.slots.len()), "key");
    step.event(EventKind::KeysChanged, Note::by("operator", name, detail));
    Ok(Applied::Done)
}

/// Takes the slots that a chunkserver has reported during a restore, if they are newer than the backup's.
pub(super) fn adopt(step: &mut Step<'_>, reported: &[rpc::VolumeKeys]) {
    for row in reported {
        let volume = VolumeId(row.volume);
        if row.generation > step.state.key_generation(volume) {
            store(step, volume, Some(row.clone()));
        }
    }
}
