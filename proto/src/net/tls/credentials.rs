//! A process's credentials: reloading them, and ending connections whose peer is no longer valid.

use std::{
    collections::BTreeSet,
    fmt,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::task::AtomicWaker;
use rustls::{
    CertificateError, Error, ServerConfig,
    pki_types::{CertificateDer, UnixTime},
};

use super::{
    Identity, LoadError,
    material::{Files, Material, Validity},
};

/// Interval between checks of the directory and of the peers' expiry.
const RELOAD: Duration = Duration::from_secs(1);
/// A certificate is reported this long before it expires, or in the last third of a shorter life.
const EXPIRY_NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// How a server treats plaintext. The two permissive modes exist for enabling TLS one server at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Accepts TLS and plaintext, and connects in plaintext.
    Allow,
    /// Accepts TLS and plaintext, and connects with TLS.
    Prefer,
    /// Accepts only TLS, and connects with TLS.
    #[default]
    Require,
}

/// A certificate that expires soon.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Expiry {
    /// The time of expiry, in Unix seconds.
    pub at_seconds: i64,
    /// `ROLE:NAME`, or `ca`.
    pub subject: String,
}

/// A certificate, its key, the trusted CAs and their revocation lists, kept current from a directory.
///
/// Clones share one background thread, which exits after the last clone is dropped.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

struct Shared {
    directory: PathBuf,
    mode: Mode,
    state: Mutex<State>,
}

struct State {
    material: Arc<Material>,
    failure: Option<LoadError>,
    peers: Vec<Weak<Peer>>,
}

/// The verified other end of an open connection.
pub(super) struct Peer {
    pub(super) identity: Arc<Identity>,
    chain: Vec<CertificateDer<'static>>,
    validity: Validity,
    /// The material that the chain was last verified against.
    verified: Mutex<Arc<Material>>,
    /// Whether the connection also ends when this process's certificate is replaced.
    pub(super) ends_on_renewal: AtomicBool,
    pub(super) ended: AtomicBool,
    pub(super) reader: AtomicWaker,
    pub(super) writer: AtomicWaker,
}

fn now_seconds() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

impl Credentials {
    /// Loads a credentials directory and starts watching it.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or malformed, the key does not match, or the certificate is not valid.
    pub fn load(directory: impl Into<PathBuf>, mode: Mode) -> Result<Self, LoadError> {
        let directory = directory.into();
        // The process may change its working directory later.
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        let material = Material::parse(Files::read(&directory)?)?;
        material.verify(&material.chain).map_err(|error| material.blame(&error))?;
        let state = State { material: material.into(), failure: None, peers: Vec::new() };
        let shared = Arc::new(Shared { directory, mode, state: state.into() });
        let weak = Arc::downgrade(&shared);
        let watch = move || {
            loop {
                std::thread::sleep(RELOAD);
                let Some(credentials) = weak.upgrade().map(Self) else { return };
                credentials.reload();
                credentials.end_invalid_peers();
            }
        };
        let started = std::thread::Builder::new().name("tls-reload".to_owned()).spawn(watch);
        started.map_err(|error| LoadError {
            path: shared.directory.clone(),
            reason: format!("cannot start the reload thread: {error}"),
        })?;
        Ok(Self(shared))
    }

    /// The treatment of plaintext.
    pub fn mode(&self) -> Mode {
        self.0.mode
    }

