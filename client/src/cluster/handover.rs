//! Announces the host to which a volume's exclusive lock may move.

use std::time::Duration;

use tidewater_proto::{meta_client::MetaError, rpc};

use super::{Cluster, jobs::call};

const LIFETIME: Duration = Duration::from_mins(5);

/// The destination of a volume's exclusive lock, as in the live migration of a virtual machine.
///
/// # Examples
///
/// ```no_run
/// use tidewater_client::{BlockDeviceExt as _, Cluster, Handover, Open};
///
/// # async fn example(cluster: Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// cluster.announce_handover("web", &Handover::to_this_host()).await?;
/// let disk = cluster.volume("web").open(Open::exclusive().accepting_handover()).await?;
/// let block = disk.read_at(0, 4096).await?; // The source may still write.
/// disk.write_at(0, block).await?; // The source can no longer write.
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    host: String,
    lifetime: Duration,
}

impl Handover {
    /// A handover to a client with this host name or [topology](crate::Open::topology) host, ignoring case.
    pub fn to(host: impl Into<String>) -> Self {
        Self { host: host.into(), lifetime: LIFETIME }
    }

    /// A handover to a client with this machine's host name.
    pub fn to_this_host() -> Self {
        Self::to(tidewater_proto::host_name::current())
    }

    /// Sets the time within which the destination must open the volume, from 1 second to 24 hours. The default is
    /// 5 minutes. The migration itself may take longer.
    #[must_use]
    pub fn expires_in(self, lifetime: Duration) -> Self {
        Self { lifetime, ..self }
    }

    fn request(&self, volume: &str) -> rpc::HandoverRequest {
        let lifetime_ms = self.lifetime.as_millis().try_into().unwrap_or(u64::MAX);
        rpc::HandoverRequest { volume: volume.to_owned(), host: self.host.clone(), lifetime_ms }
    }
}

impl Cluster {
    /// Lets one [accepting](crate::Open::accepting_handover) client at the destination open `volume` beside its
    /// exclusive holder. This replaces an unused announcement. Returns false, and does nothing, if the volume has no
    /// exclusive holder.
    ///
    /// # Errors
    ///
    /// Fails with [`Conflict`](crate::MetaCode::Conflict) if a destination is already attached. It also fails
    /// if the leader does not answer in time.
    pub async fn announce_handover(
        &self,
        volume: &str,
        handover: &Handover,
    ) -> Result<bool, MetaError> {
        let request = handover.request(volume);
        let reply = call!(self, attachments_client::AttachmentsClient, announce_handover, request);
        Ok(reply.await?.announced)
    }

    /// Cancels a handover of `volume` to this destination, and ends the destination's attachment. Does nothing if
    /// there is no such handover, or the destination has begun to write.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, or if the leader does not answer in time.
    pub async fn withdraw_handover(
        &self,
        volume: &str,
        handover: &Handover,
    ) -> Result<(), MetaError> {
        let request = handover.request(volume);
        let reply = call!(self, attachments_client::AttachmentsClient, withdraw_handover, request);
        reply.await.map(drop)
    }
}
