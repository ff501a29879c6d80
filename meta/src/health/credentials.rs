#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Compares the TLS credentials that the servers report.

use tidewater_proto::rpc::TlsHealth;

use super::warnings::Raised;

/// Servers named in one message.
const NAMED_MAX: usize = 10;

/// Checks the credentials of the named servers. The leader must come first.
pub(crate) fn check(servers: &[(String, TlsHealth)]) -> Raised {
    let failed = servers.iter().filter(|(_, tls)| !tls.reload_failure.is_empty());
    let failed = failed.map(|(name, tls)| {
        (name.clone(), format!("{}; the previous files stay in use", tls.reload_failure))
    });

    // Lists only grow, so the longest is the newest. `max_by_key` returns the last of equals.
    let newest = servers.iter().rev().max_by_key(|(_, tls)| tls.revoked);
    let differing = servers.iter().filter_map(|(name, tls)| {
        let (other, newest) = newest.filter(|(_, newest)| newest.revoked_hash != tls.revoked_hash)?;
        let message = format!(
            "its revocation lists name {} certificates and differ from those of {other}, which name {}; \
             copy the newest ca-crl.pem to every server",
            tls.revoked, newest.revoked
        );
        Some((name.clone(), message))
    });

    let permissive = servers.iter().filter(|(_, tls)| tls.accepts_plaintext);
    let permissive: Vec<_> = permissive.map(|(name, _)| name.as_str()).take(NAMED_MAX).collect();
    let plaintext = permissive.first().map(|&first| {
        let names = permissive.join(", ");
        let message =
            format!("plaintext clients have every right; set the TLS mode to require on {names}");
        (first.to_owned(), message)
    });
    Raised::from([
        ("CERT_RELOAD_FAILED", failed.collect()),
        ("REVOCATIONS_DIFFER", differing.collect()),
        ("TLS_NOT_REQUIRED", plaintext.into_iter().collect()),
    ])
}
