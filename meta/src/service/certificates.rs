//! The `Certificates` gRPC service, which also serves join tokens and console logins.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::MetaId,
    rpc::{self, certificates_server},
    tls::{
        Role,
        pki::{Certificate, Line, Revocations, Terms, serial_number},
    },
};
use tokio::sync::Mutex;

use super::{
    access::caller_chain, certificate_holders::list_certificate_holders, join, logins,
    revocations::publish_revocations, unary_service,
};
use crate::{
    consensus::{Consensus, Failure, Reply, caller::caller},
    issuer::{IssuerChain, Issuing, Turn, credentials, custody, now_seconds, published, signing},
    state::{
        certificates::{LineRow, Op},
        command::Command,
        outcome::Rejected,
    },
};

/// Bounds the signatures that one request can make the leader check.
const CHAIN_LINKS_MAX: usize = 8;
/// Processes renew with at most 60 % of the lifetime left. The difference allows for small clock errors.
const DUE_PERCENT_LEFT: i64 = 66;

unary_service! {
    certificates_server::Certificates, certificates_server::CertificatesServer<Service>;
    set_issuer(consensus; CertificateChain) -> Empty;
    get_issuer(consensus; Empty) -> IssuerStatus;
    issue_certificate(consensus, issuing, publishing; IssueCertificateRequest) -> CertificateChain;
    renew_certificate(consensus, issuing, publishing; RenewCertificateRequest) -> CertificateChain;
    list_certificates(consensus; Empty) -> CertificateList;
    revoke_certificates(consensus, issuing, publishing; RevokeCertificatesRequest) -> CertificateList;
    list_certificate_holders(consensus, clients; RevokeCertificatesRequest) -> CertificateHolders;
    offer_issuer_key(consensus, issuing; OfferIssuerKeyRequest) -> OfferIssuerKeyReply;
    sign_recorded(consensus, issuing; SignRecordedRequest) -> SignRecordedReply;
    create_join_token(consensus; CreateJoinTokenRequest) -> JoinToken in join;
    list_join_tokens(consensus; Empty) -> JoinTokenList in join;
    delete_join_token(consensus; JoinTokenRequest) -> JoinToken in join;
    create_login_link(consensus, links; CreateLoginLinkRequest) -> LoginLink in logins;
    redeem_login_link(consensus, issuing, links; RedeemLoginLinkRequest) -> ConsoleLogin in logins;
    record_console_action(consensus; RecordConsoleActionRequest) -> Empty in logins;
}

async fn set_issuer(consensus: &Consensus, request: rpc::CertificateChain) -> Reply<rpc::Empty> {
    let chain = IssuerChain::parse(&request.pem)?;
    consensus.linearized().await?;
    let links = chain.links();
    let roots = credentials()?.roots();
    let is_linked = links.windows(2).all(|pair| pair[0].is_issued_by(&pair[1]));
    if !is_linked || !links.iter().any(|link| roots.iter().any(|root| link.is_issued_by(root))) {
        return Err(Rejected::invalid(format!(
            "the cluster does not trust {}",
            chain.parent().name
        ))
        .into());
    }
    if chain.expires_seconds() <= now_seconds(consensus)
        || published(&consensus.view().state)?.revokes(links)
    {
        return Err(Rejected::invalid("the issuer has expired or been revoked").into());
    }
    // Encoding the chain again keeps any key in the request out of the log.
    let op = Op::SetIssuer {
        name: chain.own().name.clone(),
        chain: links.iter().map(Certificate::pem).collect(),
    };
    consensus.execute(Command::Certificates(op)).await
}

async fn get_issuer(consensus: &Consensus, _: rpc::Empty) -> Reply<rpc::IssuerStatus> {
    consensus.linearized().await?;
    let Ok(issuer) = IssuerChain::of(&consensus.view().state) else {
        return Ok(rpc::IssuerStatus::default());
    };
    let holders = custody::holders(consensus).await;
    let chain = issuer.links().iter().map(Certificate::pem).collect();
    Ok(rpc::IssuerStatus { chain, holders, trusted: issuer.trusted_pem()? })
}

async fn offer_issuer_key(
    consensus: &Consensus,
    issuing: &Issuing,
    request: rpc::OfferIssuerKeyRequest,
) -> Reply<rpc::OfferIssuerKeyReply> {
    Ok(rpc::OfferIssuerKeyReply { state: issuing.key.accept(consensus, request).await?.into() })
}

