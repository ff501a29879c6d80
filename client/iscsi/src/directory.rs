//! What a portal needs to know about the targets: who may log in, and where each target is active.

use std::{fmt, net::SocketAddr};

use futures::future::BoxFuture;

use crate::Unit;

/// The initiator at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The name that the initiator has declared, in lower case.
    pub initiator: String,
    /// The initiator's address.
    pub address: SocketAddr,
    /// The address to which the initiator has connected.
    pub portal: SocketAddr,
}

/// Answers the questions of logins.
pub trait Directory: Send + Sync + 'static {
    /// Lists the targets that `peer` may use. The peer has not necessarily authenticated.
    fn discover(&self, peer: &Peer) -> Vec<Listing>;

    /// Precedes a login's first [`route`](Self::route). It may wait a few seconds for a failover to finish.
    fn settle<'a>(&'a self, target: &'a str, peer: &'a Peer) -> BoxFuture<'a, ()>;

    /// Decides where a login goes, without waiting. The unit's thread calls it again just before it registers the session,
    /// so no login outlasts a change that is followed by [`Unit::evict`].
    fn route(&self, target: &str, peer: &Peer) -> Route;

    /// Has the last word on a login that has authenticated.
    fn admit<'a>(&'a self, target: &'a str, peer: &'a Peer) -> BoxFuture<'a, Result<(), Refusal>>;
}

/// A target in the answer to a discovery.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The target's iSCSI name.
    pub target: String,
    /// The addresses at which a login is served or redirected.
    pub portals: Vec<SocketAddr>,
    /// Also valid for the discovery itself, if the initiator prefers CHAP.
    pub credentials: Option<Credentials>,
}

/// The destination of a login.
pub enum Route {
    /// The target is active in this process.
    Here {
        /// The target's logical unit.
        unit: Unit,
        /// `None` admits the initiator without CHAP.
        credentials: Option<Credentials>,
    },
    /// The target is active at another portal.
    Moved(SocketAddr),
    /// The login fails.
    Refused(Refusal),
}

/// Why a login fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No such target exists. Linux does not retry.
    NotFound,
    /// The initiator may not use the target.
    Forbidden,
    /// The target has no active instance now. Initiators retry.
    Unavailable,
}

/// The CHAP secrets of one initiator at one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// Authenticates the initiator.
    pub initiator: Secret,
    /// Authenticates the target, if the initiator asks for mutual CHAP.
    pub target: Option<Secret>,
}

/// A CHAP name and its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// The CHAP name.
    pub user: String,
    /// The secret in plaintext.
    pub secret: String,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("user", &self.user).finish_non_exhaustive()
    }
}
