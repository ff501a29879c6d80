//! Host tokens: each machine that presents one chooses a name, and has its own keys certified.

use std::collections::BTreeMap;

use tidewater_proto::{
    reason::Reason,
    rpc,
    tls::{
        Identity, Role,
        pki::{Line, Terms},
    },
};

use super::certificates::{check_certified, rows_where};
use crate::{
    consensus::{Consensus, Failure, Reply},
    issuer::{IssuerChain, Issuing, credentials, now_seconds, published, signing},
    state::{
        certificates::LineRow,
        command::Command,
        join::{Claimant, HostTerms, Op, Stage, TokenRow, enrolment_id},
        outcome::Rejected,
    },
};

/// Checks the terms of a new token for `name`, which is empty if the hosts name themselves.
pub(super) async fn terms(
    consensus: &Consensus,
    name: &str,
    wanted: rpc::HostTokenTerms,
) -> Reply<HostTerms> {
    check_certified()?;
    consensus.linearized().await?;
    IssuerChain::of(&consensus.view().state)?;
    let rpc::HostTokenTerms { count, lifetime_seconds, server_only, rejoins } = wanted;
    let is_host = consensus.view().state.has_host(name);
    if rejoins && !is_host && rows_where(consensus, |_, row| row.name == name).is_empty() {
        return Err(Rejected::not_found(format!("there is no host {name:?}")).into());
    }
    if !rejoins && !name.is_empty() {
        check_name_is_free(consensus, name, None)?;
    }
    let lifetime_seconds = match lifetime_seconds {
        1.. => lifetime_seconds,
        _ => credentials()?.chain()[0].validity().lifetime,
    };
    Ok(HostTerms { remaining: count, lifetime_seconds, server_only, rejoins })
}

/// Fails if a host or a certificate has `name`. `own` is the certificate line of a machine that repeats its claim, and
/// whose servers may already run.
fn check_name_is_free(
    consensus: &Consensus,
    name: &str,
    own: Option<Line>,
) -> Result<(), Rejected> {
    let check_no_host = |name: &str| {
        if !consensus.view().state.has_host(name) {
            return Ok(());
        }
        Err(Rejected::conflict(format!(
            "the cluster already has a host {name:?}; choose another name, remove that host, or give it new \
             certificates with `tidewater join-token create {name} --rejoin`"
        )))
    };
    if own.is_none() {
        check_no_host(name)?;
    }
    let lists = published(&consensus.view().state)?;
    let now = now_seconds(consensus);
    let namesakes = rows_where(consensus, |line, row| {
        let is_valid = row.until_seconds >= now && !lists.names_line(line);
        is_valid && Some(line) != own && row.name.eq_ignore_ascii_case(name) && row.host().is_none()
    });
    let Some(row) = namesakes.values().next() else { return Ok(()) };
    // The certificate may belong to a host whose name differs only in letter case. Do not advise revoking it, which
    // would stop that host.
    check_no_host(&row.name)?;
    Err(Rejected::conflict(format!(
        "the name {name:?} belongs to another certificate; choose another name, or run `tidewater cert revoke {}`",
        row.name
    )))
}

/// Derives the certificate line from the claim, so that a machine that repeats its claim with new keys does not create
/// a second line.
fn line(enrolment: &str, role: Role) -> Line {
    Line::of(role.name().as_bytes(), enrolment.as_bytes())
}

/// The contents of the certificates that the token allows and the machine requests.
fn requested(
    consensus: &Consensus,
    id: &str,
    terms: HostTerms,
    host: &rpc::Enrolment,
) -> Reply<BTreeMap<Role, LineRow>> {
    let mut keys = vec![(Role::Server, &host.server_key)];
    if !terms.server_only && !host.admin_key.is_empty() {
        keys.extend([(Role::Admin, &host.admin_key), (Role::Viewer, &host.console_key)]);
    }
    let mut rows = BTreeMap::new();
    for (role, key) in keys {
        let mut renewal = Terms::default();
        renewal.host = (role != Role::Server).then(|| line(id, Role::Server));
        if terms.rejoins {
            let lists = published(&consensus.view().state)?;
            let earlier = rows_where(consensus, |other, row| {
                row.name == host.name
                    && row.role() == Some(role)
                    && other != line(id, role)
                    && !lists.names_replaced(other)
            });
            renewal.replaces = earlier.into_keys().collect();
        }
        let row = LineRow {
            name: host.name.clone(),
            uris: renewal.uris(&Identity::new(host.name.clone(), role, Vec::new())),
            hosts: if role == Role::Admin { Vec::new() } else { host.hosts.clone() },
            public_key: key.to_vec(),
            ..LineRow::default()
        };
        signing::check(&row)?;
        rows.insert(role, row);
    }
    Ok(rows)
}

/// Admits a machine that has proved that it holds the token, and issues its certificates. `known` is the row of the
/// token, or of the machine's enrolment if it repeats its claim.
pub(super) async fn enrol(
    consensus: &Consensus,
    issuing: &Issuing,
    request: &rpc::JoinRequest,
    known: &TokenRow,
    claimant: Claimant,
) -> Reply<rpc::HostCertificates> {
    let (Some(terms), Some(host)) = (known.hosts, &request.enrolment) else {
        return Err(Failure::Invalid {
            field: "enrolment",
            reason: "this token needs a newer `tidewater join`",
        });
    };
    let id = enrolment_id(&request.id, &claimant.digest);
    let server_line = line(&id, Role::Server);
    // Holding the issuer's lock also keeps two machines from taking the same name.
    let turn = issuing.turn(consensus).await?;
    if published(&consensus.view().state)?.names_line(server_line) {
        return Err(Rejected::conflict("this machine's certificate has been revoked")
            .because(Reason::UnusableJoinToken)
            .into());
    }
    if !terms.rejoins {
        check_name_is_free(
            consensus,
            &host.name,
            (known.stage == Stage::Joining).then_some(server_line),
        )?;
    }
    let rows = requested(consensus, &id, terms, host)?;
    let op = Op::Enrol {
        id: request.id.clone(),
        name: host.name.clone(),
        serial: hex::encode(server_line.serial([0; 5])),
        claimant,
        highest_member: super::join::highest_member(consensus),
    };
    consensus.propose(Command::Join(op)).await?;
    let mut chains = BTreeMap::new();
    // The server's record comes first, because it reserves the name.
    for (role, row) in rows.into_iter().rev() {
        chains.insert(role, turn.issue(line(&id, role), row, terms.lifetime_seconds).await?);
    }
    Ok(rpc::HostCertificates {
        trusted: turn.chain.trusted_pem()?,
        server: chains.remove(&Role::Server).unwrap_or_default(),
        admin: chains.remove(&Role::Admin).unwrap_or_default(),
        console: chains.remove(&Role::Viewer).unwrap_or_default(),
    })
}
