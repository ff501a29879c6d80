//! Applies the grants of a client's certificate.
//!
//! The cluster sees only the gateway's certificate, so the gateway decides for its clients. It uses the same function
//! and the same volume names as the chunkservers.

use std::{future::pending, sync::Arc, time::Duration};

use tidewater_proto::{
    grants::VolumeNames,
    ids::VolumeId,
    tls::{self, Caller, Identity, Role},
};

use crate::gateway::exports::ExportHandle;

/// How long a program's handshake waits for current names. During an outage, it then uses the last known ones.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// What one client may use.
#[derive(Clone)]
pub(crate) struct Access {
    caller: Caller,
    /// `None` if the exports are not volumes, or the cluster withholds the names. Grants then match the configured
    /// names.
    names: Option<VolumeNames>,
}

impl Access {
    pub(crate) async fn of(caller: Caller, names: Option<VolumeNames>) -> Self {
        let mut access = Self { caller, names };
        if let Some((_, names)) = access.program() {
            names.refresh(REFRESH_TIMEOUT).await;
        }
        access.names.take_if(|names| names.is_withheld());
        access
    }

    /// The client's identity if it is a program, and the names that its grants are checked against.
    fn program(&self) -> Option<(&Arc<Identity>, &VolumeNames)> {
        match &self.caller {
            Caller::Certified(identity) if identity.role == Role::Program => {
                Some((identity, self.names.as_ref()?))
            }
            Caller::Certified(_) | Caller::Trusted | Caller::Anonymous => None,
        }
    }

    pub(super) fn allows(&self, export: &ExportHandle) -> bool {
        match self.program() {
            Some((identity, names)) => names.allows(identity, export.volume_id()),
            None => self.matches(&export.config.volume),
        }
    }

    /// Whether the client may have the volume or snapshot `name` attached on demand.
    pub(super) fn may_demand(&self, name: &str) -> bool {
        match self.program() {
            Some((identity, names)) => {
                names.resolve(name).is_some_and(|id| names.allows(identity, id))
            }
            None => self.matches(name),
        }
    }

    /// Whether the client's role or grants cover `name`, whatever volume that refers to.
    pub(crate) fn matches(&self, name: &str) -> bool {
        match &self.caller {
            Caller::Trusted => true,
            Caller::Anonymous => false,
            Caller::Certified(identity) => identity.may_use(name),
        }
    }

    pub(super) fn may_act_as(&self, program: &str) -> bool {
        !matches!(&self.caller, Caller::Certified(identity) if !identity.may_act_as(program))
    }

    /// The volumes to list if grants limit the client or the gateway, which then may not list all volumes.
    pub(super) async fn granted_volumes(&self) -> Option<Vec<String>> {
        if let Some((identity, names)) = self.program() {
            return Some(names.usable(identity));
        }
        let own = tls::current().ok()??.identity();
        let names = self.names.as_ref()?;
        if own.role != Role::Program {
            return None;
        }
        names.refresh(REFRESH_TIMEOUT).await;
        Some(names.usable(&own))
    }

    /// Resolves once a rename has taken `volume` out of the client's grants.
    pub(super) async fn lost(self, volume: VolumeId) {
        match self.program() {
            Some((identity, names)) => names.grant(Arc::clone(identity), volume).lost().await,
            None => pending().await,
        }
    }
}
