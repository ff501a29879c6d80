//! The part of a server's health that only the process itself can observe.

use crate::{rpc, tls};

/// Describes this process's TLS credentials for the meta leader.
pub fn of_process() -> rpc::ProcessHealth {
    let Ok(Some(credentials)) = tls::current() else { return rpc::ProcessHealth::default() };
    let (revoked, revoked_hash) = credentials.revoked();
    let reload_failure = credentials.reload_failure().map(|error| error.to_string());
    let tls = rpc::TlsHealth {
        revoked,
        revoked_hash,
        reload_failure: reload_failure.unwrap_or_default(),
        accepts_plaintext: credentials.mode() != tls::Mode::Require,
    };
    rpc::ProcessHealth { tls: Some(tls), unreadable: Vec::new() }
}
