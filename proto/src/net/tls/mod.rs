//! Mutual TLS for Raft, the control plane, the data plane and NBD.
//!
//! A process has a default identity: the [`Credentials`] passed to [`install`], or else those in the directory named
//! by [`DIR_VARIABLE`]. Without either, it uses plaintext. A client can choose other credentials for each cluster.
//! `docs/guides/security.md` describes the roles, and `docs/reference/security.md` the directory.

mod cache;
mod certificate;
mod credentials;
mod disputes;
mod gate;
pub mod grpc;
mod identity;
pub mod issuer_key;
pub mod join;
mod lineage;
mod material;
pub mod renewal;
mod revocations;
mod stream;
mod subscription;
mod validity;
mod verifier;

use std::{
    cell::RefCell,
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

pub use credentials::{Credentials, Expiry, Mode};
pub use disputes::dispute_dates;
pub use identity::{Caller, Identity, Role, grant_matches};
pub use material::{CA_FILE, CRL_FILE, key_pair_files};
pub use stream::{Stream, Transport};
pub use subscription::{Subscriber, Subscription};

/// Certificates and revocation lists, for Tidewater's own CA and meta nodes.
pub mod pki {
    pub use super::{
        certificate::{Certificate, serial_number},
        lineage::{ISSUER_NAME, Line, Terms},
        revocations::{List, PUBLISHED_BYTES_MAX, Revocations, published_hash},
        validity::{BACKDATE_SECONDS, Validity},
        verifier::Verifier,
    };
}

/// Environment variable that names the default credentials directory.
pub const DIR_VARIABLE: &str = "TIDEWATER_TLS_DIR";

/// The TLS directory of a host's own admin, beside that of its servers.
pub const HOST_ADMIN_DIR: &str = "host-admin";
/// The TLS directory of a host's console, beside that of its servers.
pub const HOST_CONSOLE_DIR: &str = "host-console";

/// A credentials directory that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {reason}", path.display())]
#[non_exhaustive]
pub struct LoadError {
    /// The offending file or directory.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
    /// Whether the certificate has expired or is not valid yet, which may also be the fault of this host's clock.
    pub is_out_of_date: bool,
}

impl LoadError {
    fn new(path: PathBuf, reason: String) -> Self {
        Self { path, reason, is_out_of_date: false }
    }
}

/// Whether a process, thread or client has chosen its credentials.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Choice {
    /// The default applies.
    Unset,
    /// `None` selects plaintext.
    Set(Option<Credentials>),
}

static INSTALLED: Mutex<Choice> = Mutex::new(Choice::Unset);

thread_local! {
    static SCOPED: RefCell<Choice> = const { RefCell::new(Choice::Unset) };
}

impl Choice {
    /// Runs `work`, during which [`current`] returns this choice on the calling thread. Threads that `work` starts
    /// do not inherit it.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        struct Restore(Choice);
        impl Drop for Restore {
            fn drop(&mut self) {
                SCOPED.set(self.0.clone());
            }
        }
        let _restore = matches!(self, Self::Set(_)).then(|| Restore(SCOPED.replace(self.clone())));
        work()
    }
}

/// Sets the process's credentials. Call it before creating clients or servers. `None` selects plaintext even if
/// [`DIR_VARIABLE`] is set.
pub fn install(credentials: Option<Credentials>) {
    *INSTALLED.lock().unwrap_or_else(PoisonError::into_inner) = Choice::Set(credentials);
}

/// Returns the process's credentials, or `None` if it uses plaintext.
///
/// # Errors
///
/// Fails if nothing was installed and [`DIR_VARIABLE`] names an unusable directory.
pub fn current() -> Result<Option<Credentials>, LoadError> {
    if let Ok(Choice::Set(credentials)) = SCOPED.try_with(|scoped| scoped.borrow().clone()) {
        return Ok(credentials);
    }
    let mut installed = INSTALLED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Choice::Set(credentials) = &*installed {
        return Ok(credentials.clone());
    }
    let directory = std::env::var_os(DIR_VARIABLE).filter(|directory| !directory.is_empty());
    let credentials = directory.map(|dir| Credentials::load(dir, Mode::Require)).transpose()?;
    *installed = Choice::Set(credentials.clone());
    Ok(credentials)
}
