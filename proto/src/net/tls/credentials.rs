//! A process's credentials: reloading them, and ending connections whose peer is no longer valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::task::AtomicWaker;
use rustls::{CertificateError, Error, ServerConfig, pki_types::CertificateDer};

use super::{
    Identity, LoadError, Role, cache,
    certificate::Certificate,
    disputes::Disputes,
    lineage::Line,
    material::{Files, Material},
    revocations::{Revocations, published_hash},
    subscription::Subscriptions,
};
use crate::{clock::now_seconds, rpc};

/// Interval between checks of the directory and of the peers' expiry.
const RELOAD: Duration = Duration::from_secs(1);
/// A certificate is reported this long before it expires, or in the last third of a shorter life.
const EXPIRY_NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;
/// Maximum number of expiring certificates in one report to the meta leader.
const REPORTED_MAX: usize = 16;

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
    /// The distinguished name of a CA, and otherwise empty.
    pub authority: String,
}

impl Expiry {
    /// Describes `certificate` if it expires soon. `holder` is `None` for a CA certificate.
    fn of(certificate: &Certificate, holder: Option<&Identity>, now: i64) -> Option<Self> {
        // A console login is meant to expire.
        if certificate.terms().login_of.is_some() {
            return None;
        }
        let Certificate { from, until, name, .. } = certificate;
        // Exclude the backdating from the lifetime. Otherwise a short-lived certificate could be reported before its
        // renewal is due.
        let is_managed = Line::embedded(&certificate.serial).is_some();
        let lifetime = if is_managed { certificate.validity().lifetime } else { until - from };
        (until - now <= EXPIRY_NOTICE_SECONDS.min(lifetime / 3)).then(|| Self {
            at_seconds: *until,
            subject: holder.map_or_else(|| "ca".to_owned(), ToString::to_string),
            authority: if holder.is_some() { String::new() } else { name.clone() },
        })
    }

    fn in_chain(chain: &[Certificate], holder: &Identity, now: i64) -> impl Iterator<Item = Self> {
        let numbered = chain.iter().enumerate();
        numbered.filter_map(move |(at, link)| Self::of(link, (at == 0).then_some(holder), now))
    }
}

impl From<Expiry> for rpc::ExpiringCertificate {
    fn from(Expiry { at_seconds, subject, authority }: Expiry) -> Self {
        Self { at_seconds, subject, authority }
    }
}

/// A certificate, its key, the trusted CAs and their revocation lists, kept current from a directory.
///
/// Clones share one background thread, which exits after the last clone is dropped.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

/// Only clones are equal.
impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

struct Shared {
    directory: PathBuf,
    mode: Mode,
    state: Mutex<LoadedCredentials>,
    /// Held while `material` is replaced, so that a reload and the adoption of published revocation lists cannot undo
    /// each other. Lock it before `state`.
    received: Mutex<Received>,
    /// The wrapper keeps [`Credentials`] unwind safe. The fields inside are only ever replaced as a whole.
    subscriptions: AssertUnwindSafe<Subscriptions>,
    disputes: Disputes,
}

/// The revocation lists that the cluster has distributed.
struct Received {
    lists: Revocations,
    /// A server's data directory. The lists are cached there as well as in the TLS directory.
    data_directory: Option<PathBuf>,
}

struct LoadedCredentials {
    material: Arc<Material>,
    failure: Option<LoadError>,
    peers: Vec<Weak<Peer>>,
    /// The hash of the cluster's revocation lists that this process last adopted.
    published_hash: u64,
    /// Empty unless a renewal is due and keeps failing.
    renewal_failure: String,
    /// The ids of the servers in this process.
    users: BTreeSet<String>,
}