async fn sign_recorded(
    consensus: &Consensus,
    issuing: &Issuing,
    request: rpc::SignRecordedRequest,
) -> Reply<rpc::SignRecordedReply> {
    Ok(rpc::SignRecordedReply {
        pem: signing::sign_recorded(consensus, &issuing.key, &request).await?,
    })
}

/// A cluster that still accepts plaintext must not give lasting credentials to an unknown caller. Nor may a console
/// login obtain credentials that outlast it.
pub(super) fn check_certified() -> Result<(), Rejected> {
    if caller_chain().first().is_some_and(|leaf| leaf.terms().login_of.is_some()) {
        return Err(Rejected::conflict("a console login cannot issue credentials"));
    }
    caller()
        .map(drop)
        .ok_or_else(|| Rejected::conflict("this request needs an admin's certificate"))
}

async fn issue_certificate(
    consensus: &Consensus,
    issuing: &Issuing,
    publishing: &Mutex<()>,
    request: rpc::IssueCertificateRequest,
) -> Reply<rpc::CertificateChain> {
    let rpc::IssueCertificateRequest { name, uris, hosts, public_key, lifetime_seconds } = request;
    check_certified()?;
    if lifetime_seconds < 1 {
        return Err(Failure::Invalid { field: "lifetime_seconds", reason: "must be positive" });
    }
    let turn = issuing.turn(consensus).await?;
    // The key is new, so a repeated request finds the record of its first attempt.
    let line = Line::of(name.as_bytes(), &public_key);
    let replaced = Terms::from_uris(&uris).replaces;
    let row = LineRow { name, uris, hosts, public_key: public_key.to_vec(), ..LineRow::default() };
    let pem = turn.renew(line, row, lifetime_seconds).await?;
    stop_renewals(consensus, &turn, publishing, replaced).await?;
    Ok(rpc::CertificateChain { pem, trusted: turn.chain.trusted_pem()? })
}

/// Publishes that `lines` were replaced. Like a revocation, that survives a restore of the metadata.
async fn stop_renewals(
    consensus: &Consensus,
    turn: &Turn<'_>,
    publishing: &Mutex<()>,
    mut lines: Vec<Line>,
) -> Reply<()> {
    if lines.is_empty() {
        return Ok(());
    }
    let lists = published(&consensus.view().state)?;
    lines.retain(|&line| !lists.names_replaced(line));
    publish(consensus, turn, publishing, lines.into_iter().map(Line::replacement_entry).collect())
        .await
}

async fn publish(
    consensus: &Consensus,
    turn: &Turn<'_>,
    publishing: &Mutex<()>,
    serials: Vec<Vec<u8>>,
) -> Reply<()> {
    if serials.is_empty() {
        return Ok(());
    }
    let _one_list = turn.lists.lock().await;
    let list = turn.list(serials).await?;
    if publish_revocations(consensus, publishing, list).await?.ignored.is_empty() {
        return Ok(());
    }
    Err(Rejected::conflict(
        "the cluster no longer trusts its issuer; run `tidewater cert delegate` again",
    )
    .into())
}

pub(super) fn parse_chain(pem: &str) -> Reply<Vec<Certificate>> {
    let chain =
        Certificate::parse_chain(pem.as_bytes()).filter(|chain| chain.len() <= CHAIN_LINKS_MAX);
    chain.ok_or(Failure::Invalid { field: "chain", reason: "must have 1 to 8 PEM certificates" })
}

/// The cluster's chunkservers and meta nodes, as [`LineRow::users`] names them.
fn servers(consensus: &Consensus) -> BTreeSet<String> {
    let members = consensus.members();
    let meta_nodes = members.membership().nodes().map(|(&id, _)| MetaId(id).to_string());
    consensus.view().state.servers.keys().map(ToString::to_string).chain(meta_nodes).collect()
}

