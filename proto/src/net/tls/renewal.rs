//! Renews the certificates in a TLS directory.
//!
//! A renewal keeps the key, so it replaces one file with one rename. A kill at any point leaves a usable pair, and any
//! number of processes may share the directory: the first renewal to arrive is kept, and all of them reload it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;

use super::{CA_FILE, Credentials, Role, certificate::Certificate, key_pair_files, lineage::Line};
use crate::{
    atomic_file::{self, Options, Temporary},
    clock::now_seconds,
    meta_client::{CallTimeouts, MetaClient, MetaError},
    rpc::{self, certificates_client::CertificatesClient},
};

/// The subdirectory with the host's other certificates. The host's servers renew these certificates without access to their keys.
pub const COMPANIONS_DIR: &str = "companions";

const TIMEOUTS: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(5), total: Duration::from_secs(10) };
/// Reports are repeated, because a restore of the metadata loses the recent ones.
const REPORT_INTERVAL: Duration = Duration::from_mins(10);
/// The pause after a failure doubles from a second up to this, or up to a thirtieth of a short lifetime.
const RETRY_SECONDS_MAX: i64 = 10;

/// Why a certificate is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// An operator has asked for it.
    Requested,
    /// It is due by this host's clock. The meta leader refuses unless its own clock agrees.
    Due,
}

/// A certificate file as it was read.
pub struct CertificateFile {
    /// Where the file is.
    pub path: PathBuf,
    /// The certificate, followed by its intermediate CAs. Never empty.
    pub chain: Vec<Certificate>,
    bytes: Vec<u8>,
}

impl CertificateFile {
    /// The readable certificates of a TLS directory. The process's own certificate comes last, because renewing it
    /// closes the process's connections.
    pub fn all_in(directory: &Path) -> Vec<Self> {
        let companions = fs::read_dir(directory.join(COMPANIONS_DIR)).into_iter().flatten();
        let companions = companions.flatten().map(|entry| entry.path());
        let companions = companions.filter(|path| path.extension().is_some_and(|end| end == "pem"));
        let own = [Role::Server, Role::Program].map(|role| directory.join(key_pair_files(role)[0]));
        companions.chain(own).filter_map(Self::read).collect()
    }

    fn read(path: PathBuf) -> Option<Self> {
        let bytes = fs::read(&path).ok()?;
        let chain = Certificate::parse_chain(&bytes)?;
        Some(Self { path, chain, bytes })
    }

    /// Whether the file is a symlink, which means that another process, such as a server of the host or Kubernetes, maintains it.
    pub fn is_link(&self) -> bool {
        self.path.is_symlink()
    }

    /// Renewal starts after 40 to 50 % of the lifetime, so that the hosts of a cluster do not all reconnect at once.
    fn is_due(&self) -> bool {
        let leaf = &self.chain[0];
        let percent_left = 50 + i64::from(leaf.serial.last().map_or(0, |byte| byte % 11));
        leaf.validity().is_due(now_seconds(), percent_left)
            && leaf.is_renewable()
            && !self.is_link()
    }

    fn directory(&self) -> &Path {
        self.path.parent().expect("a file in a directory")
    }

    /// Replaces the file atomically and durably, unless it has changed since it was read.
    pub fn replace(&self, pem: &str) -> io::Result<()> {
        let directory = File::open(self.directory())?;
        directory.lock()?;
        if fs::read(&self.path)? != self.bytes {
            return Ok(());
        }
        let old = fs::metadata(&self.path)?;
        let prepare = &|file: &File| {
            // Ignore a failure: only root can set another user as the owner, and a certificate is normally readable by all.
            fchown(file, Some(old.uid()), Some(old.gid())).ok();
            file.set_permissions(old.permissions())
        };
        // `tidewater join` writes the same file with the default suffix, and does not take the lock.
        let temporary = Temporary::Suffix(".renewed");
        atomic_file::replace(&self.path, pem, Options { temporary, prepare, ..Options::default() })
    }

    /// Adds the cluster's issuer to a client's `ca-cert.pem`, with the copy of the root certificate that permits an
    /// issuer. QEMU needs both, because it validates its own certificate against that file alone. No key gains trust
    /// that it did not have.
    fn complete_authorities(&self, renewed: &[Certificate], offered: &str) -> io::Result<()> {
        let is_client = self.path.ends_with(key_pair_files(Role::Program)[0]);
        let file = Self::read(self.directory().join(CA_FILE));
        let Some(file) = file.filter(|file| is_client && !file.is_link()) else { return Ok(()) };
        let mut authorities = file.chain.clone();
        authorities.retain(|ca| !ca.is_delegate() || self.chain.contains(ca));
        let offered = Certificate::parse_chain(offered.as_bytes()).unwrap_or_default();
        for new in offered.iter().chain(&renewed[1..]) {
            let vouches =
                |ca: &Certificate| new.is_issued_by(ca) && (new.key == ca.key || new.is_delegate());
            if !authorities.contains(new) && file.chain.iter().any(vouches) {
                authorities.push(new.clone());
            }
        }
        if authorities == file.chain {
            return Ok(());
        }
        file.replace(&authorities.iter().map(Certificate::pem).collect::<String>())
    }

