//! Elects the active controller with a Kubernetes lease.
//!
//! A standby measures on its own clock how long the lease has been unchanged, so clock skew does not matter. The lease
//! only prevents duplicate work: every step of the loops can be repeated, and fencing tokens protect the data.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{Api, Client, ResourceExt as _, api::PostParams};
use tokio::time::{Instant, sleep, timeout_at};

use super::reconcile::{Error, within};

const NAME: &str = "tidewater-csi-controller";
const INTERVAL: Duration = Duration::from_secs(1);
/// A standby takes over after this long without a renewal. It is shorter than the detection of a lost node.
const DURATION_SECONDS: u16 = 8;
/// The holder stops after this long without a renewal.
const HOLD: Duration = Duration::from_secs(7);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Election {
    leases: Api<Lease>,
    identity: String,
    /// The version of another holder's lease, and when it was first seen.
    seen: Option<(Option<String>, Instant)>,
    /// When the last successful renewal was sent.
    renewed: Instant,
}

impl Election {
    pub(super) fn new(client: Client, namespace: &str, identity: &str) -> Self {
        let leases = Api::namespaced(client, namespace);
        Self { leases, identity: identity.to_owned(), seen: None, renewed: Instant::now() }
    }

    pub(super) async fn acquire(&mut self) {
        while self.attempt().await != Some(true) {
            sleep(INTERVAL).await;
        }
    }

    /// Renews the lease, and returns once it may be lost.
    pub(super) async fn keep(&mut self) {
        loop {
            let deadline = self.renewed + HOLD;
            let renewal = async {
                sleep(INTERVAL).await;
                self.attempt().await
            };
            if matches!(timeout_at(deadline, renewal).await, Err(_) | Ok(Some(false))) {
                return;
            }
        }
    }

    /// Gives up the lease, so that a standby need not wait for it to expire.
    pub(super) async fn release(&self) {
        let release = async {
            let mut lease = self.leases.get(NAME).await?;
            let holder = &mut lease.spec.get_or_insert_default().holder_identity;
            if holder.take_if(|holder| *holder == self.identity).is_some() {
                self.leases.replace(NAME, &PostParams::default(), &lease).await?;
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = within(CALL_TIMEOUT, release).await {
            tracing::warn!(%error, "cannot release the lease");
        }
    }

    /// Returns whether this controller holds the lease, or `None` if that is unknown.
    async fn attempt(&mut self) -> Option<bool> {
        let result = within(CALL_TIMEOUT, self.take_or_renew()).await;
        result.inspect_err(|error| tracing::warn!(%error, "cannot take or renew the lease")).ok()
    }

    async fn take_or_renew(&mut self) -> kube::Result<bool> {
        let began = Instant::now();
        let mut lease = self.leases.get_opt(NAME).await?.unwrap_or_default();
        let version = lease.resource_version();
        let before = lease.spec.take().unwrap_or_default();
        let holder = before.holder_identity.as_deref().unwrap_or_default();
        let is_own = holder == self.identity;
        if !is_own && !holder.is_empty() && !self.has_expired(version.clone()) {
            return Ok(false);
        }
        let now = Some(MicroTime(Timestamp::now()));
        let transitions = before.lease_transitions.unwrap_or_default();
        lease.metadata.name = Some(NAME.to_owned());
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(DURATION_SECONDS.into()),
            acquire_time: if is_own { before.acquire_time } else { now.clone() },
            renew_time: now,
            lease_transitions: Some(transitions.saturating_add((!is_own).into())),
            ..LeaseSpec::default()
        });
        // Both calls fail if another controller has written the lease since it was read.
        match version {
            Some(_) => self.leases.replace(NAME, &PostParams::default(), &lease).await?,
            None => self.leases.create(&PostParams::default(), &lease).await?,
        };
        self.renewed = began;
        Ok(true)
    }

    fn has_expired(&mut self, version: Option<String>) -> bool {
        self.seen.take_if(|(seen, _)| *seen != version);
        let (_, since) = self.seen.get_or_insert((version, Instant::now()));
        since.elapsed() >= Duration::from_secs(DURATION_SECONDS.into())
    }
}
