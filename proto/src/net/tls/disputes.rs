//! Finds the hosts whose clocks are too wrong for a handshake, and which therefore cannot report their time.
//!
//! Such a host refuses a meta node's valid certificate with the alert `certificate_expired`, which also stands for a
//! certificate that is not valid yet. The alert is not authenticated, so it may only raise a warning.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, TcpStream, ToSocketAddrs as _},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustls::{AlertDescription, ClientConnection, Error, pki_types::ServerName};

use super::{
    material::{Files, Material},
    revocations::Revocations,
};

/// Longer than the pause between a process's attempts to connect or to start.
const REMEMBERED: Duration = Duration::from_secs(8);
const PEERS_MAX: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// When each peer last refused this process's certificate because of its dates.
#[derive(Default)]
pub(super) struct Disputes(Mutex<BTreeMap<IpAddr, Instant>>);

impl Disputes {
    pub(super) fn add(&self, peer: IpAddr) {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|_, at| at.elapsed() < REMEMBERED);
        if peers.len() < PEERS_MAX {
            peers.insert(peer.to_canonical(), Instant::now());
        }
    }

    pub(super) fn recent(&self) -> Vec<IpAddr> {
        let peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.iter().filter(|(_, at)| at.elapsed() < REMEMBERED).map(|(&peer, _)| peer).collect()
    }
}

/// Whether a handshake failed because the peer refused the dates of this process's certificate.
pub(super) fn is_dispute(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
    cause == Some(&Error::AlertReceived(AlertDescription::CertificateExpired))
}

/// For a server that cannot start because its own certificate is out of date: attempts a handshake with each of its
/// meta nodes. If the clock is the cause, it refuses their certificates too, and the leader can name this host. Blocks.
pub fn dispute_dates(directory: &Path, endpoints: &[String]) {
    let parsed =
        Files::read(directory).and_then(|files| Material::parse(files, Revocations::default()));
    let Ok(material) = parsed else { return };
    if !material.verifier.verify(&material.chain).is_err_and(|error| is_out_of_date(&error)) {
        return;
    }
    for endpoint in endpoints {
        // The handshake is meant to fail.
        handshake(&material, endpoint).ok();
    }
}

/// Whether a certificate was refused because it has expired, or is not valid yet.
pub(super) fn is_out_of_date(error: &Error) -> bool {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    matches!(error, Error::InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. }))
}

fn handshake(material: &Material, endpoint: &str) -> io::Result<()> {
    let address = endpoint.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut socket = TcpStream::connect_timeout(&address, HANDSHAKE_TIMEOUT)?;
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    socket.set_nodelay(true)?;
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let mut connection =
        ClientConnection::new(Arc::clone(&material.client), name).map_err(io::Error::other)?;
    let completed = connection.complete_io(&mut socket);
    while connection.wants_write() {
        connection.write_tls(&mut socket)?;
    }
    completed.map(drop)
}
