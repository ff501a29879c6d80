//! Checks the requests that a read-only grant permits. Its holder can neither change a volume nor disturb its other users.

use tidewater_proto::{
    grants::Right,
    ids::{SessionId, VolumeId},
    rpc,
};

use super::scope::{Denial, Scope, check_grants, forbidden};
use crate::state::{
    ClusterState,
    rows::{AttachMode, AttachmentRow},
};

pub(super) const FULL_GRANT: &str = "a grant that is not read-only";

impl Scope<'_> {
    pub(super) fn read_volume(&self, name: &str) -> Result<(), Denial> {
        if !name.is_empty() && self.identity.may_read(name) { Ok(()) } else { self.volume(name) }
    }

    pub(super) fn read_volume_id(&self, id: u64) -> Result<(), Denial> {
        let row = self.state.volumes.get(&VolumeId(id));
        let is_readable = row.is_some_and(|row| {
            self.identity.may_read(&row.name)
                || check_grants(self.state, self.identity, row.id, Right::Read).is_ok()
        });
        if is_readable { Ok(()) } else { self.volume_id(id) }
    }

    /// Permits looking at any session of a readable volume.
    pub(super) fn read_session(&self, session: u64) -> Result<(), Denial> {
        match self.state.attachments.get(&SessionId(session)) {
            Some(row) => self.read_volume_id(row.volume.0),
            None => self.session(session),
        }
    }

    /// Permits acting as the holder of a session. A read-only grant covers only the program's own readers.
    pub(super) fn hold_session(&self, session: u64) -> Result<(), Denial> {
        let is_own_reader = |row: &&AttachmentRow| {
            row.mode == AttachMode::ReadOnly && self.program(row.holder.own_names().0).is_ok()
        };
        match self.state.attachments.get(&SessionId(session)).filter(is_own_reader) {
            Some(row) => self.read_volume_id(row.volume.0),
            None => self.session(session),
        }
    }
}

/// Checks an attach request for the volume `name`, on which the program has only a read-only grant.
pub(super) fn check_attach(
    request: &rpc::AttachRequest,
    name: &str,
    is_snapshot: bool,
) -> Result<(), Denial> {
    let writes = !is_snapshot && request.mode() != rpc::AttachMode::ReadOnly;
    if writes
        || !request.roll_back_to.is_empty()
        || request.standby_role() != rpc::StandbyRole::None
    {
        return Err(forbidden(&format!("write to volume {name:?}"), FULL_GRANT));
    }
    if request.take_over {
        return Err(forbidden(&format!("take over volume {name:?}"), FULL_GRANT));
    }
    // A reader that does not exclude writers conflicts with no holder, so it can replace only its own earlier runs.
    if request.excludes_writers && !is_snapshot {
        return Err(forbidden(
            &format!("lock out the writers of volume {name:?}, as a mounted file system must"),
            &format!("{FULL_GRANT}, so mount a snapshot instead"),
        ));
    }
    Ok(())
}

/// Attributes an attachment that names no program to the caller, if the caller's grant is read-only. The caller could
/// not detach it otherwise, because an unattributed reader may belong to any program.
pub(in crate::service) fn name_reader(state: &ClusterState, request: &mut rpc::AttachRequest) {
    let Some(identity) = super::program().filter(|_| request.program.is_empty()) else { return };
    let (name, _) = Scope { identity: &identity, state }.target(request);
    if !identity.may_use(name) {
        request.program.clone_from(&identity.name);
    }
}
