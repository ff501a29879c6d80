//! LUN 0 of an active target, with all its sessions.
//!
//! `target` decides everything, `driver` performs its I/O on the volume's own thread, and [`Unit`] is the handle for other threads.

mod driver;
mod execute;
mod session;
mod target;
mod task;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, time::Duration};

use tidewater_client::{BlockDevice, BlockDeviceExt as _, BlockError, Volume};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::session::Arrival;
use self::{driver::Controls, target::Target};
use crate::{
    scsi::{
        Disk, Identity,
        record::{RESERVATION_BYTES, ReservationError, Slots},
    },
    transport::{Inbox, PORTAL_GROUP},
};

/// Further requests to a unit wait in their callers.
const REQUESTS_MAX: usize = 16;

/// The definition of a [`Unit`].
pub struct UnitConfig {
    /// The target's iSCSI name.
    pub target: String,
    /// With the volume's id, determines the disk's identifier.
    pub cluster_id: String,
    /// The id of the served volume.
    pub volume_id: u64,
    /// The capacity that initiators see.
    pub size_bytes: u64,
    /// Whether this instance's lease is open. Nothing is sent while it returns false.
    pub is_serving: Box<dyn Fn() -> bool + Send + Sync>,
    /// Closes every connection without a status.
    pub lost: CancellationToken,
}

/// Why a [`Unit`] cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The state volume cannot be read, or the served volume is closed.
    #[error("cannot start the logical unit: {0}")]
    Io(#[from] BlockError),
    /// The stored reservations cannot be used.
    #[error(transparent)]
    Record(#[from] ReservationError),
}

/// The activity of a [`Unit`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitStatus {
    /// The established sessions, oldest first.
    pub sessions: Vec<SessionStatus>,
    /// The name of an initiator that holds a reservation of either kind.
    pub reservation: Option<String>,
}

/// The activity of one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// The initiator's name.
    pub initiator: String,
    /// Distinguishes the sessions of one initiator.
    pub isid: u64,
    /// The initiator's address.
    pub address: SocketAddr,
    /// The address to which the initiator has connected.
    pub portal: SocketAddr,
    /// The time since the login.
    pub age: Duration,
    /// The number of SCSI commands.
    pub commands: u64,
    /// The size of all READ commands.
    pub read_bytes: u64,
    /// The size of all WRITE commands.
    pub written_bytes: u64,
}

/// An authenticated connection on its way to the unit's thread.
pub(crate) struct Joining {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) inbox: Inbox,
    pub(crate) arrival: Arrival,
    /// Whether the credentials that the initiator has used are still valid.
    pub(crate) is_allowed: Box<dyn FnOnce() -> bool + Send>,
}

enum Request {
    Join(Box<Joining>),
    Evict(String, oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
    Status(oneshot::Sender<UnitStatus>),
}

/// A handle to LUN 0 of an active target. The unit stops when the last handle is dropped.
#[derive(Clone)]
pub struct Unit {
    requests: mpsc::Sender<Request>,
    size_bytes: watch::Sender<u64>,
}

impl Unit {
    /// Starts serving `volume`. The first [`RESERVATION_BYTES`] of `state` hold the persistent reservations.
    pub async fn start(
        config: UnitConfig,
        volume: &Volume,
        state: Volume,
    ) -> Result<Self, StartError> {
        let (unit, target, controls) = Self::load(config, &state).await?;
        volume
            .spawn_with_export(move |export| driver::run(target, controls, export, state))
            .await?;
        Ok(unit)
    }

    async fn load(
        config: UnitConfig,
        state: &impl BlockDevice,
    ) -> Result<(Self, Target, Controls), StartError> {
        let UnitConfig { target, cluster_id, volume_id, size_bytes, is_serving, lost } = config;
        let identity =
            Identity::new(&cluster_id, volume_id, format!("{target},t,0x{PORTAL_GROUP:04x}"));
        let stored = state.read_at(0, RESERVATION_BYTES as u32).await?;
        let (slots, reservations) = Slots::load(identity.id, &stored)?;
        let target = Target::new(target, Disk::new(identity, size_bytes, reservations), slots);
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let unit = Self { requests: sender, size_bytes: watch::Sender::new(size_bytes) };
        let controls =
            Controls { requests, size_bytes: unit.size_bytes.subscribe(), is_serving, lost };
        Ok((unit, target, controls))
    }

    /// Announces a larger capacity to the initiators. Other sizes are ignored.
    pub fn grow(&self, size_bytes: u64) {
        self.size_bytes.send_modify(|known| *known = size_bytes.max(*known));
    }

    /// Closes the sessions of `initiator`, and waits for their writes. Its registrations and reservation remain, so that
    /// initiators which it has preempted stay excluded.
    pub async fn evict(&self, initiator: &str) {
        self.ask(|done| Request::Evict(initiator.to_ascii_lowercase(), done)).await;
    }

    /// Closes all sessions, refuses new ones, and waits for the writes that have started.
    pub async fn stop(&self) {
        self.ask(Request::Stop).await;
    }

    /// Returns the unit's activity, which is empty once it has stopped.
    pub async fn status(&self) -> UnitStatus {
        self.ask(Request::Status).await
    }

    /// Takes over a connection. A stopped unit closes it.
    pub(crate) async fn join(&self, joining: Joining) {
        drop(self.requests.send(Request::Join(Box::new(joining))).await);
    }

    async fn ask<T: Default>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> T {
        let (reply, answer) = oneshot::channel();
        drop(self.requests.send(request(reply)).await);
        answer.await.unwrap_or_default()
    }
}
