//! Checks that a program's request concerns only its own name and its granted volumes.

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc,
    tls::Identity,
};

use crate::{
    service::failure::Failure,
    state::{State, outcome::Rejected},
};

/// Why a program's request is not passed to its handler.
#[derive(Debug)]
pub(super) enum Denial {
    /// The request is outside the certificate's grants. Holds what the program may not do.
    Forbidden(String),
    /// The object does not exist. The handler must not run, because the id may be assigned in the meantime.
    Absent(Failure),
}

/// A program and the state that its request is checked against.
pub(super) struct Scope<'a> {
    pub(super) identity: &'a Identity,
    pub(super) state: &'a State,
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

impl Scope<'_> {
    /// An empty name is refused here and in [`volume`](Self::volume), because listings take it to mean "all".
    pub(super) fn program(&self, name: &str) -> Result<(), Denial> {
        let denial = || Denial::Forbidden(format!("act as program {name:?}"));
        (name == self.identity.name).then_some(()).ok_or_else(denial)
    }

    pub(super) fn volume(&self, name: &str) -> Result<(), Denial> {
        let denial = || {
            Denial::Forbidden(match name {
                "" => "see all volumes".to_owned(),
                _ => format!("use volume {name:?}"),
            })
        };
        (!name.is_empty() && self.identity.may_use(name)).then_some(()).ok_or_else(denial)
    }

    pub(super) fn volume_id(&self, id: u64) -> Result<(), Denial> {
        let id = VolumeId(id);
        match self.state.volumes.get(&id) {
            Some(row) if self.identity.may_use(&row.name) => Ok(()),
            Some(_) => Err(Denial::Forbidden(format!("use volume {id}"))),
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

    /// Ended sessions pass, so that the reply can name them without failing the others.
    pub(super) fn heartbeats(&self, sessions: &[u64]) -> Result<(), Denial> {
        let mut rows = sessions.iter().filter_map(|&id| self.state.attachments.get(&SessionId(id)));
        rows.try_for_each(|row| match row.holder.program.as_str() {
            "" => self.volume_id(row.volume.0),
            program => self.program(program),
        })
    }

    /// A clone's grant does not extend to its ancestors.
    pub(super) fn ancestor(&self, request: rpc::AncestorRequest) -> Result<(), Denial> {
        self.session(request.session)?;
        let id = VolumeId(request.volume);
        let row = self.state.volumes.get(&id);
        self.volume(&row.ok_or(Denial::Absent(Rejected::UnknownVolumeId { id }.into()))?.name)
    }

    pub(super) fn attach(&self, request: &rpc::AttachRequest) -> Result<(), Denial> {
        // `VOLUME@SNAPSHOT` names a snapshot, unless a volume has that name.
        let is_label =
            request.snapshot.is_empty() && self.state.volume_named(&request.volume).is_none();
        let label = request.volume.rsplit_once('@').filter(|_| is_label);
        self.volume(label.map_or(&request.volume, |(volume, _)| volume))?;
        if !request.program.is_empty() {
            self.program(&request.program)?;
        }
        // A known idempotency key returns its attachment, whichever volume the request names.
        let earlier = self.state.index.requests.get(&request.request);
        earlier.map_or(Ok(()), |session| self.session(session.0))
    }

    pub(super) fn detach(&self, request: &rpc::DetachRequest) -> Result<(), Denial> {
        if request.request.is_empty() {
            return self.session(request.session);
        }
        let session = self.state.index.requests.get(&request.request);
        self.session(session.ok_or(Denial::Absent(Failure::AttachmentEnded))?.0)
    }

    pub(super) fn watch(&self, request: &rpc::WatchRequest) -> Result<(), Denial> {
        match request.filter {
            Some(rpc::watch_request::Filter::Volume(id)) => self.volume_id(id),
            Some(rpc::watch_request::Filter::Server(_)) | None => {
                Err(Denial::Forbidden("watch a server".to_owned()))
            }
        }
    }
}
