#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Keeps other commands from changing a standby, or from seeing a partly applied backup (INV-STANDBY).

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    gate_lease::PROBE_SUFFIX,
    ids::{SessionId, VolumeId},
};

use crate::state::{
    ClusterState,
    apply::{attachments, snapshot},
    command::Attach,
    outcome::Rejected,
    rows::{AttachMode, AttachmentRow},
    snapshot::{SnapshotKey, SnapshotRow},
    standby::{Phase, Role, SNAPSHOT_ALIAS, StandbyRow},
};

/// Fails if `volume` is a standby. `action`, such as "written", follows "cannot be" in the error message.
pub(crate) fn refuse(state: &ClusterState, volume: VolumeId, action: &str) -> Result<(), Rejected> {
    if state.standby(volume).is_none() {
        return Ok(());
    }
    let name = state.volume_name(volume);
    Err(Rejected::conflict(format!(
        "volume {name:?} is a standby and cannot be {action}; run `tidewater standby promote`, or clone {:?} for a \
         drill",
        format!("{name}@{SNAPSHOT_ALIAS}")
    )))
}

/// The row of a standby that a follower may update.
pub(super) fn following(state: &ClusterState, volume: VolumeId) -> Result<&StandbyRow, Rejected> {
    let problem = match state.policies.standbys.rows.get(&volume).map(|row| (row, row.phase)) {
        Some((row, Phase::Clean | Phase::Dirty)) => return Ok(row),
        Some((_, Phase::Unverified)) => {
            "is a standby in restored metadata, and may have changed since; run `tidewater standby demote` to follow \
             again, or `tidewater standby promote --force` to use it as it is"
        }
        Some((_, Phase::Promoted)) => {
            "has been promoted; `tidewater standby demote` makes it a standby again"
        }
        None => "is not a standby",
    };
    Err(Rejected::conflict(format!("volume {:?} {problem}", state.volume_name(volume))))
}

/// The snapshot with a standby's complete backup.
pub(super) fn complete(state: &ClusterState, volume: VolumeId) -> Result<SnapshotKey, Rejected> {
    following(state, volume)?;
    let key = state.held_snapshot(volume).ok_or_else(|| {
        Rejected::conflict(format!(
            "standby {:?} holds no complete backup yet; run `tidewater standby update`",
            state.volume_name(volume)
        ))
    })?;
    snapshot::readable(state, key).map(|_| key)
}

/// Checks whether `args` may attach the live volume. Returns the id of the snapshot to attach instead, as for a reader
/// of a standby, or 0 for the live volume.
pub(crate) fn admit(
    state: &ClusterState,
    volume: VolumeId,
    args: &Attach,
) -> Result<u64, Rejected> {
    match (args.terms.standby_role, args.mode) {
        // An agent's probe uses no data, and would keep a snapshot for as long as the agent runs.
        (None, AttachMode::ReadOnly) if args.holder.instance.ends_with(PROBE_SUFFIX) => Ok(0),
        (None, AttachMode::ReadOnly) if state.standby(volume).is_some() => {
            Ok(complete(state, volume)?.id)
        }
        (None, _) => refuse(state, volume, "written").map(|()| 0),
        (Some(role), AttachMode::Exclusive) if !args.terms.accepts_handover => {
            check_role(state, volume, role).map(|()| 0)
        }
        (Some(_), _) => {
            Err(Rejected::invalid("a follower needs an exclusive attachment without a handover"))
        }
    }
}

pub(super) fn check_role(
    state: &ClusterState,
    volume: VolumeId,
    role: Role,
) -> Result<(), Rejected> {
    if role == Role::Follow {
        return following(state, volume).map(drop);
    }
    state.check_restored(volume, "demoted")?;
    let is_user = |a: &&AttachmentRow| a.snapshot == 0 && a.standby_role.is_none() && !a.is_probe();
    let program = state.failover.owner(volume).filter(|(_, p)| p.enabled || p.holder.is_some());
    let problem = if let Some((program, _)) = program {
        format!("stop program {program:?} first")
    } else if let Some(user) = state.attachments_of(volume).find(is_user) {
        return Err(attachments::held_by(user));
    } else if state.is_dirty_standby(volume) {
        "it is a standby with an unfinished update; update, promote or delete it first".to_owned()
    } else if state.jobs.rows.contains(&volume) || state.snapshots.rollbacks.contains(&volume) {
        "it has an unfinished job; see `tidewater job list`".to_owned()
    } else if state.snapshots.ancestors(volume).count() >= snapshot::DEPTH_MAX {
        // Promoting the standby later may need to clone the volume, which adds an ancestor.
        "it has too many ancestors; flatten it first".to_owned()
    } else {
        return Ok(());
    };
    let name = state.volume_name(volume);
    Err(Rejected::conflict(format!("cannot demote volume {name:?}: {problem}")))
}

/// Lets only a session in `followers` snapshot a dirty standby, because only the follower knows when its update is complete.
pub(crate) fn check_snapshot(
    state: &ClusterState,
    volume: VolumeId,
    followers: &[SessionId],
) -> Result<(), Rejected> {
    if !state.is_dirty_standby(volume)
        || state.attachments_of(volume).any(|row| followers.contains(&row.session))
    {
        return Ok(());
    }
    let label = state.snapshot_label(complete(state, volume)?);
    Err(Rejected::conflict(format!(
        "standby {:?} has an unfinished update; retry after it, or use the snapshot {label:?}",
        state.volume_name(volume)
    )))
}

pub(crate) fn check_not_held(state: &ClusterState, key: SnapshotKey) -> Result<(), Rejected> {
    if state.feature_level() >= RELEASE_0_5 && state.template_anchor(key.volume) == Some(key) {
        return Err(Rejected::conflict(format!(
            "snapshot {:?} keeps its volume's other snapshots out of the trash; delete those first, or the \
             entire volume",
            state.snapshot_label(key)
        )));
    }
    if state.held_snapshot(key.volume) != Some(key) {
        return Ok(());
    }
    Err(Rejected::conflict(format!(
        "snapshot {:?} holds the backup of a standby; the next update or a promotion deletes it",
        state.snapshot_label(key)
    )))
}

/// Whether `reader` is attached to a backup snapshot that an update or a promotion of the standby has superseded. The
/// next process of the same holder replaces such an attachment.
pub(crate) fn is_superseded(state: &ClusterState, reader: &AttachmentRow) -> bool {
    let row = state.snapshots.rows.get(&SnapshotKey { volume: reader.volume, id: reader.snapshot });
    state.policies.standbys.rows.contains(&reader.volume)
        && row.is_some_and(SnapshotRow::is_former_backup)
}
