//! Compares the TLS credentials that processes report.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::units::counted;

use crate::{
    diagnosis::{Observations, Problem},
    health::processes::{Kind, Reporter},
    state::{ClusterState, rows::Liveness},
};

/// Processes named in one message.
const NAMED_MAX: usize = 10;

/// The TLS reports of the meta nodes and chunkservers. The leader comes first, so that its revocation lists are the
/// reference among lists of equal length.
fn server_credentials(state: &ClusterState, observed: &Observations) -> Vec<Reporter> {
    let meta_nodes =
        [(observed.leader, &observed.leader_health)].into_iter().chain(observed.peer_reports());
    let meta_nodes = meta_nodes.map(|(id, health)| (id.to_string(), health));
    let chunkservers = observed.server_reports(state).map(|(id, health)| (id.to_string(), health));
    let reporters = meta_nodes.chain(chunkservers).filter_map(|(name, health)| {
        Some(Reporter { name, kind: Kind::Server, tls: health.tls.clone()? })
    });
    reporters.collect()
}

/// `servers`, followed by the gateways and clients that still report.
fn running<'a>(
    servers: &'a [Reporter],
    observed: &'a Observations,
) -> impl Iterator<Item = &'a Reporter> {
    servers
        .iter()
        .chain(&observed.client_credentials)
        .filter(|process| process.kind != Kind::Silent)
}

pub(crate) fn revocations_differ(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let servers = server_credentials(state, observed);
    // Silent processes count too, because a stalled process would accept a revoked certificate when it resumes.
    let all: Vec<_> = servers.iter().chain(&observed.client_credentials).collect();
    let mut found = lacking_revocations(&all, state.security.revocations.hash());
    found.extend(unsubscribed(state, &observed.reporting_hosts));
    found
}

/// Names each process that lacks the published lists, and each server whose files lack another server's revocations.
fn lacking_revocations(all: &[&Reporter], published_hash: u64) -> Vec<Problem> {
    // Lists only grow, so the longest is the newest. `max_by_key` returns the last of equals.
    let servers = all.iter().filter(|process| process.kind == Kind::Server);
    let newest = servers.rev().max_by_key(|process| process.tls.revoked);
    let lacking = all.iter().filter_map(|Reporter { name, kind, tls }| {
        let message = if published_hash != 0 && tls.published_hash != published_hash {
            let advice = match kind {
                Kind::Silent => "it has stopped reporting, so resume or stop it",
                Kind::Server | Kind::Client => "if this lasts, check its log",
            };
            format!("the process lacks the published revocation lists; {advice}")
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

/// Names the attached clients whose release is too old to fetch revocation lists. Such a client sends no heartbeats,
/// and its host is not among the `hosts` that send TLS reports.
fn unsubscribed(state: &ClusterState, hosts: &BTreeSet<String>) -> BTreeSet<Problem> {
    if state.security.revocations.hash() == 0 {
        return BTreeSet::new();
    }
    let rows = state.attachments.values();
    let holders = rows.filter(|row| row.liveness == Liveness::Unmonitored).map(|row| &row.holder);
    let message = "the process does not fetch the published revocation lists; upgrade it, or copy them to its TLS directory";
    let unknown = holders.filter(|holder| !hosts.contains(&holder.host));
    unknown
        .map(|holder| (format!("{} on {}", holder.program, holder.host), message.to_owned()))
        .collect()
}

/// One finding per certificate, the earliest expiry first.
pub(crate) fn expiring(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let servers = server_credentials(state, observed);
    let reported = running(&servers, observed).flat_map(|process| {
        process.tls.expiring.iter().map(move |due| (due, Some(process.name.as_str())))
    });
    let mut users = BTreeMap::<_, Vec<&str>>::new();
    for (due, user) in reported.chain(observed.expiring_certificates.iter().map(|due| (due, None)))
    {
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

pub(crate) fn reload_failed(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let servers = server_credentials(state, observed);
    let failed =
        running(&servers, observed).filter(|process| !process.tls.reload_failure.is_empty());
    let problems = failed.map(|Reporter { name, tls, .. }| {
        (name.clone(), format!("{}; the previous files stay in use", tls.reload_failure))
    });
    problems.collect()
}

pub(crate) fn renewal_failed(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let servers = server_credentials(state, observed);
    let failed =
        running(&servers, observed).filter(|process| !process.tls.renewal_failure.is_empty());
    failed.map(|process| (process.name.clone(), process.tls.renewal_failure.clone())).collect()
}

/// One finding for all processes that accept plaintext.
pub(crate) fn plaintext_accepted(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let servers = server_credentials(state, observed);
    let permissive = running(&servers, observed).filter(|process| process.tls.accepts_plaintext);
    let names: Vec<_> = permissive.map(|process| process.name.as_str()).take(NAMED_MAX).collect();
    let Some(&first) = names.first() else { return Vec::new() };
    let names = names.join(", ");
    let message =
        format!("plaintext clients have every right; set the TLS mode to require on {names}");
    vec![(first.to_owned(), message)]
}
