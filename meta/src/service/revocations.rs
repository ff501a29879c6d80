//! The `Revocations` gRPC service.

use std::time::Duration;

use futures::future::join_all;
use tidewater_proto::{
    ids::MetaId,
    reason::Reason,
    rpc::{self, revocations_server},
    tls::{
        self, Credentials,
        pki::{Certificate, PUBLISHED_BYTES_MAX, Revocations, published_hash},
    },
};
use tokio::{net::TcpStream, time::timeout};

use super::{access::caller_chain, unary_service};
use crate::{
    consensus::{Consensus, Reply, caller::caller},
    reports::Clients,
    state::{
        command::Command,
        outcome::Rejected,
        revocations::{Publish, Published},
    },
};

/// Below the time for which a client waits for the leader's answer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1_500);

unary_service! {
    revocations_server::Revocations, revocations_server::RevocationsServer<Service>;
    publish_revocations(consensus, publishing; PublishRevocationsRequest) -> PublishRevocationsReply;
    sync_revocations(consensus, clients; SyncRevocationsRequest) -> SyncRevocationsReply;
}

async fn sync_revocations(
    consensus: &Consensus,
    clients: &Clients,
    request: rpc::SyncRevocationsRequest,
) -> Reply<rpc::SyncRevocationsReply> {
    consensus.linearized().await?;
    if let Some(report) = request.process {
        let name = caller().map(|who| who.name.clone()).unwrap_or_default();
        let certificate = rpc::PresentedCertificate::of(name, &caller_chain());
        let caller = caller().map_or_else(|| "plaintext".to_owned(), |who| who.to_string());
        clients.processes().heard(caller, certificate, report, consensus.now());
    }
    let has_issuer = consensus.view().state.security.certificates.has_issuer();
    let lists = &consensus.view().state.security.revocations;
    let pem = if lists.hash() == request.hash { "" } else { lists.pem() };
    Ok(rpc::SyncRevocationsReply { hash: lists.hash(), pem: pem.to_owned(), has_issuer })
}

pub(super) async fn publish_revocations(
    consensus: &Consensus,
    publishing: &tokio::sync::Mutex<()>,
    request: rpc::PublishRevocationsRequest,
) -> Reply<rpc::PublishRevocationsReply> {
    check_size(&request.pem)?;
    let offered = Revocations::parse(request.pem.as_bytes()).map_err(Rejected::invalid)?;
    if offered.is_empty() {
        return Err(Rejected::invalid("the request holds no revocation list").into());
    }
    // Concurrent publications would refuse each other.
    let _turn = publishing.lock().await;
    consensus.linearized().await?;
    let Ok(Some(credentials)) = tls::current() else {
        return Err(Rejected::conflict("the meta leader does not use TLS").into());
    };
    let stored = consensus.view().state.security.revocations.pem().to_owned();
    let before = Revocations::parse(stored.as_bytes()).map_err(Rejected::invalid)?;
    let (trusted, ignored) = credentials.trusted(offered);
    let (was_revoked, _) = before.digest();
    if trusted.missing_from(&before).is_empty() {
        return Ok(rpc::PublishRevocationsReply { revoked: was_revoked, added: 0, ignored });
    }
    let mut after = before.clone();
    after.merge(&trusted);
    let added = after.digest().0.saturating_sub(was_revoked);
    if after.pem().len() > PUBLISHED_BYTES_MAX {
        // The lists of a retired CA are kept for as long as they fit, in case some process still trusts it.
        after = credentials.trusted(after).0;
    }
    let pem = after.pem();
    let (revoked, _) = after.digest();
    check_size(&pem)?;
    check_quorum(consensus, &credentials, &after).await?;
    let lists = Published { hash: published_hash(&pem), pem, revoked };
    let expected_hash = published_hash(&stored);
    consensus.propose(Command::PublishRevocations(Publish { expected_hash, lists })).await?;
    Ok(rpc::PublishRevocationsReply { revoked, added, ignored })
}

fn check_size(pem: &str) -> Result<(), Rejected> {
    if pem.len() <= PUBLISHED_BYTES_MAX {
        return Ok(());
    }
    Err(Rejected::invalid(format!(
        "the revocation lists would take {} KiB, and a cluster stores at most {} KiB; copy them to each TLS \
         directory instead, or replace the CA",
        pem.len().div_ceil(1 << 10),
        PUBLISHED_BYTES_MAX >> 10
    )))
}

/// Refuses lists that revoke a voter's current certificate, unless a majority of responsive voters remains.
async fn check_quorum(
    consensus: &Consensus,
    credentials: &Credentials,
    lists: &Revocations,
) -> Result<(), Rejected> {
    let members = consensus.members();
    let voters: Vec<_> = members.membership().voter_ids().collect();
    let mut probes = Vec::new();
    for (&id, member) in members.membership().nodes().filter(|(id, _)| voters.contains(id)) {
        let address = consensus.peers.address(id, &member.addr);
        probes.push(async move {
            let chain = if id == consensus.id {
                Some(credentials.chain())
            } else {
                timeout(HANDSHAKE_TIMEOUT, chain_at(credentials, &address)).await.ok().flatten()
            };
            (MetaId(id), chain.map(|chain| lists.revokes(&chain)))
        });
    }
    let verdicts = join_all(probes).await;
    let with = |wanted: Option<bool>| -> Vec<String> {
        verdicts.iter().filter(|(_, got)| *got == wanted).map(|(id, _)| id.to_string()).collect()
    };
    let revoked = with(Some(true));
    let remaining = with(Some(false)).len();
    if revoked.is_empty() || remaining > voters.len() / 2 {
        return Ok(());
    }
    Err(Rejected::conflict(format!(
        "the lists revoke the current certificate of {}, which would leave {remaining} of {} meta nodes and no \
         quorum; issue new certificates to these meta nodes, then publish again",
        revoked.join(", "),
        voters.len()
    )).because(Reason::QuorumLockout))
}

/// The certificate chain that the server at `address` presents, if it is valid.
async fn chain_at(credentials: &Credentials, address: &str) -> Option<Vec<Certificate>> {
    let socket = TcpStream::connect(address).await.ok()?;
    Some(credentials.connect(socket).await.ok()?.peer_chain().to_vec())
}