    /// Without a `renewal`, only reports that the certificate is in use.
    async fn send(
        &self,
        meta: &MetaClient,
        users: &BTreeSet<String>,
        renewal: Option<Occasion>,
    ) -> Result<rpc::CertificateChain, MetaError> {
        let request = rpc::RenewCertificateRequest {
            chain: self.chain.iter().map(Certificate::pem).collect(),
            users: users.iter().cloned().collect(),
            report_only: renewal.is_none(),
            only_if_due: renewal == Some(Occasion::Due),
        };
        let call = |channel| {
            let request = request.clone();
            async move { CertificatesClient::new(channel).renew_certificate(request).await }
        };
        meta.call_service(TIMEOUTS, call).await
    }

    /// Has the cluster renew the certificate, stores the result and returns it.
    pub async fn renew(
        self,
        credentials: &Credentials,
        meta: &MetaClient,
        occasion: Occasion,
    ) -> Result<Certificate, RenewalError> {
        // Check write access first, because a renewal that cannot be stored would only grow the Raft log.
        rustix::fs::access(self.directory(), rustix::fs::Access::WRITE_OK)
            .map_err(io::Error::from)?;
        let rpc::CertificateChain { pem, trusted } =
            self.send(meta, &credentials.users(), Some(occasion)).await?;
        let renewed = Certificate::parse_chain(pem.as_bytes()).unwrap_or_default();
        credentials.verify(&renewed).map_err(RenewalError::Unusable)?;
        if renewed[0].key != self.chain[0].key {
            return Err(RenewalError::Unusable("it has another key".to_owned()));
        }
        let store = move || {
            self.complete_authorities(&renewed, &trusted)?;
            self.replace(&pem)?;
            Ok(renewed[0].clone())
        };
        tokio::task::spawn_blocking(store).await.map_err(io::Error::other)?
    }
}

/// Why a certificate was not renewed. The previous one stays in place.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenewalError {
    /// The cluster refused, or did not answer.
    #[error(transparent)]
    Cluster(#[from] MetaError),
    /// This process would reject the new certificate.
    #[error("the new certificate is unusable: {0}")]
    Unusable(String),
    /// The directory is read-only or full.
    #[error("cannot write to its directory: {0}")]
    Store(#[from] io::Error),
}

/// The schedule of one process's renewals and reports.
pub struct Renewer {
    credentials: Credentials,
    /// When each line of renewals was last reported, and the ids of the servers that used the certificate then.
    reported: BTreeMap<Line, (Instant, BTreeSet<String>)>,
    /// Set after a failed round.
    retry_at: Option<Instant>,
    pause_seconds: i64,
}

impl Renewer {
    /// Creates a schedule in which every certificate has yet to be reported.
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials, reported: BTreeMap::new(), retry_at: None, pause_seconds: 0 }
    }

    /// Reports and renews the certificates that are due. Call it about once a second while the cluster has an issuer.
    pub async fn tick(&mut self, meta: &MetaClient) {
        let mut files = CertificateFile::all_in(self.credentials.directory());
        for file in &files {
            self.report(file, meta).await;
        }
        files.retain(CertificateFile::is_due);
        let Some(lifetime) = files.iter().map(|file| file.chain[0].validity().lifetime).min()
        else {
            self.retry_at = None;
            self.pause_seconds = 0;
            return self.credentials.set_renewal_failure(String::new());
        };
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let mut failure = None;
        for file in files {
            let path = file.path.display().to_string();
            match file.renew(&self.credentials, meta, Occasion::Due).await {
                Ok(_) => tracing::info!(path, "renewed a certificate"),
                Err(error) => failure = Some(format!("cannot renew {path}: {error}")),
            }
        }
        let Some(failure) = failure else { return };
        // One failure may be due to an election, so only the second is reported.
        if self.retry_at.is_some() {
            self.credentials.set_renewal_failure(failure);
        }
        self.pause_seconds =
            (2 * self.pause_seconds).min(lifetime / 30).clamp(1, RETRY_SECONDS_MAX);
        self.retry_at =
            Some(Instant::now() + Duration::from_secs(self.pause_seconds.unsigned_abs()));
    }

    /// Reports a certificate to the cluster. The cluster can then list and revoke it even if the offline CA issued it,
    /// and stop renewing the certificates that it replaces.
    async fn report(&mut self, file: &CertificateFile, meta: &MetaClient) {
        let line = file.chain[0].line();
        let users = self.credentials.users();
        let last = self.reported.get(&line);
        if last.is_some_and(|(at, sent)| at.elapsed() < REPORT_INTERVAL && *sent == users) {
            return;
        }
        if !file.send(meta, &users, None).await.is_err_and(|error| error.is_transient()) {
            self.reported.insert(line, (Instant::now(), users));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn first_renewal_wins_and_removes_the_remains_of_a_killed_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client-cert.pem");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        fs::write(path.with_added_extension("renewed"), "torn").unwrap();
        let file =
            CertificateFile { path: path.clone(), chain: Vec::new(), bytes: b"old".to_vec() };

        file.replace("first").unwrap();
        file.replace("second").unwrap();

        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