/// Checks that a chain is valid, and is the caller's or that of the caller's host. Returns its contents.
///
/// The caller need not prove that it has the key, because a renewal is useless without that key.
fn presented(
    consensus: &Consensus,
    chain: &[Certificate],
    users: Vec<String>,
) -> Result<LineRow, Rejected> {
    let identity = credentials()?.verify(chain).map_err(Rejected::conflict)?;
    let leaf = &chain[0];
    let is_entitled = caller().is_some_and(|caller| {
        let is_its_host = caller.role == Role::Server && leaf.terms().host.is_some();
        caller.name == identity.name && (caller.role == identity.role || is_its_host)
    });
    if !is_entitled {
        return Err(Rejected::conflict(format!("only {identity} may renew this certificate")));
    }
    let known = if identity.role == Role::Server { servers(consensus) } else { BTreeSet::new() };
    Ok(LineRow {
        name: identity.name,
        uris: leaf.uris(),
        hosts: leaf.hosts(),
        public_key: leaf.x509().public_key().raw.to_vec(),
        serial: leaf.serial.clone(),
        from_seconds: leaf.from,
        until_seconds: leaf.until,
        users: users.into_iter().filter(|user| known.contains(user)).collect(),
    })
}

async fn renew_certificate(
    consensus: &Consensus,
    issuing: &Issuing,
    publishing: &Mutex<()>,
    request: rpc::RenewCertificateRequest,
) -> Reply<rpc::CertificateChain> {
    let chain = parse_chain(&request.chain)?;
    let turn = issuing.turn_of(consensus, chain[0].line()).await?;
    let row = presented(consensus, &chain, request.users)?;
    turn.chain.check_covers(&chain)?;
    let leaf = &chain[0];
    let line = leaf.line();
    if request.report_only {
        let known =
            consensus.view().state.security.certificates.lines.get(&line.to_string()).cloned();
        match known {
            Some(known)
                if known.users.is_superset(&row.users) && known.until_seconds >= leaf.until => {}
            // The record already has a later expiry, perhaps because a copy of the TLS directory was renewed. Update
            // only its users.
            Some(known) if known.until_seconds >= leaf.until => {
                turn.record(line, LineRow { users: row.users, ..known }).await?;
            }
            _ => turn.record(line, row).await?,
        }
        stop_renewals(consensus, &turn, publishing, leaf.terms().replaces).await?;
        return Ok(rpc::CertificateChain::default());
    }
    let lists = published(&consensus.view().state)?;
    check_renewable(&chain, &turn.chain, &lists, now_seconds(consensus))
        .map_err(Rejected::conflict)?;
    // A process whose clock is wrong would find the new certificate due as well, and renew it every second.
    if request.only_if_due && !leaf.validity().is_due(now_seconds(consensus), DUE_PERCENT_LEFT) {
        let reason =
            "it is due by this host's clock, but not by the meta leader's; correct the wrong clock";
        return Err(Rejected::conflict(reason).into());
    }
    stop_renewals(consensus, &turn, publishing, leaf.terms().replaces).await?;
    let pem = turn.renew(line, row, leaf.validity().lifetime).await?;
    Ok(rpc::CertificateChain { pem, trusted: turn.chain.trusted_pem()? })
}

fn check_renewable(
    chain: &[Certificate],
    issuer: &IssuerChain,
    lists: &Revocations,
    now_seconds: i64,
) -> Result<(), &'static str> {
    let leaf = &chain[0];
    if lists.revokes(chain) {
        Err("the certificate has been revoked")
    } else if lists.names_replaced(leaf.line()) {
        Err("the certificate has been replaced by a reissued one; install that one")
    } else if !leaf.is_renewable() {
        Err("the certificate is a person's admin certificate, or was issued with --no-renew")
    } else if issuer.expires_seconds() <= leaf.until && leaf.from <= now_seconds {
        Err(
            "the issuer expires no later than the certificate; renew the CA, and run `tidewater cert delegate` again",
        )
    } else {
        Ok(())
    }
}

pub(super) fn describe(
    line: Line,
    row: &LineRow,
    lists: &Revocations,
    now_seconds: i64,
) -> rpc::IssuedCertificate {
    let terms = Terms::from_uris(&row.uris);
    let mut lines = [Some(line), terms.host, terms.login_of].into_iter().flatten();
    let state = if lines.any(|line| lists.names_line(line)) {
        "revoked"
    } else if row.until_seconds < now_seconds {
        "expired"
    } else if lists.names_replaced(line) {
        "replaced"
    } else {
        "valid"
    };
    rpc::IssuedCertificate {
        name: row.name.clone(),
        role: row.role().map_or("unknown", Role::name).to_owned(),
        serial: hex::encode(&row.serial),
        state: state.to_owned(),
        expires_seconds: row.until_seconds,
        uris: row.uris.clone(),
        users: row.users.iter().cloned().collect(),
        line: line.to_string(),
    }
}

