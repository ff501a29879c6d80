//! Decides whether a peer's certificate chain is valid.

use std::{iter, sync::Arc, time::Duration};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{
    Identity, Role, certificate::Certificate, revocations::Revocations, validity::verification_time,
};

/// Checks chains against the trusted CAs, the clock and the revocation lists.
///
/// webpki validates the path. It is not given the lists, because it would consult only the first of each issuer.
#[derive(Debug)]
pub struct Verifier {
    paths: Arc<dyn ClientCertVerifier>,
    pub(super) roots: Vec<Certificate>,
    pub(super) revocations: Revocations,
    /// The start of the verifying process's own certificate, or 0.
    own_from: i64,
}

impl Verifier {
    /// Creates a verifier that trusts `roots`.
    ///
    /// # Errors
    ///
    /// Fails if there is no root, or one is malformed.
    pub fn new(roots: Vec<Certificate>, revocations: Revocations) -> Result<Self, Error> {
        let mut store = RootCertStore::empty();
        for root in &roots {
            store.add(root.der.clone())?;
        }
        let paths = WebPkiClientVerifier::builder_with_provider(store.into(), provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(Self { paths, revocations: revocations.with_authorities(&roots), roots, own_from: 0 })
    }

    /// Uses the process's `own` certificate as evidence of the time, in case the clock is behind.
    pub(super) fn for_holder_of(self, own: &Certificate) -> Self {
        Self { own_from: own.from, ..self }
    }

    /// Checks a certificate, which is followed by its intermediate CAs.
    ///
    /// # Errors
    ///
    /// Returns the error with which a handshake would fail.
    pub fn verify(&self, chain: &[Certificate]) -> Result<(), Error> {
        let (leaf, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let rest: Vec<_> = rest.iter().map(|certificate| certificate.der.clone()).collect();
        self.verify_client_cert(&leaf.der, &rest, UnixTime::now()).map(|_| ())
    }
}

/// Prefers AES-128-GCM, the fastest suite on processors with AES instructions.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but builds without extra tools"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
}

/// Implements the methods that both verifier traits leave to webpki.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.paths.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.paths.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.paths.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.paths.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let ders = iter::once(&leaf[..]).chain(intermediates.iter().map(|der| &der[..]));
        let chain: Option<Vec<_>> = ders.map(Certificate::parse).collect();
        let chain = chain.ok_or(CertificateError::BadEncoding)?;
        let at = verification_time(&chain, now.as_secs().cast_signed(), self.own_from);
        let at = UnixTime::since_unix_epoch(Duration::from_secs(at.cast_unsigned()));
        let verified = self.paths.verify_client_cert(leaf, intermediates, at)?;
        if self.revocations.revokes(&chain) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(verified)
    }

    handshake_signatures!();
}

/// Accepts a server whose certificate is valid and has the server role. Host names are not compared: all servers are
/// trusted equally, and the Raft and data-plane handshakes check which one answered.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_client_cert(leaf, intermediates, now)?;
        match Identity::of_certificate(leaf) {
            Ok(identity) if identity.role == Role::Server => Ok(ServerCertVerified::assertion()),
            Ok(identity) => Err(Error::General(format!("the peer is {identity}, not a server"))),
            Err(reason) => Err(Error::General(reason.to_owned())),
        }
    }

    handshake_signatures!();
}
