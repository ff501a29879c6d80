//! Parses a credentials directory into rustls configurations.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring},
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
        pem::PemObject,
    },
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Identity, LoadError, Role};

/// The trusted CA certificates. File names follow the layout that QEMU and libnbd expect.
pub const CA_FILE: &str = "ca-cert.pem";
/// The revocation lists. This file is optional.
pub const CRL_FILE: &str = "ca-crl.pem";

/// The names of the certificate and key files of a role.
pub fn key_pair_files(role: Role) -> [&'static str; 2] {
    match role {
        Role::Server => ["server-cert.pem", "server-key.pem"],
        Role::Admin | Role::Viewer | Role::Program => ["client-cert.pem", "client-key.pem"],
    }
}

#[derive(Clone, PartialEq, Eq)]
struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl PemFile {
    fn read(path: PathBuf) -> Result<Self, LoadError> {
        match fs::read(&path) {
            Ok(bytes) => Ok(Self { path, bytes }),
            Err(error) => Err(LoadError { path, reason: error.to_string() }),
        }
    }

    fn error(&self, reason: impl std::fmt::Display) -> LoadError {
        LoadError { path: self.path.clone(), reason: reason.to_string() }
    }

    /// Returns at least one item, so that a truncated file is never taken for an empty list.
    fn items<T: PemObject>(&self, what: &str) -> Result<Vec<T>, LoadError> {
        match T::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(items) if items.is_empty() => Err(self.error(format!("it holds no PEM {what}"))),
            Ok(items) => Ok(items),
            Err(error) => Err(self.error(error)),
        }
    }
}

/// The contents of a credentials directory.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files {
    ca: PemFile,
    crl: Option<PemFile>,
    certificate: PemFile,
    key: PemFile,
}

impl Files {
    pub(super) fn read(directory: &Path) -> Result<Self, LoadError> {
        let read = |name| PemFile::read(directory.join(name));
        // A dangling link or an unreadable file is present, and fails below.
        let has = |name| match fs::symlink_metadata(directory.join(name)) {
            Ok(_) => true,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        let ca = read(CA_FILE)?;
        let (server, client) = (key_pair_files(Role::Server), key_pair_files(Role::Program));
        if has(server[0]) == has(client[0]) {
            let reason = format!("it must hold either {} or {}", server[0], client[0]);
            return Err(LoadError { path: directory.to_owned(), reason });
        }
        let [certificate, key] = if has(server[0]) { server } else { client };
        let crl = has(CRL_FILE).then(|| read(CRL_FILE)).transpose()?;
        Ok(Self { ca, crl, certificate: read(certificate)?, key: read(key)? })
    }
}

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Validity {
    pub(super) from: i64,
    pub(super) until: i64,
}

impl Validity {
    /// A malformed certificate counts as expired.
    pub(super) fn of(der: &[u8]) -> Self {
        x509_parser::parse_x509_certificate(der).map_or(
            Self { from: 0, until: 0 },
            |(_, parsed)| {
                let validity = parsed.validity();
                Self {
                    from: validity.not_before.timestamp(),
                    until: validity.not_after.timestamp(),
                }
            },
        )
    }
}

/// One loaded version of a credentials directory.
pub(super) struct Material {
    pub(super) files: Files,
    pub(super) identity: Arc<Identity>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) authorities: Vec<Validity>,
    /// See [`revoked`].
    pub(super) revoked: (u32, u64),
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Material {
    pub(super) fn parse(files: Files) -> Result<Self, LoadError> {
        let provider = provider();
        let (mut roots, mut authorities) = (RootCertStore::empty(), Vec::new());
        for certificate in files.ca.items::<CertificateDer>("certificate")? {
            authorities.push(Validity::of(&certificate));
            roots.add(certificate).map_err(|error| files.ca.error(error))?;
        }
        let lists = files.crl.as_ref().map(|file| file.items("revocation list")).transpose()?;
        let lists: Vec<CertificateRevocationListDer> = lists.unwrap_or_default();
        let revoked = revoked(&lists);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
            .with_crls(lists)
            .allow_unknown_revocation_status()
            .build()
            .map_err(|error| files.crl.as_ref().unwrap_or(&files.ca).error(error))?;
        let chain = files.certificate.items::<CertificateDer>("certificate")?;
        let identity =
            Identity::of_certificate(&chain[0]).map_err(|e| files.certificate.error(e))?;
        let key = files.key.items::<PrivateKeyDer>("private key")?.remove(0);
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerRole(Arc::clone(&verifier))))
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(|error| files.key.error(error))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(chain.clone(), key)
            .map_err(|error| files.key.error(error))?;
        // A resumed session would skip the expiry and revocation checks.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let (identity, client, server) = (identity.into(), client.into(), server.into());
        Ok(Self { files, identity, chain, authorities, revoked, client, server, verifier })
    }

    /// Checks a certificate chain against the CAs, the revocation lists and the clock.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verifier.verify_client_cert(leaf, rest, UnixTime::now()).map(|_| ())
    }

    /// Explains why [`verify`](Self::verify) rejected the process's own certificate.
    pub(super) fn blame(&self, error: &Error) -> LoadError {
        let reason = match error {
            Error::InvalidCertRevocationList(_) => {
                return self.files.crl.as_ref().unwrap_or(&self.files.ca).error(error);
            }
            Error::InvalidCertificate(CertificateError::Revoked) => "it has been revoked",
            Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => "it has expired",
            Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                "it was not issued by a CA in ca-cert.pem"
            }
            other => return self.files.certificate.error(other),
        };
        self.files.certificate.error(reason)
    }
}

/// The number of certificates that `lists` revoke, and a hash of them that ignores order and dates of issue.
fn revoked(lists: &[CertificateRevocationListDer<'_>]) -> (u32, u64) {
    let mut hashes = BTreeSet::new();
    for (_, list) in lists.iter().filter_map(|der| x509_parser::parse_x509_crl(der).ok()) {
        let issuer = xxh3_64(list.issuer().as_raw());
        let entries = list.iter_revoked_certificates();
        hashes.extend(entries.map(|entry| xxh3_64_with_seed(entry.raw_serial(), issuer)));
    }
    (hashes.len() as u32, hashes.into_iter().fold(0, u64::wrapping_add))
}

/// Prefers AES-128-GCM, the fastest suite on processors with AES instructions.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but builds without extra tools"
)]
fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
}

/// Accepts a server whose certificate is valid and has the server role. Host names are not compared: all servers are
/// trusted equally, and the Raft and data-plane handshakes check which one answered.
#[derive(Debug)]
struct ServerRole(Arc<dyn ClientCertVerifier>);

impl ServerCertVerifier for ServerRole {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify_client_cert(leaf, intermediates, now)?;
        match Identity::of_certificate(leaf) {
            Ok(identity) if identity.role == Role::Server => Ok(ServerCertVerified::assertion()),
            Ok(identity) => Err(Error::General(format!("the peer is {identity}, not a server"))),
            Err(reason) => Err(Error::General(reason.to_owned())),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
