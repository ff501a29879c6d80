#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Compares the TLS credentials that processes report.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    rpc::{ExpiringCertificate, TlsHealth},
    units::counted,
};

use super::warnings::Raised;
use crate::state::{State, rows::Liveness};

/// Processes named in one message.
const NAMED_MAX: usize = 10;

/// A process and its latest report.
pub(crate) struct Reporter {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) tls: TlsHealth,
}

/// Decides which checks apply to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A meta node, a chunkserver or a gateway.
    Server,
    /// A process that accepts no TLS connections.
    Client,
    /// A gateway or client that has stalled or exited.
    Silent,
}

impl Reporter {
    pub(crate) fn server(name: String, tls: TlsHealth) -> Self {
        Self { name, kind: Kind::Server, tls }
    }
}

/// Names each process that lacks the published lists, and each server whose files lack another server's revocations.
fn lacking_revocations(all: &[Reporter], published_hash: u64) -> Vec<(String, String)> {
    // Lists only grow, so the longest is the newest. `max_by_key` returns the last of equals.
    let servers = all.iter().filter(|process| process.kind == Kind::Server);
    let newest = servers.rev().max_by_key(|process| process.tls.revoked);
    let lacking = all.iter().filter_map(|Reporter { name, kind, tls }| {
        let message = if published_hash != 0 && tls.published_hash != published_hash {
            let advice = match kind {
                Kind::Silent => "it has stopped reporting, so resume or stop it",
                Kind::Server | Kind::Client => "if this lasts, check its log",
            };
            format!("lacks the published revocation lists; {advice}")
        } else {
            let newest = newest.filter(|newest| {
                *kind == Kind::Server && newest.tls.revoked_hash != tls.revoked_hash
            })?;
            format!(
                "its revocation lists name {} and differ from those of {}, which name {}; \
                 run `tidewater cert publish` with that server's ca-crl.pem",
                counted(tls.revoked, "certificate"),
                newest.name,
                newest.tls.revoked
            )
        };
        Some((name.clone(), message))
    });
    lacking.collect()
}

/// Names the holders that predate the distribution of lists. They send no heartbeats, and their host no reports.
pub(crate) fn unsubscribed(state: &State, hosts: &BTreeSet<String>) -> BTreeSet<(String, String)> {
    if state.security.revocations.hash() == 0 {
        return BTreeSet::new();
    }
    let rows = state.attachments.values();
    let holders = rows.filter(|row| row.liveness == Liveness::Unmonitored).map(|row| &row.holder);
    let message = "does not fetch the published revocation lists; upgrade it, or copy them to its TLS directory";
    let unknown = holders.filter(|holder| !hosts.contains(&holder.host));
    unknown
        .map(|holder| (format!("{} on {}", holder.program, holder.host), message.to_owned()))
        .collect()
}

/// One finding per certificate, soonest first. `of_peers` are those that the leader sees on its connections.
fn expiring(all: &[Reporter], of_peers: &[ExpiringCertificate]) -> Vec<(String, String)> {
    let running = all.iter().filter(|process| process.kind != Kind::Silent);
    let reported = running.flat_map(|process| {
        process.tls.expiring.iter().map(move |due| (due, Some(process.name.as_str())))
    });
    let mut users = BTreeMap::<_, Vec<&str>>::new();
    for (due, user) in reported.chain(of_peers.iter().map(|due| (due, None))) {
        users.entry((due.at_seconds, &due.subject, &due.authority)).or_default().extend(user);
    }
    let findings = users.into_iter().map(|((at_seconds, subject, authority), users)| {
        let at = jiff::Timestamp::from_second(at_seconds).unwrap_or_default();
        let of = if authority.is_empty() { String::new() } else { format!(" of {authority}") };
        let used = match &users[..users.len().min(NAMED_MAX)] {
            [] => String::new(),
            named => format!(" (used by {})", named.join("; ")),
        };
        (subject.clone(), format!("the certificate{of} is valid until {at}; replace it{used}"))
    });
    findings.collect()
}

/// Checks the credentials of all processes. The leader must come first.
pub(crate) fn check(
    all: &[Reporter],
    of_peers: &[ExpiringCertificate],
    published_hash: u64,
) -> Raised {
    let running = || all.iter().filter(|process| process.kind != Kind::Silent);
    let failed = running().filter(|process| !process.tls.reload_failure.is_empty());
    let failed = failed.map(|Reporter { name, tls, .. }| {
        (name.clone(), format!("{}; the previous files stay in use", tls.reload_failure))
    });

    let permissive = running().filter(|process| process.tls.accepts_plaintext);
    let permissive: Vec<_> =
        permissive.map(|process| process.name.as_str()).take(NAMED_MAX).collect();
    let plaintext = permissive.first().map(|&first| {
        let names = permissive.join(", ");
        let message =
            format!("plaintext clients have every right; set the TLS mode to require on {names}");
        (first.to_owned(), message)
    });
    Raised::from([
        ("CERT_EXPIRING", expiring(all, of_peers).into()),
        ("CERT_RELOAD_FAILED", failed.collect()),
        ("REVOCATIONS_DIFFER", lacking_revocations(all, published_hash).into()),
        ("TLS_NOT_REQUIRED", plaintext.into_iter().collect()),
    ])
}