/// The verified other end of an open connection.
pub(super) struct Peer {
    pub(super) identity: Arc<Identity>,
    pub(super) chain: Vec<Certificate>,
    /// The material that the chain was last verified against.
    verified: Mutex<Arc<Material>>,
    /// Whether the connection also ends when this process's certificate is replaced.
    pub(super) ends_on_renewal: AtomicBool,
    pub(super) ended: AtomicBool,
    pub(super) reader: AtomicWaker,
    pub(super) writer: AtomicWaker,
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
        let lists = cache::read(&directory);
        let material = Material::parse(Files::read(&directory)?, lists.clone())?;
        material.verifier.verify(&material.chain).map_err(|error| material.blame(&error))?;
        let state = LoadedCredentials {
            material: material.into(),
            failure: None,
            peers: Vec::new(),
            published_hash: 0,
            renewal_failure: String::new(),
            users: BTreeSet::new(),
        };
        let shared = Arc::new(Shared {
            directory,
            mode,
            state: state.into(),
            received: Received { lists, data_directory: None }.into(),
            subscriptions: AssertUnwindSafe::default(),
            disputes: Disputes::default(),
        });
        let weak = Arc::downgrade(&shared);
        let watch = move || {
            loop {
                std::thread::sleep(RELOAD);
                let Some(credentials) = weak.upgrade().map(Self) else { return };
                credentials.reload();
                credentials.end_invalid_peers();
            }
        };
        let started = crate::thread::spawn("tls-reload", watch);
        started.map_err(|error| {
            LoadError::new(
                shared.directory.clone(),
                format!("cannot start the reload thread: {error}"),
            )
        })?;
        Ok(Self(shared))
    }

    /// The treatment of plaintext.
    pub fn mode(&self) -> Mode {
        self.0.mode
    }

    /// The absolute path of the directory.
    pub fn directory(&self) -> &Path {
        &self.0.directory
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

    /// Describes the credentials for the meta leader.
    pub(crate) fn health(&self) -> rpc::TlsHealth {
        let (published_hash, (revoked, revoked_hash)) = {
            let state = self.state();
            (state.published_hash, state.material.revoked)
        };
        let expiring = self.own_expiring().into_iter().take(REPORTED_MAX);
        let renewal_failure = self.state().renewal_failure.clone();
        rpc::TlsHealth {
            revoked,
            renewal_failure,
            revoked_hash,
            reload_failure: self.reload_failure().map(|e| e.to_string()).unwrap_or_default(),
            accepts_plaintext: self.mode() != Mode::Require,
            published_hash,
            expiring: expiring.map(Into::into).collect(),
        }
    }

    /// The certificates that expire soon, among the trusted CAs and the chains of this process and its connected peers.
    /// Soonest first.
    pub fn expiring(&self) -> Vec<Expiry> {
        let mut due = self.own_expiring();
        let now = now_seconds();
        for peer in self.peers() {
            due.extend(Expiry::in_chain(&peer.chain, &peer.identity, now));
        }
        due.into_iter().collect()
    }

    /// The distinct certificates of the connected peers that are not servers.
    pub(super) fn client_certificates(&self) -> Vec<rpc::PresentedCertificate> {
        let mut clients = self.peers();
        clients.retain(|peer| peer.identity.role != Role::Server);
        let presented = clients.iter().map(|peer| {
            let presented = rpc::PresentedCertificate::of(peer.identity.name.clone(), &peer.chain);
            (presented.serial.clone(), presented)
        });
        let distinct: BTreeMap<_, _> = presented.collect();
        distinct.into_values().take(rpc::PresentedCertificate::PER_REPORT_MAX).collect()
    }

    /// Why peers refuse this process's certificate, if it has expired or is known to be revoked.
    pub fn defect(&self) -> Option<&'static str> {
        let material = self.material();
        let now = now_seconds();
        if material.chain.iter().any(|link| link.until < now) {
            return Some("has expired");
        }
        material.verifier.revocations.revokes(&material.chain).then_some("has been revoked")
    }

    /// The peers that have just refused this process's certificate because of its dates, although it is valid.
    pub fn date_disputes(&self) -> Vec<IpAddr> {
        self.0.disputes.recent()
    }

    pub(super) fn add_date_dispute(&self, peer: IpAddr) {
        let now = now_seconds();
        if self.material().chain.iter().all(|link| (link.from..link.until).contains(&now)) {
            self.0.disputes.add(peer);
        }
    }

    fn own_expiring(&self) -> BTreeSet<Expiry> {
        let material = self.material();
        let now = now_seconds();
        let roots = material.verifier.roots.iter().filter_map(|root| Expiry::of(root, None, now));
        roots.chain(Expiry::in_chain(&material.chain, &material.identity, now)).collect()
    }

    /// The process's certificate, followed by its intermediate CAs.
    pub fn chain(&self) -> Vec<Certificate> {
        self.material().chain.clone()
    }

    /// Checks a chain that another server received in a handshake, as a handshake with this process would. The caller
    /// must trust that server: a chain alone does not prove that its sender has the key.
    ///
    /// # Errors
    ///
    /// Returns the reason if the chain is malformed, foreign, expired or revoked.
    pub fn identify(&self, chain: &[bytes::Bytes]) -> Result<Identity, String> {
        let chain: Option<Vec<_>> = chain.iter().map(|der| Certificate::parse(der)).collect();
        self.verify(&chain.ok_or("a certificate is malformed")?)
    }

    /// Like [`identify`](Self::identify), for a parsed chain.
    pub fn verify(&self, chain: &[Certificate]) -> Result<Identity, String> {
        self.material().verifier.verify(chain).map_err(|error| error.to_string())?;
        Ok(Identity::of_certificate(&chain[0].der)?)
    }

    /// The certificates in `ca-cert.pem`.
    pub fn roots(&self) -> Vec<Certificate> {
        self.material().verifier.roots.clone()
    }

    /// Records that the server with this id uses the certificate, so that removing the server's host revokes the certificate.
    pub fn add_user(&self, id: String) {
        self.state().users.insert(id);
    }

    pub(super) fn users(&self) -> BTreeSet<String> {
        self.state().users.clone()
    }

    pub(super) fn set_renewal_failure(&self, failure: String) {
        let mut state = self.state();
        if !failure.is_empty() && state.renewal_failure.is_empty() {
            tracing::warn!("{failure}");
        }
        state.renewal_failure = failure;
    }

    /// Keeps the lists that a trusted CA or one of its intermediates signed, and returns the issuers of the others.
    pub fn trusted(&self, lists: Revocations) -> (Revocations, Vec<String>) {
        let material = self.material();
        lists.with_authorities(&material.chain[1..]).trusted_by(&material.verifier.roots)
    }

    /// Enforces the revocation lists that the cluster has published, and returns them. Open connections are checked
    /// against them within a second.
    ///
    /// # Errors
    ///
    /// Fails if `pem` is malformed.
    pub fn adopt(&self, pem: &str) -> Result<Revocations, LoadError> {
        let lists = Revocations::parse(pem.as_bytes())
            .map_err(|reason| self.error(format!("the cluster's revocation lists: {reason}")))?;
        self.enforce(&lists)?;
        self.state().published_hash = published_hash(pem);
        Ok(lists)
    }

    /// Also caches the cluster's lists in a server's data directory, and enforces those that are already there.
    pub fn cache_in(&self, directory: &Path) {
        self.lock_received().data_directory = Some(directory.to_owned());
        if let Err(error) = self.enforce(&cache::read(directory)) {
            tracing::warn!(%error, "ignoring the cached revocation lists");
        }
    }

    fn enforce(&self, lists: &Revocations) -> Result<(), LoadError> {
        let mut received = self.lock_received();
        if !lists.missing_from(&received.lists).is_empty() {
            let old = self.material();
            let mut all = old.verifier.revocations.clone();
            all.merge(lists);
            let new = Material::parse(old.files.clone(), all)?;
            tracing::info!(revoked = new.revoked.0, "adopted the cluster's revocation lists");
            self.state().material = new.into();
            received.lists.merge(lists);
        }
        // The TLS directory is often read-only.
        cache::extend(&self.0.directory, lists).ok();
        if let Some(directory) = &received.data_directory
            && let Err(error) = cache::extend(directory, lists)
        {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "cannot cache the revocation lists");
        }
        Ok(())
    }

    /// Every list that this process has received from a cluster, now or before a restart.
    pub(super) fn received(&self) -> Revocations {
        self.lock_received().lists.clone()
    }

    pub(super) fn subscriptions(&self) -> &Subscriptions {
        &self.0.subscriptions
    }

    pub(super) fn error(&self, reason: String) -> LoadError {
        LoadError::new(self.0.directory.clone(), reason)
    }

    fn lock_received(&self) -> MutexGuard<'_, Received> {
        self.0.received.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, LoadedCredentials> {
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
        let chain = chain.unwrap_or_default().iter().map(|der| Certificate::parse(der));
        let chain: Vec<_> = chain.collect::<Option<_>>().ok_or("a certificate is malformed")?;
        let leaf = chain.first().ok_or("the peer sent no certificate")?;
        let peer = Arc::new(Peer {
            identity: Identity::of_certificate(&leaf.der)?.into(),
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
        let _replacing = self.lock_received();
        let old = self.material();
        let loaded = Files::read(&self.0.directory).and_then(|files| {
            if files == old.files {
                return Ok(None);
            }
            // Earlier lists stay in force, in case the file was overwritten with a stale copy.
            let new = Material::parse(files, old.verifier.revocations.clone())?;
            if new.identity.role != old.identity.role {
                let reason = format!("the role changed to {}", new.identity.role.name());
                return Err(self.error(reason));
            }
            match new.verifier.verify(&new.chain) {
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
        let material = self.material();
        let now = now_seconds();
        for peer in self.peers() {
            let mut verified = peer.verified.lock().unwrap_or_else(PoisonError::into_inner);
            let before = std::mem::replace(&mut *verified, Arc::clone(&material));
            if Arc::ptr_eq(&before, &material) && peer.chain.iter().all(|link| now <= link.until) {
                continue;
            }
            let is_renewed =
                before.chain != material.chain && peer.ends_on_renewal.load(Ordering::Relaxed);
            match material.verifier.verify(&peer.chain) {
                // This is routine: a data connection outlives its peer's renewal, and reconnects with the new certificate.
                Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. }))
                    if Line::embedded(&peer.chain[0].serial).is_some() =>
                {
                    tracing::debug!(peer = %peer.identity, "closing a connection whose certificate has expired");
                }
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
