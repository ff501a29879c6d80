//! The browsers that are logged in, each with the certificate that the cluster has issued for its admin.

use std::{
    collections::BTreeMap,
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use axum::http::HeaderMap;
use tempfile::TempDir;
use tidewater_ca::Draft;
use tidewater_client::Cluster;
use tidewater_join::refusal;
use tidewater_proto::{
    rpc,
    tls::{self, Identity, Role, pki},
};

use super::api::Refusal;
use crate::failure::Failure;

/// Carries a login's token. A cookie would also reach every other port of the host.
const HEADER: &str = "x-tidewater-login";
/// The most logins at a time. At this limit, a new login evicts the login that would expire first.
const LOGINS_MAX: usize = 256;

type TokenHash = [u8; 32];

#[derive(Default)]
pub(super) struct Logins(Mutex<BTreeMap<TokenHash, Arc<Login>>>);

pub(super) struct Login {
    pub(super) user: String,
    /// By the wall clock, which also runs while the machine is suspended.
    expires: SystemTime,
    /// The expiry on the monotonic clock, so that setting the wall clock back cannot extend the login.
    deadline: Instant,
    key: Draft,
    /// Absent in a cluster without TLS.
    certificate: Option<rpc::CertificateChain>,
}

impl Login {
    /// Lets the page show that the login has ended. The cluster checks the certificate independently.
    fn is_valid(&self) -> bool {
        let is_accepted = match (&self.certificate, tls::current()) {
            (Some(issued), Ok(Some(console))) => {
                pki::Certificate::parse_chain(issued.pem.as_bytes())
                    .is_some_and(|chain| console.verify(&chain).is_ok())
            }
            _ => true,
        };
        is_accepted && SystemTime::now() < self.expires && Instant::now() < self.deadline
    }

    /// Writes a private TLS directory for one command. Between commands, the key is only in memory.
    pub(super) fn tls_directory(&self) -> Result<Option<TempDir>, Failure> {
        let Some(certificate) = &self.certificate else { return Ok(None) };
        let directory = tempfile::Builder::new()
            .prefix("tidewater-login-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context("cannot create a directory for the login's certificate")?;
        self.key.write(directory.path(), &certificate.trusted, &certificate.pem)?;
        Ok(Some(directory))
    }
}

fn presented(headers: &HeaderMap) -> TokenHash {
    blake3::hash(headers.get(HEADER).map_or(&[], |token| token.as_bytes())).into()
}

impl Logins {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<TokenHash, Arc<Login>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Redeems the single-use secret of a login link, and returns the token of the new login.
    pub(super) async fn begin(&self, cluster: &Cluster, secret: String) -> Result<String, Failure> {
        // The cluster takes only the key from this draft, and chooses the name itself.
        let key = Draft::new(Identity::new("login", Role::Admin, Vec::new()), &[], None)?;
        let request = rpc::RedeemLoginLinkRequest { secret, public_key: key.request().public_key };
        let rpc::ConsoleLogin { user, lifetime_ms, certificate } =
            cluster.redeem_login_link(request).await.map_err(refusal)?;
        let expires = SystemTime::now() + Duration::from_millis(lifetime_ms);
        let deadline = Instant::now() + Duration::from_millis(lifetime_ms);
        let login = Login { user, expires, deadline, key, certificate };

        let token = hex::encode(rand::random::<[u8; 32]>());
        let mut logins = self.lock();
        if logins.len() >= LOGINS_MAX {
            let first = logins.values().map(|login| login.expires).min();
            logins.retain(|_, login| Some(login.expires) != first);
        }
        logins.insert(blake3::hash(token.as_bytes()).into(), Arc::new(login));
        Ok(token)
    }

    /// The login of a request.
    pub(super) fn of(&self, headers: &HeaderMap) -> Result<Arc<Login>, Refusal> {
        let login = self.lock().get(&presented(headers)).cloned();
        login.filter(|login| login.is_valid()).ok_or_else(|| {
            Refusal::forbidden("this needs a login; `tidewater console login` prints a link")
        })
    }

    pub(super) fn end(&self, headers: &HeaderMap) {
        self.lock().remove(&presented(headers));
    }
}
