//! Parses a credentials directory into rustls configurations.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, Error, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::NoServerSessionStorage,
    version::TLS13,
};

use super::{
    Identity, LoadError, Role,
    certificate::Certificate,
    disputes::is_out_of_date,
    revocations::Revocations,
    verifier::{Verifier, provider},
};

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
            Err(error) => Err(LoadError::new(path, error.to_string())),
        }
    }

    fn error(&self, reason: impl std::fmt::Display) -> LoadError {
        LoadError::new(self.path.clone(), reason.to_string())
    }

    /// Returns at least one item, so that a truncated file is never taken for an empty list.
    fn items<T: PemObject>(&self, what: &str) -> Result<Vec<T>, LoadError> {
        match T::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(items) if items.is_empty() => Err(self.error(format!("it holds no PEM {what}"))),
            Ok(items) => Ok(items),
            Err(error) => Err(self.error(error)),
        }
    }

    fn certificates(&self) -> Result<Vec<Certificate>, LoadError> {
        let parse = |der: &CertificateDer<'_>| {
            Certificate::parse(der).ok_or_else(|| self.error("it holds a malformed certificate"))
        };
        self.items::<CertificateDer>("certificate")?.iter().map(parse).collect()
    }

    /// Reads at least one list, and checks the signatures of those that `authorities` issued.
    fn revocations(&self, authorities: &[Certificate]) -> Result<Revocations, LoadError> {
        let lists = Revocations::parse(&self.bytes).map_err(|reason| self.error(reason))?;
        if lists.is_empty() {
            return Err(self.error("it holds no PEM revocation list"));
        }
        let lists = lists.with_authorities(authorities);
        lists.check_signatures().map_err(|reason| self.error(reason))?;
        Ok(lists)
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
        let server = key_pair_files(Role::Server);
        let client = key_pair_files(Role::Program);
        if has(server[0]) == has(client[0]) {
            let reason = format!("it must hold either {} or {}", server[0], client[0]);
            return Err(LoadError::new(directory.to_owned(), reason));
        }
        let [certificate, key] = if has(server[0]) { server } else { client };
        let crl = has(CRL_FILE).then(|| read(CRL_FILE)).transpose()?;
        Ok(Self { ca, crl, certificate: read(certificate)?, key: read(key)? })
    }
}

/// One loaded version of a credentials directory.
pub(super) struct Material {
    pub(super) files: Files,
    pub(super) identity: Arc<Identity>,
    pub(super) chain: Vec<Certificate>,
    /// See [`Revocations::digest`].
    pub(super) revoked: (u32, u64),
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) verifier: Arc<Verifier>,
}

impl Material {
    /// The result enforces `revocations` in addition to the lists in `files`.
    pub(super) fn parse(files: Files, mut revocations: Revocations) -> Result<Self, LoadError> {
        let provider = provider();
        let roots = files.ca.certificates()?;
        let chain = files.certificate.certificates()?;
        if let Some(file) = &files.crl {
            revocations.merge(&file.revocations(&[&roots[..], &chain[1..]].concat())?);
        }
        let revoked = revocations.digest();
        let verifier = Verifier::new(roots, revocations).map_err(|e| files.ca.error(e))?;
        let verifier = Arc::new(verifier.for_holder_of(&chain[0]));
        let identity =
            Identity::of_certificate(&chain[0].der).map_err(|e| files.certificate.error(e))?;
        let ders: Vec<_> = chain.iter().map(|certificate| certificate.der.clone()).collect();
        let key = files.key.items::<PrivateKeyDer>("private key")?.remove(0);
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::<Verifier>::clone(&verifier))
            .with_client_auth_cert(ders.clone(), key.clone_key())
            .map_err(|error| files.key.error(error))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::<Verifier>::clone(&verifier))
            .with_single_cert(ders, key)
            .map_err(|error| files.key.error(error))?;
        // A resumed session would skip the expiry and revocation checks.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let identity = identity.into();
        let client = client.into();
        let server = server.into();
        Ok(Self { files, identity, chain, revoked, client, server, verifier })
    }

    /// Explains why the verifier rejected the process's own certificate.
    pub(super) fn blame(&self, error: &Error) -> LoadError {
        let reason = match error {
            Error::InvalidCertificate(CertificateError::Revoked) => "it has been revoked",
            Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
                "it has expired, or this host's clock is ahead"
            }
            Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }) => {
                "it is not valid yet, or this host's clock is behind"
            }
            Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                "it was not issued by a CA in ca-cert.pem"
            }
            other => return self.files.certificate.error(other),
        };
        LoadError { is_out_of_date: is_out_of_date(error), ..self.files.certificate.error(reason) }
    }
}
