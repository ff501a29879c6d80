//! Authorisation on the data plane. Only servers may speak the replication protocol, and a program may address only
//! the volumes that its certificate grants.

use std::{sync::Arc, time::Duration};

use tidewater_proto::{
    grants::{Grant, Right, VolumeNames},
    ids::VolumeId,
    meta_client::MetaClient,
    peer::{Action, Request},
    rpc::{self, hello::Who},
    tls::{Caller, Credentials, Role},
    users::Stranger,
};

/// How long a handshake waits for the name of a new volume. Shorter than a client's connect timeout.
const NAME_WAIT: Duration = Duration::from_millis(300);

/// The server's credentials and the volume names that grants are checked against. Shared by all shards.
#[derive(Clone, Default)]
pub(crate) struct Access {
    pub(crate) credentials: Option<Credentials>,
    names: VolumeNames,
}

/// The right of one client connection to address volumes. Holds `None` if the client may use every volume.
pub(in crate::shard) struct Permit(Option<Grants>);

struct Grants {
    read: Grant,
    write: Grant,
    names: VolumeNames,
}

impl Access {
    pub(crate) fn new(credentials: Option<Credentials>) -> Self {
        Self { credentials, ..Self::default() }
    }

    /// See [`VolumeNames::follow`].
    pub(crate) async fn follow_names(self, meta: MetaClient) {
        self.names.follow(meta).await;
    }

    /// Decides on a handshake. Clears `for_clone` if the caller may not read that clone, so that a program cannot spend
    /// another's share of a device.
    ///
    /// # Errors
    ///
    /// Returns the reason for refusing it.
    pub(in crate::shard) async fn admit(
        &self,
        caller: &Caller,
        hello: &mut rpc::Hello,
    ) -> Result<Permit, &'static str> {
        let identity = match caller {
            Caller::Trusted => return Ok(Permit(None)),
            Caller::Refused(Stranger::User(_)) => {
                return Err("permission denied: the user is not in the chunkserver's admin-group");
            }
            Caller::Anonymous | Caller::Refused(Stranger::Remote) => {
                return Err("permission denied: a TLS certificate is required");
            }
            Caller::Certified(identity) => identity,
        };
        let client = match (&mut hello.who, identity.role) {
            (_, Role::Server) | (Some(Who::Client(_)), Role::Admin) => return Ok(Permit(None)),
            (Some(Who::Client(client)), Role::Program) => client,
            _ => return Err("permission denied: the certificate's role is not allowed"),
        };
        if !identity.may_act_as(&client.program) {
            return Err("permission denied: the certificate names another program");
        }
        let volume = VolumeId(client.volume);
        let mut read = self.names.track(Arc::clone(identity), volume, Right::Read);
        let write = self.names.track(Arc::clone(identity), volume, Right::Write);
        let clone = VolumeId(client.for_clone);
        let may_charge = || clone.0 == 0 || self.names.allows_right(identity, clone, Right::Read);
        if !read.covers(volume) || !may_charge() {
            // The volume may just have been created, renamed or flattened.
            self.names.refresh(NAME_WAIT).await;
        }
        if !may_charge() {
            client.for_clone = 0;
        }
        if !read.covers(volume) {
            return Err("permission denied: the volume is not granted");
        }
        Ok(Permit(Some(Grants { read, write, names: self.names.clone() })))
    }
}

impl Permit {
    /// Whether the client may make `request` now. A program is confined to the volume in its handshake.
    pub(in crate::shard) fn allows<P>(&mut self, request: &Request<P>) -> bool {
        let Some(grants) = &mut self.0 else { return true };
        let grant = match request.action {
            Action::Read { .. }
            | Action::Extents { .. }
            | Action::ReadSnapshot { .. }
            | Action::Locate(_)
            | Action::Visits
            | Action::MapSnapshot { .. }
            | Action::Flush { .. } => &mut grants.read,
            Action::Write { .. }
            | Action::Zero { .. }
            | Action::Compare { .. }
            | Action::CopyUp { .. }
            | Action::Copy { .. } => &mut grants.write,
        };
        grant.covers(request.segment.volume)
    }

    /// Checks again before a final refusal, because a rename may just have turned a read-only grant into a full one.
    pub(in crate::shard) async fn allows_after_refresh<P>(&mut self, request: &Request<P>) -> bool {
        if let Some(grants) = &mut self.0
            && grants.read.covers(request.segment.volume)
        {
            grants.names.refresh(NAME_WAIT).await;
        }
        self.allows(request)
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::tls::Identity;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_caller_that_may_read_a_clone_can_charge_it() {
        for (role, expected) in [(Role::Admin, 7), (Role::Program, 0)] {
            let caller = Caller::Certified(Arc::new(Identity::new("p", role, Vec::new())));
            let who = |for_clone| {
                let program = "p".to_owned();
                Some(Who::Client(rpc::HelloClient { program, for_clone, ..Default::default() }))
            };
            let mut hello = rpc::Hello { who: who(7), ..Default::default() };
            drop(Access::default().admit(&caller, &mut hello).await);
            assert_eq!(hello.who, who(expected));
        }
    }
}