fn describe_all(
    consensus: &Consensus,
    rows: &BTreeMap<Line, LineRow>,
) -> Reply<rpc::CertificateList> {
    let lists = published(&consensus.view().state)?;
    let now = now_seconds(consensus);
    let mut certificates: Vec<_> =
        rows.iter().map(|(&line, row)| describe(line, row, &lists, now)).collect();
    certificates.sort_by_cached_key(|listed| {
        (listed.name.clone(), listed.role.clone(), listed.expires_seconds)
    });
    Ok(rpc::CertificateList { certificates })
}

pub(super) fn rows_where(
    consensus: &Consensus,
    wanted: impl Fn(Line, &LineRow) -> bool,
) -> BTreeMap<Line, LineRow> {
    let view = consensus.view();
    let rows = view.state.security.certificates.rows().filter(|(line, row)| wanted(*line, row));
    rows.map(|(line, row)| (line, row.clone())).collect()
}

async fn list_certificates(consensus: &Consensus, _: rpc::Empty) -> Reply<rpc::CertificateList> {
    consensus.linearized().await?;
    IssuerChain::of(&consensus.view().state)?;
    let now = now_seconds(consensus);
    describe_all(consensus, &rows_where(consensus, |_, row| row.is_listed(now)))
}

/// The lines that a request revokes. One that is not on record gets a row with only its serial number.
fn select(
    consensus: &Consensus,
    issuer: &IssuerChain,
    request: &rpc::RevokeCertificatesRequest,
) -> Reply<BTreeMap<Line, LineRow>> {
    let mut serials = Vec::new();
    if !request.serial.is_empty() {
        serials.push(serial_number(&request.serial));
    }
    if !request.chain.is_empty() {
        let chain = parse_chain(&request.chain)?;
        issuer.check_covers(&chain)?;
        serials.push(chain[0].serial.clone());
    }
    if serials.contains(&issuer.own().serial) {
        return Err(Rejected::conflict("the issuer cannot revoke itself; give --ca").into());
    }
    let mut selected = BTreeMap::new();
    for serial in serials {
        selected.insert(
            Line::of(&issuer.parent().subject, &serial),
            LineRow { serial, ..LineRow::default() },
        );
    }
    let leaving: BTreeSet<_> = request.users.iter().cloned().collect();
    let staying = &servers(consensus) - &leaving;
    let recorded = rows_where(consensus, |line, row| {
        let is_leaving = !row.users.is_disjoint(&leaving) && row.users.is_disjoint(&staying);
        is_leaving || row.name == request.name || selected.contains_key(&line)
    });
    selected.extend(recorded);
    let companions =
        rows_where(consensus, |_, row| row.host().is_some_and(|host| selected.contains_key(&host)));
    selected.extend(companions);
    Ok(selected)
}

pub(crate) async fn revoke_certificates(
    consensus: &Consensus,
    issuing: &Issuing,
    publishing: &Mutex<()>,
    request: rpc::RevokeCertificatesRequest,
) -> Reply<rpc::CertificateList> {
    consensus.linearized().await?;
    let is_by_operator =
        !(request.name.is_empty() && request.serial.is_empty() && request.chain.is_empty());
    if !is_by_operator && !consensus.view().state.security.certificates.has_issuer() {
        return Ok(rpc::CertificateList::default());
    }
    let turn = issuing.turn(consensus).await?;
    let selected = select(consensus, &turn.chain, &request)?;
    let lists = published(&consensus.view().state)?;
    let mut serials = Vec::new();
    for (&line, row) in &selected {
        if !lists.names_line(line) {
            // QEMU and earlier releases cannot revoke by certificate line, but do recognise the line's latest serial number.
            let is_member = Line::embedded(&row.serial).is_some();
            serials.push(if is_member { row.serial.clone() } else { line.serial([0; 5]) });
        }
    }
    publish(consensus, &turn, publishing, serials).await?;
    describe_all(consensus, &selected)
}
