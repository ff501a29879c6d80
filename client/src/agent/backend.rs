//! The local sockets to which a gate forwards traffic.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use tokio_util::sync::CancellationToken;

/// How a gate talks to a [`Backend`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    /// Plain TCP.
    Tcp,
    /// TCP, preceded by a PROXY protocol version 2 header with the client's address.
    TcpProxyV2,
    /// UDP, with one source port per flow.
    Udp,
}

/// A socket of the program, created by [`Active::add_backend`](super::Active::add_backend).
#[derive(Debug)]
pub struct Backend {
    pub(super) protocol: Protocol,
    port: String,
    pub(super) address: SocketAddr,
    available: AtomicBool,
    traffic: Mutex<CancellationToken>,
}

impl Backend {
    /// Sets whether the backend receives new connections and flows. Existing ones continue.
    pub fn set_available(&self, available: bool) {
        self.available.store(available, Relaxed);
    }

    /// Resets the backend's connections, and rebinds its flows with their next datagram.
    pub fn reset(&self) {
        std::mem::take(&mut *self.traffic.lock().unwrap_or_else(PoisonError::into_inner)).cancel();
    }

    /// Returns a token that the next [`Self::reset`] cancels.
    pub(super) fn traffic(&self) -> CancellationToken {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[derive(Debug, Default)]
pub(super) struct Backends {
    all: Mutex<Vec<Arc<Backend>>>,
    turn: AtomicUsize,
}

impl Backends {
    pub(super) fn add(&self, protocol: Protocol, port: &str, address: SocketAddr) -> Arc<Backend> {
        let port = port.to_owned();
        let available = true.into();
        let traffic = Mutex::default();
        let backend = Arc::new(Backend { protocol, port, address, available, traffic });
        self.all.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&backend));
        backend
    }

    /// The available backends of a port, in round-robin order.
    pub(super) fn choose(&self, port: &str, udp: bool) -> Vec<Arc<Backend>> {
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let serves = |backend: &&Arc<Backend>| {
            backend.port == port
                && (backend.protocol == Protocol::Udp) == udp
                && backend.available.load(Relaxed)
        };
        let mut found: Vec<_> = all.iter().filter(serves).cloned().collect();
        if found.len() > 1 {
            let first = self.turn.fetch_add(1, Relaxed) % found.len();
            found.rotate_left(first);
        }
        found
    }
}