    /// The subject of the process's own certificate.
    pub fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.material().identity)
    }

    /// The current configuration for accepting mutual TLS. Call it for each connection, so that reloads take effect.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.material().server)
    }

    /// Why the directory's current contents are not in use, if they are not.
    pub fn reload_failure(&self) -> Option<LoadError> {
        self.state().failure.clone()
    }

    /// The number of revoked certificates, and a hash of them.
    pub(crate) fn revoked(&self) -> (u32, u64) {
        self.material().revoked
    }

    /// The certificates that expire soon, among the CAs, this process and its connected peers. Soonest first.
    pub fn expiring(&self) -> Vec<Expiry> {
        let material = self.material();
        let own = (material.identity.to_string(), Validity::of(&material.chain[0]));
        let authorities = material.authorities.iter().map(|&validity| ("ca".to_owned(), validity));
        let peers = self.peers().into_iter().map(|peer| (peer.identity.to_string(), peer.validity));
        let now = now_seconds();
        let due = authorities.chain([own]).chain(peers).filter(|(_, Validity { from, until })| {
            until - now <= EXPIRY_NOTICE_SECONDS.min((until - from) / 3)
        });
        let due = due.map(|(subject, validity)| Expiry { at_seconds: validity.until, subject });
        due.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn material(&self) -> Arc<Material> {
        Arc::clone(&self.state().material)
    }

    /// Registers the peer of a handshake that used `material`.
    pub(super) fn admit(
        &self,
        material: Arc<Material>,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> Result<Arc<Peer>, &'static str> {
        let chain = chain.unwrap_or_default().to_vec();
        let leaf = chain.first().ok_or("the peer sent no certificate")?;
        let peer = Arc::new(Peer {
            identity: Identity::of_certificate(leaf)?.into(),
            validity: Validity::of(leaf),
            chain,
            verified: material.into(),
            ends_on_renewal: false.into(),
            ended: false.into(),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
        });
        self.state().peers.push(Arc::downgrade(&peer));
        Ok(peer)
    }

    fn peers(&self) -> Vec<Arc<Peer>> {
        let mut state = self.state();
        state.peers.retain(|peer| peer.strong_count() > 0);
        let peers = state.peers.iter().filter_map(Weak::upgrade);
        peers.filter(|peer| !peer.ended.load(Ordering::Relaxed)).collect()
    }

    /// Adopts changed files. Files that cannot be used leave the previous ones in effect.
    fn reload(&self) {
        let old = self.material();
        let loaded = Files::read(&self.0.directory).and_then(|files| {
            if files == old.files {
                return Ok(None);
            }
            let new = Material::parse(files)?;
            if new.identity.role != old.identity.role {
                let reason = format!("the role changed to {}", new.identity.role.name());
                return Err(LoadError { path: self.0.directory.clone(), reason });
            }
            match new.verify(&new.chain) {
                // A revocation list takes effect even if it names this process.
                Err(Error::InvalidCertificate(
                    CertificateError::Revoked | CertificateError::ExpiredContext { .. },
                )) if new.chain == old.chain => Ok(Some(new)),
                Err(error) => Err(new.blame(&error)),
                Ok(()) => Ok(Some(new)),
            }
        });
        let mut state = self.state();
        match loaded {
            Ok(new) => {
                state.failure = None;
                if let Some(new) = new {
                    tracing::info!(identity = %new.identity, "reloaded the TLS credentials");
                    state.material = new.into();
                }
            }
            Err(error) if state.failure.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "keeping the previous TLS credentials");
                state.failure = Some(error);
            }
        }
    }

    fn end_invalid_peers(&self) {
        let (material, now) = (self.material(), now_seconds());
        for peer in self.peers() {
            let mut verified = peer.verified.lock().unwrap_or_else(PoisonError::into_inner);
            let before = std::mem::replace(&mut *verified, Arc::clone(&material));
            if Arc::ptr_eq(&before, &material) && now <= peer.validity.until {
                continue;
            }
            let is_renewed =
                before.chain != material.chain && peer.ends_on_renewal.load(Ordering::Relaxed);
            match material.verify(&peer.chain) {
                Err(error) => tracing::warn!(peer = %peer.identity, %error, "closing a connection"),
                Ok(()) if is_renewed => {}
                Ok(()) => continue,
            }
            peer.ended.store(true, Ordering::SeqCst);
            peer.reader.wake();
            peer.writer.wake();
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shared { directory, mode, .. } = &*self.0;
        write!(f, "Credentials({}, {mode:?})", directory.display())
    }
}
