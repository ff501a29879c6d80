//! Checks that a program's request concerns only its own name and its granted volumes and programs.

use tidewater_proto::{
    grants::{self, Right},
    ids::{SessionId, VolumeId},
    rpc,
    tls::Identity,
};

use super::read_only::{self, FULL_GRANT};
use crate::{
    consensus::Failure,
    schedule::jobs::JobId,
    state::{ClusterState, outcome::Rejected, snapshot::SnapshotKey, standby::Role},
};

/// Why a program's request is not passed to its handler.
#[derive(Debug)]
pub(super) enum Denial {
    /// The request is outside the certificate's grants. Holds what the program may not do, and what that needs.
    Forbidden(String),
    /// The object does not exist. The handler must not run, because the id may be assigned in the meantime.
    Absent(Failure),
}

/// A program and the state that its request is checked against.
pub(super) struct Scope<'a> {
    pub(super) identity: &'a Identity,
    pub(super) state: &'a ClusterState,
}

/// Decodes a request body that consists of one uncompressed gRPC message.
pub(super) fn decode<R: prost::Message + Default>(body: &[u8]) -> Result<R, Denial> {
    let message = match body.split_first_chunk::<5>() {
        Some((&[0, length @ ..], rest)) if u32::from_be_bytes(length) as usize == rest.len() => {
            R::decode(rest).ok()
        }
        _ => None,
    };
    message.ok_or_else(|| Denial::Forbidden("send a malformed request".to_owned()))
}

/// Applies [`grants::check_right`] to the replicated state.
pub(in crate::service) fn check_grants(
    state: &ClusterState,
    identity: &Identity,
    volume: VolumeId,
    right: Right,
) -> Result<(), VolumeId> {
    let lookup = |id: VolumeId| {
        let parent = state.snapshots.clones.get(&id).map(|row| row.parent.volume);
        Some((state.volumes.get(&id)?.name.as_str(), parent))
    };
    let clones = state.snapshots.clones.iter().map(|(&id, _)| id);
    grants::check_right(identity, volume, right, lookup, clones)
}

pub(super) fn forbidden(action: &str, needs: &str) -> Denial {
    Denial::Forbidden(format!("{action}; that needs {needs}"))
}

