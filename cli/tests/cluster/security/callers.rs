//! One caller of each role, and one for each kind of bad certificate. They use rustls directly, because the client
//! library refuses to load a bad certificate.

use std::{io, net::Ipv4Addr, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tidewater_proto::tls::{Role, Stream, Transport, key_pair_files};
use tokio_rustls::TlsConnector;

use super::site::Site;

/// The program's name, its volume, and a volume that it is not granted.
pub(super) const OWN: &str = "db";
pub(super) const OTHER: &str = "web";
/// A volume on which the program has a read-only grant.
pub(super) const READABLE: &str = "template";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Valid(Role),
    Plaintext,
    NoCertificate,
    Expired,
    Revoked,
    Foreign,
}

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) kind: Kind,
    config: Option<Arc<ClientConfig>>,
}

pub(super) struct Callers(pub(super) Vec<Caller>);

impl Caller {
    pub(super) async fn connect(&self, io: impl Transport) -> io::Result<Stream> {
        let Some(config) = self.config.clone() else { return Ok(Stream::trusted(io)) };
        let connector = TlsConnector::from(config);
        Ok(Stream::trusted(connector.connect(Ipv4Addr::LOCALHOST.into(), io).await?))
    }
}

impl Callers {
    /// Each bad certificate exists with the admin and the server role, which together may make every request.
    pub(super) fn new(site: &Site) -> Self {
        site.shell.run("tidewater cert init --ca other-ca");
        site.issue("viewer", "--role viewer");
        site.issue(OWN, &format!("--role program --volume {OWN} --read-only-volume {READABLE}"));
        let mut named = vec![
            (Kind::Valid(Role::Admin), "alice".to_owned(), Role::Admin),
            (Kind::Valid(Role::Viewer), "viewer".to_owned(), Role::Viewer),
            (Kind::Valid(Role::Server), "c1".to_owned(), Role::Server),
            (Kind::Valid(Role::Program), OWN.to_owned(), Role::Program),
        ];
        for role in [Role::Admin, Role::Server] {
            let [expired, revoked, foreign] =
                ["expired", "revoked", "foreign"].map(|kind| format!("{kind}-{}", role.name()));
            let flags = format!("--role {}", role.name());
            site.issue(&expired, &format!("{flags} --valid-for 1s"));
            site.issue(&revoked, &flags);
            site.revoke(&revoked, &[]);
            site.shell
                .run(&format!("tidewater cert issue x --ca other-ca --out {foreign} {flags}"));
            named.extend([
                (Kind::Expired, expired, role),
                (Kind::Revoked, revoked, role),
                (Kind::Foreign, foreign, role),
            ]);
        }
        site.await_expiry("expired-server");

        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(site.path("ca/ca-cert.pem")).expect("readable");
        roots.add(ca).expect("a CA");
        #[expect(deprecated, reason = "the library uses the same provider")]
        let builder = ClientConfig::builder().with_root_certificates(roots);
        let certified = named.into_iter().map(|(kind, name, role)| {
            let [certificate, key] = key_pair_files(role).map(|file| site.path(&name).join(file));
            let chain = vec![CertificateDer::from_pem_file(certificate).expect("readable")];
            let key = PrivateKeyDer::from_pem_file(key).expect("readable");
            let config = builder.clone().with_client_auth_cert(chain, key).expect("a key pair");
            Caller { kind, config: Some(config.into()) }
        });
        let mut callers: Vec<_> = certified.collect();
        let config = Some(builder.with_no_client_auth().into());
        callers.push(Caller { kind: Kind::NoCertificate, config });
        callers.push(Caller { kind: Kind::Plaintext, config: None });
        Self(callers)
    }

    pub(super) fn with_role(&self, role: Role) -> &Caller {
        self.0.iter().find(|caller| caller.kind == Kind::Valid(role)).expect("every role")
    }
}
