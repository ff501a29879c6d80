//! Authorisation on the data plane. Only servers may speak the replication protocol, and a program may address only
//! the volumes that its certificate grants.

use std::{collections::HashMap, sync::Arc, time::Duration};

use tidewater_proto::{
    ids::VolumeId,
    meta_client::{MetaClient, Patience, RESPONSE_BYTES_MAX},
    rpc::{self, hello::Who, security_client::SecurityClient},
    tls::{Caller, Credentials, Identity, Role},
};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

/// Longest and shortest interval between refreshes of the volume names.
const REFRESH_MAX: Duration = Duration::from_secs(1);
const REFRESH_MIN: Duration = Duration::from_millis(50);
/// How long a handshake waits for the name of a new volume. Shorter than a client's connect timeout.
const NAME_WAIT: Duration = Duration::from_millis(300);
const CALL: Patience = Patience { per_try: Duration::from_secs(1), total: Duration::from_secs(3) };

/// The server's credentials and the volume names that grants are checked against. Shared by all shards.
#[derive(Clone, Default)]
pub(crate) struct Access {
    pub(crate) credentials: Option<Credentials>,
    names: watch::Sender<HashMap<u64, String>>,
    wanted: Arc<Notify>,
}

/// The right of one client connection to address volumes.
pub(in crate::shard) struct Permit {
    /// `None` if the client may use every volume.
    program: Option<Arc<Identity>>,
    volume: VolumeId,
    names: watch::Receiver<HashMap<u64, String>>,
    is_granted: bool,
}

impl Access {
    pub(crate) fn new(credentials: Option<Credentials>) -> Self {
        Self { credentials, ..Self::default() }
    }

    /// Keeps the volume names current. The last known names stay in use while the meta nodes are unreachable.
    pub(crate) async fn follow_names(self, meta: MetaClient) {
        let mut hash = 0;
        loop {
            let call = |channel| async move {
                let mut client =
                    SecurityClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
                client.get_volume_names(rpc::VolumeNamesRequest { hash }).await
            };
            match meta.call_service(CALL, call).await {
                Ok(reply) if reply.hash == hash => {}
                Ok(reply) => {
                    hash = reply.hash;
                    self.names.send_replace(reply.names);
                }
                Err(error) => tracing::debug!(%error, "cannot refresh the volume names"),
            }
            sleep(REFRESH_MIN).await;
            timeout(REFRESH_MAX, self.wanted.notified()).await.unwrap_or_default();
        }
    }

    /// Decides on a handshake.
    ///
    /// # Errors
    ///
    /// Returns the reason for refusing it.
    pub(in crate::shard) async fn admit(
        &self,
        caller: &Caller,
        hello: &rpc::Hello,
    ) -> Result<Permit, &'static str> {
        let names = self.names.subscribe();
        let mut permit = Permit { program: None, volume: VolumeId(0), names, is_granted: false };
        let identity = match caller {
            Caller::Trusted => return Ok(permit),
            Caller::Anonymous => return Err("permission denied: a TLS certificate is required"),
            Caller::Certified(identity) => identity,
        };
        let client = match (&hello.who, identity.role) {
            (_, Role::Server) | (Some(Who::Client(_)), Role::Admin) => return Ok(permit),
            (Some(Who::Client(client)), Role::Program) => client,
            _ => return Err("permission denied: the certificate's role is not allowed"),
        };
        if !identity.may_act_as(&client.program) {
            return Err("permission denied: the certificate names another program");
        }
        let is_granted = |names: &HashMap<u64, String>| {
            names.get(&client.volume).is_some_and(|name| identity.may_use(name))
        };
        if !is_granted(&permit.names.borrow_and_update()) {
            // The volume may just have been created or renamed.
            self.wanted.notify_one();
            if !matches!(timeout(NAME_WAIT, permit.names.wait_for(is_granted)).await, Ok(Ok(_))) {
                return Err("permission denied: the volume is not granted");
            }
        }
        let (program, volume) = (Some(Arc::clone(identity)), VolumeId(client.volume));
        Ok(Permit { program, volume, is_granted: true, ..permit })
    }
}

impl Permit {
    /// Whether the client may address `volume` now. A program is confined to the volume in its handshake.
    pub(in crate::shard) fn allows(&mut self, volume: VolumeId) -> bool {
        let Some(program) = &self.program else { return true };
        if self.names.has_changed().unwrap_or(false) {
            let names = self.names.borrow_and_update();
            self.is_granted = names.get(&self.volume.0).is_some_and(|name| program.may_use(name));
        }
        self.is_granted && volume == self.volume
    }
}
