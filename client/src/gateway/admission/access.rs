//! Applies the grants of a client's certificate.
//!
//! The cluster sees only the gateway's certificate, so the gateway decides for its clients. It uses the same function
//! and the same volume names as the chunkservers.

use std::{future::pending, sync::Arc, time::Duration};

use tidewater_proto::{
    grants::{Right, VolumeNames},
    ids::VolumeId,
    tls::{self, Caller, Identity, Role},
};
use tokio::time::timeout;

use crate::gateway::exports::ExportHandle;

/// How long a program's handshake waits for current names. During an outage, it then uses the last known ones.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// What one client may use.
#[derive(Clone)]
pub(crate) struct Access {
    caller: Caller,
    /// `None` if the exports are not volumes. Grants then match the configured names.
    names: Option<VolumeNames>,
    /// Whether the meta nodes did not confirm the names in time.
    has_timed_out: bool,
}

/// A read-only grant admits a client only to an export whose attachment cannot write.
pub(super) fn right_for(export: &ExportHandle) -> Right {
    if export.info().read_only { Right::Read } else { Right::Write }
}

impl Access {
    pub(crate) async fn of(caller: Caller, names: Option<VolumeNames>) -> Self {
        let mut access = Self { caller, names, has_timed_out: false };
        if let Some((_, names)) = access.program() {
            let refreshed = timeout(REFRESH_TIMEOUT, names.refresh(Duration::MAX)).await;
            access.has_timed_out = refreshed.is_err();
        }
        access
    }

    /// The client's identity if it is a program, and the names that its grants are checked against.
    fn program(&self) -> Option<(&Arc<Identity>, &VolumeNames)> {
        match &self.caller {
            Caller::Certified(identity) if identity.role == Role::Program => {
                Some((identity, self.names.as_ref()?))
            }
            Caller::Certified(_) | Caller::Trusted | Caller::Refused(_) | Caller::Anonymous => None,
        }
    }

    pub(super) fn allows(&self, export: &ExportHandle) -> bool {
        let right = right_for(export);
        match self.program() {
            Some((identity, names)) => names.allows_right(identity, export.volume_id(), right),
            None => self.matches(&export.config.volume, right),
        }
    }

    /// Whether the client may have the volume or snapshot `name` attached on demand, in a mode that needs `right`.
    pub(super) fn may_demand(&self, name: &str, right: Right) -> bool {
        match self.program() {
            Some((identity, names)) => {
                let right = if names.is_snapshot(name) { Right::Read } else { right };
                names.resolve(name).is_some_and(|id| names.allows_right(identity, id, right))
            }
            None => self.matches(name, right),
        }
    }

    /// Whether the client's role or grants cover `name`, whatever volume that refers to.
    pub(crate) fn matches(&self, name: &str, right: Right) -> bool {
        match &self.caller {
            Caller::Trusted => true,
            Caller::Refused(_) | Caller::Anonymous => false,
            Caller::Certified(identity) => right.is_held(identity, name),
        }
    }

    /// Waits for the meta nodes if a grant covers `name`, but they have not yet confirmed to which volume it refers.
    pub(super) async fn await_name(&self, name: &str) {
        let Some((_, names)) = self.program() else { return };
        let mut is_unconfirmed = self.has_timed_out && self.matches(name, Right::Read);
        while is_unconfirmed && names.resolve(name).is_none() {
            is_unconfirmed = timeout(REFRESH_TIMEOUT, names.refresh(Duration::MAX)).await.is_err();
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
    pub(super) async fn lost(self, volume: VolumeId, right: Right) {
        match self.program() {
            Some((identity, names)) => {
                names.track(Arc::clone(identity), volume, right).lost().await;
            }
            None => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_metadata_timeout_is_not_reported_as_a_missing_export() {
        let identity = Identity::new("db", Role::Program, vec!["granted".to_owned()]);
        // No task refreshes these names.
        let names = VolumeNames::default();
        let access = Access::of(Caller::Certified(Arc::new(identity)), Some(names)).await;
        assert!(!access.may_demand("granted", Right::Write));
        let hour = Duration::from_hours(1);
        assert!(timeout(hour, access.await_name("granted")).await.is_err(), "the client waits");
        assert!(timeout(hour, access.await_name("other")).await.is_ok());
    }
}