impl Scope<'_> {
    /// An empty name is refused here and in [`volume`](Self::volume), because listings take it to mean "all".
    pub(super) fn program(&self, name: &str) -> Result<(), Denial> {
        let denial = || match name {
            "" => forbidden("see all programs", "the role viewer or admin"),
            _ => forbidden(&format!("act as program {name:?}"), "a certificate with that name"),
        };
        (!name.is_empty() && self.identity.may_act_as(name)).then_some(()).ok_or_else(denial)
    }

    /// A host removes the instances that have exited, and then a program that has none left.
    pub(super) fn remove_program(&self, request: &rpc::RemoveProgramRequest) -> Result<(), Denial> {
        let rpc::RemoveProgramRequest { name, instance } = request;
        let is_unused = self.state.programs.get(name).is_none_or(|row| row.instances.is_empty());
        let is_allowed = self.identity.manages(name)
            && !self.state.failover.programs.contains(name)
            && (is_unused || !instance.is_empty());
        let denial = || forbidden(&format!("remove program {name:?}"), "the role admin");
        is_allowed.then_some(()).ok_or_else(denial)
    }

    pub(super) fn volume(&self, name: &str) -> Result<(), Denial> {
        let denial = || match name {
            "" => forbidden("see all volumes", "the role viewer or admin, so name a volume"),
            _ if self.identity.may_read(name) => {
                forbidden(&format!("change volume {name:?}"), FULL_GRANT)
            }
            _ => forbidden(&format!("use volume {name:?}"), "a grant on the volume"),
        };
        (!name.is_empty() && self.identity.may_use(name)).then_some(()).ok_or_else(denial)
    }

    pub(super) fn volumes(&self, names: &[String]) -> Result<(), Denial> {
        names.iter().try_for_each(|name| self.volume(name))
    }

    /// The `VOLUME` part if `name` has the form `VOLUME@SNAPSHOT`, and no volume has that entire name.
    fn labelled<'n>(&self, name: &'n str) -> Option<&'n str> {
        let (volume, _) = name.rsplit_once('@')?;
        self.state.volume_named(name).is_none().then_some(volume)
    }

    /// Clients recognise a snapshot's label by finding no volume of that name.
    pub(super) fn lookup(&self, name: &str) -> Result<(), Denial> {
        if self.labelled(name).is_some_and(|volume| self.read_volume(volume).is_ok()) {
            return Err(Denial::Absent(Rejected::UnknownVolume { name: name.to_owned() }.into()));
        }
        self.read_volume(name)
    }

    /// A snapshot has the keys of its volume.
    pub(super) fn keys(&self, name: &str) -> Result<(), Denial> {
        self.read_volume(self.labelled(name).unwrap_or(name))
    }

    /// Reading or writing a clone also needs its ancestors.
    fn contents(&self, name: &str) -> Result<(), Denial> {
        self.read_volume(name)?;
        let Some(row) = self.state.volume_named(name) else { return Ok(()) };
        check_grants(self.state, self.identity, row.id, Right::Read).map_err(|ancestor| {
            let ancestor = self.state.volumes.get(&ancestor).map_or("", |row| &row.name);
            forbidden(
                &format!("use volume {ancestor:?}, from which the clone {name:?} inherits"),
                "a grant on it, which may be read-only, or an admin to flatten the clone",
            )
        })
    }

    pub(super) fn volume_id(&self, id: u64) -> Result<(), Denial> {
        let id = VolumeId(id);
        match self.state.volumes.get(&id) {
            Some(row) if self.identity.may_use(&row.name) => Ok(()),
            Some(_) if check_grants(self.state, self.identity, id, Right::Write).is_ok() => Ok(()),
            Some(row) if self.identity.may_read(&row.name) => self.volume(&row.name),
            Some(_) => Err(forbidden(&format!("use volume {id}"), "a grant on the volume")),
            None => Err(Denial::Absent(Rejected::UnknownVolumeId { id }.into())),
        }
    }

    pub(super) fn session(&self, session: u64) -> Result<(), Denial> {
        let session = SessionId(session);
        match self.state.attachments.get(&session) {
            Some(row) => self.volume_id(row.volume.0),
            // A restore may still bring the attachment back.
            None if self.state.restoring().is_some() => {
                Err(Denial::Absent(Rejected::Restoring.into()))
            }
            None => Err(Denial::Absent(Rejected::UnknownSession { session }.into())),
        }
    }

    pub(super) fn sessions(&self, sessions: &[u64]) -> Result<(), Denial> {
        sessions.iter().try_for_each(|&session| self.session(session))
    }

    pub(super) fn settings(&self) -> Result<(), Denial> {
        let denial = || forbidden("read the settings", "a certificate issued with --read-settings");
        self.identity.reads_settings.then_some(()).ok_or_else(denial)
    }

    /// Allows sessions that have ended, so that the reply can list them without failing the heartbeats of the other sessions.
    pub(super) fn heartbeats(&self, sessions: &[u64]) -> Result<(), Denial> {
        let mut rows = sessions.iter().filter_map(|&id| self.state.attachments.get(&SessionId(id)));
        rows.try_for_each(|row| match row.holder.own_names().0.as_str() {
            "" => self.volume_id(row.volume.0),
            program => self.program(program),
        })
    }

    /// The caller must be able to act both as the holder and as the new program.
    pub(super) fn attribute(&self, request: &rpc::AttributeRequest) -> Result<(), Denial> {
        self.hold_session(request.session)?;
        self.heartbeats(&[request.session])?;
        if request.program.is_empty() { Ok(()) } else { self.program(&request.program) }
    }

    /// A clone's grant does not extend to its ancestors.
    pub(super) fn ancestor(&self, request: rpc::AncestorRequest) -> Result<(), Denial> {
        self.hold_session(request.session)?;
        self.read_volume_id(request.volume)
    }

    /// The volume that `request` attaches, and whether it names a snapshot of that volume.
    pub(super) fn target<'r>(&self, request: &'r rpc::AttachRequest) -> (&'r str, bool) {
        match self.labelled(&request.volume).filter(|_| request.snapshot.is_empty()) {
            Some(volume) => (volume, true),
            None => (&request.volume, !request.snapshot.is_empty()),
        }
    }

    pub(super) fn attach(&self, request: &rpc::AttachRequest) -> Result<(), Denial> {
        if request.standby_role() == rpc::StandbyRole::Demote {
            return Err(forbidden("demote a volume", "the role admin"));
        }
        if request.resume {
            let earlier = crate::state::apply::attachments::with_key(self.state, &request.request);
            return earlier.map_or(Ok(()), |row| self.hold_session(row.session.0));
        }
        let (name, is_snapshot) = self.target(request);
        self.contents(name)?;
        if !self.identity.may_use(name) {
            read_only::check_attach(request, name, is_snapshot)?;
        }
        if !request.program.is_empty() {
            self.program(&request.program)?;
        }
        // A known idempotency key returns its attachment, whichever volume the request names.
        let earlier = self.state.index.requests.get(&request.request);
        earlier.map_or(Ok(()), |session| self.hold_session(session.0))
    }

    pub(super) fn detach(&self, request: &rpc::DetachRequest) -> Result<(), Denial> {
        let session = if request.request.is_empty() {
            request.session
        } else {
            let session = self.state.index.requests.get(&request.request);
            session.ok_or(Denial::Absent(Failure::AttachmentEnded))?.0
        };
        // Even a reader's forced detach raises the volume's fencing token.
        if request.force { self.session(session) } else { self.hold_session(session) }
    }

    pub(super) fn delete_snapshot(
        &self,
        request: &rpc::DeleteSnapshotRequest,
    ) -> Result<(), Denial> {
        self.volume(&request.volume)?;
        let found = self.state.snapshot_named(&request.volume, &request.name);
        let (key, row) = found.map_err(|rejected| Denial::Absent(rejected.into()))?;
        let why = if row.owner != self.identity.name {
            "which it did not create"
        } else if self.state.clone_names(|of| of == key).iter().any(|c| !self.identity.may_read(c))
        {
            // Refuse here, because the handler's error would reveal the names of those clones.
            "which has clones outside its grants"
        } else {
            return Ok(());
        };
        let label = self.state.snapshot_label(key);
        Err(forbidden(&format!("delete snapshot {label:?}, {why}"), "the role admin"))
    }

    /// Without a volume, the handler lists the jobs of the granted volumes.
    pub(super) fn jobs(&self, volume: &str) -> Result<(), Denial> {
        if volume.is_empty() { Ok(()) } else { self.read_volume(volume) }
    }

    /// A program may cancel a rollback, flatten or standby update of a granted volume, unless the job is known to be
    /// another's. An interrupted job has no attachment, and is recognised by its undo snapshot.
    pub(super) fn cancel(&self, id: &str) -> Result<(), Denial> {
        let id: JobId = id.parse().map_err(|error: Rejected| Denial::Absent(error.into()))?;
        let foreign =
            || forbidden(&format!("cancel job {id}, which it did not start"), "the role admin");
        let (JobId::Rollback(volume) | JobId::Flatten(volume) | JobId::Standby(volume)) = id else {
            return Err(foreign());
        };
        self.volume_id(volume.0)?;
        let state = self.state;
        let session = state.snapshots.rollbacks.get(&volume).map(|lock| lock.session);
        let session = session.or_else(|| state.jobs.rows.get(&volume)?.session);
        let runner = session.and_then(|session| state.attachments.get(&session));
        let undo = state.jobs.undo(volume);
        let undo = undo.and_then(|id| state.snapshots.rows.get(&SnapshotKey { volume, id }));
        let starter = runner.map(|row| &row.holder.program).or(undo.map(|row| &row.owner));
        if starter.is_none_or(|name| *name == self.identity.name) { Ok(()) } else { Err(foreign()) }
    }

    /// A program may grow a standby to the size of its next backup, but creates no volumes.
    pub(super) fn prepare_standby(
        &self,
        request: &rpc::PrepareStandbyRequest,
    ) -> Result<(), Denial> {
        let name = request.volume.as_ref().map_or("", |volume| &volume.name);
        self.volume(name)?;
        let denial = || forbidden(&format!("create standby {name:?}"), "the role admin");
        self.state.volume_named(name).map(drop).ok_or_else(denial)
    }

    /// Only a session's holder knows when its update is complete.
    pub(super) fn follower(&self, session: u64) -> Result<(), Denial> {
        self.session(session)?;
        if self
            .state
            .attachments
            .get(&SessionId(session))
            .is_some_and(|row| row.standby_role == Some(Role::Demote))
        {
            return Err(forbidden("demote a volume", "the role admin"));
        }
        self.heartbeats(&[session])
    }

    /// The sessions of a repeated commit have ended.
    pub(super) fn commit_standbys(
        &self,
        request: &rpc::CommitStandbysRequest,
    ) -> Result<(), Denial> {
        request.commits.iter().try_for_each(|&rpc::StandbyCommit { volume_id, session, .. }| {
            self.volume_id(volume_id)?;
            let is_repeated = self.state.is_committed_by(VolumeId(volume_id), SessionId(session));
            if is_repeated { Ok(()) } else { self.follower(session) }
        })
    }

    pub(super) fn watch(&self, request: &rpc::WatchRequest) -> Result<(), Denial> {
        match request.filter {
            Some(rpc::watch_request::Filter::Volume(id)) => self.read_volume_id(id),
            Some(rpc::watch_request::Filter::Server(_)) | None => {
                Err(forbidden("watch a server", "the role viewer, server or admin"))
            }
        }
    }
}
