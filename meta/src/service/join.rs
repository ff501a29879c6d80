//! Handlers for join tokens, and the steps that a joining machine requests.

use std::{net::IpAddr, sync::Arc};

use ring::digest::{SHA256, digest};
use tidewater_proto::{
    feature_level::SEGMENT_PLANNING,
    reason::Reason,
    rpc::{self, join_request::Step},
    tls::{self, join::SEALED_BYTES_MAX},
};
use tonic::Status;

use super::{cluster, enrolment, upgrade};
use crate::{
    consensus::{Consensus, Failure, Reply},
    issuer::Issuing,
    leader::voters,
    state::{
        command::Command,
        join::{Claimant, Digest, Invitation, Op, Stage, TokenRow, enrolment_id, unknown},
        outcome::Rejected,
    },
};

pub(super) async fn create_join_token(
    consensus: &Consensus,
    request: rpc::CreateJoinTokenRequest,
) -> Reply<rpc::JoinToken> {
    let rpc::CreateJoinTokenRequest {
        id,
        name,
        role,
        serial,
        adds_meta_node,
        ttl_ms,
        verifier,
        sealed,
        hosts,
    } = request;
    if !matches!(tls::current(), Ok(Some(_))) {
        return Err(Rejected::conflict("join tokens need a cluster that uses TLS").into());
    }
    let verifier = Digest::try_from(verifier.as_ref())
        .map_err(|_| Failure::Invalid { field: "verifier", reason: "must be a SHA-256 hash" })?;
    if hosts.is_none() && !(1..=SEALED_BYTES_MAX).contains(&sealed.len()) {
        return Err(Failure::Invalid { field: "sealed", reason: "must have 1 byte to 2 MiB" });
    }
    let invitation = Box::new(Invitation { name, role, serial, adds_meta_node, verifier, sealed });
    let op = match hosts {
        Some(wanted) => {
            let terms = enrolment::terms(consensus, &invitation.name, wanted).await?;
            Op::CreateForHosts { id: id.clone(), invitation, ttl_ms, terms }
        }
        None => Op::Create { id: id.clone(), invitation, ttl_ms },
    };
    consensus.propose(Command::Join(op)).await?;
    Ok(describe(consensus, &id, &row(consensus, &id)?))
}

pub(super) async fn list_join_tokens(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::JoinTokenList> {
    consensus.linearized().await?;
    let view = consensus.view();
    view.state.cluster().ok_or(Rejected::NoCluster)?;
    let tokens =
        view.state.security.join.tokens.iter().map(|(id, row)| describe(consensus, id, row));
    let mut tokens: Vec<_> = tokens.collect();
    tokens.sort_by_key(|token| token.expires_ms);
    Ok(rpc::JoinTokenList { tokens })
}

pub(super) async fn delete_join_token(
    consensus: &Consensus,
    request: rpc::JoinTokenRequest,
) -> Reply<rpc::JoinToken> {
    consensus.propose(Command::Join(Op::Delete { id: request.id.clone() })).await?;
    Ok(describe(consensus, &request.id, &row(consensus, &request.id)?))
}

fn row(consensus: &Consensus, id: &str) -> Result<TokenRow, Rejected> {
    let tokens = &consensus.view().state.security.join.tokens;
    tokens.get(&id.to_owned()).cloned().ok_or_else(|| unknown(id))
}

fn describe(consensus: &Consensus, id: &str, row: &TokenRow) -> rpc::JoinToken {
    rpc::JoinToken {
        id: id.to_owned(),
        name: row.invitation.name.clone(),
        role: row.invitation.role.clone(),
        serial: row.invitation.serial.clone(),
        state: row.stage_at(consensus.wall_ms()).name().to_owned(),
        expires_ms: row.expires_ms,
        claimed_from: row
            .claimant
            .as_ref()
            .map(|claimant| claimant.from.clone())
            .unwrap_or_default(),
        meta_id: row.meta_id.unwrap_or_default(),
        remaining: match row.stage_at(consensus.wall_ms()) {
            Stage::Unused => row.hosts.map_or(1, |terms| terms.remaining),
            _ => 0,
        },
    }
}

/// Records that meta node `id` is leaving. A node with an empty disk must never get an id that has voted.
pub(super) async fn retire_meta_id(consensus: &Consensus, id: u64) -> Reply<()> {
    // Removing an old meta node can unblock the raise of the feature level, so this function also runs at the lowest levels.
    let is_possible = consensus.view().state.check_level(SEGMENT_PLANNING).is_ok();
    if is_possible && consensus.check_decides().is_ok() {
        consensus.propose(Command::Join(Op::RetireMetaId { id })).await?;
    }
    Ok(())
}

/// Answers a machine that has no certificate.
pub(crate) async fn answer(
    consensus: &Arc<Consensus>,
    issuing: &Issuing,
    request: rpc::JoinRequest,
    from: IpAddr,
) -> rpc::JoinReply {
    let failure = match perform(consensus, issuing, request, from).await {
        Ok(reply) => return reply,
        Err(failure) => failure,
    };
    let leader = match &failure {
        Failure::NotLeader { leader } => leader.clone().unwrap_or_default(),
        _ => String::new(),
    };
    let reason = failure.reason().name().to_owned();
    let status = Status::from(failure);
    let code = status.code() as i32;
    let message = status.message().to_owned();
    rpc::JoinReply { code, message, leader, reason, ..rpc::JoinReply::default() }
}

fn sha256(bytes: &[u8]) -> Digest {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The id and address of each meta node.
fn members(consensus: &Consensus) -> Vec<(u64, String)> {
    let config = consensus.members();
    config.membership().nodes().map(|(&id, member)| (id, member.addr.clone())).collect()
}

pub(super) fn highest_member(consensus: &Consensus) -> u64 {
    members(consensus).into_iter().map(|(id, _)| id).max().unwrap_or(0)
}

async fn perform(
    consensus: &Arc<Consensus>,
    issuing: &Issuing,
    request: rpc::JoinRequest,
    from: IpAddr,
) -> Reply<rpc::JoinReply> {
    consensus.linearized().await?;
    let claim = sha256(&request.claim);
    let claimant = Claimant { digest: claim, from: from.to_canonical().to_string() };
    // A machine that has already claimed a host token has its own enrolment row, which replaces the token's row.
    let own_id = enrolment_id(&request.id, &claim);
    let mut id = if row(consensus, &own_id).is_ok() { own_id.clone() } else { request.id.clone() };
    let mut certificates = None;
    // Nothing is proposed for a request that cannot succeed, so a stranger cannot grow the log.
    let known = row(consensus, &id)?;
    if known.invitation.verifier != sha256(&request.proof) {
        return Err(unknown(&id).into());
    }
    match (request.step(), known.admit(&id, &claim, consensus.wall_ms())?) {
        (Step::Claim, Stage::Unused | Stage::Joining) if known.hosts.is_some() => {
            certificates = Some(
                Box::pin(enrolment::enrol(consensus, issuing, &request, &known, claimant)).await?,
            );
            id = own_id;
        }
        (Step::Claim, Stage::Unused) => {
            let highest_member = highest_member(consensus);
            let op = Op::Claim { id: id.clone(), claimant, highest_member };
            consensus.propose(Command::Join(op)).await?;
        }
        (Step::AddMetaNode, Stage::Joining) => {
            let refusal = || {
                Rejected::conflict(format!("join token {id} allows no meta node"))
                    .because(Reason::UnusableJoinToken)
            };
            let meta_id = known.meta_id.ok_or_else(refusal)?;
            add_meta_node(consensus, meta_id, &request).await?;
        }
        (Step::Finish, Stage::Joining) => {
            consensus.propose(Command::Join(Op::Finish { id: id.clone(), claim })).await?;
        }
        // The machine that claimed the token is repeating a step that has already succeeded.
        (Step::Claim, Stage::Joining) | (Step::AddMetaNode | Step::Finish, Stage::Used) => {}
        (_, stage) => {
            return Err(Rejected::conflict(format!("join token {id} is {}", stage.name()))
                .because(Reason::UnusableJoinToken)
                .into());
        }
    }
    let TokenRow { invitation, meta_id, .. } = row(consensus, &id)?;
    let cluster = consensus.view().state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone();
    let exposes_metrics = consensus.view().state.monitoring.inventory.exposes_metrics.len() > 0;
    Ok(rpc::JoinReply {
        exposes_metrics,
        sealed: if request.step() == Step::Claim { invitation.sealed } else { String::new() },
        certificates,
        cluster,
        endpoints: members(consensus).into_iter().map(|(_, address)| address).collect(),
        meta_id: meta_id.unwrap_or_default(),
        ..rpc::JoinReply::default()
    })
}

async fn add_meta_node(
    consensus: &Arc<Consensus>,
    id: u64,
    request: &rpc::JoinRequest,
) -> Reply<()> {
    let address = request.meta_address.clone();
    cluster::check_address(&address)?;
    // Otherwise the machine would wait minutes for a learner that cannot catch up.
    if upgrade::level_of(&address).await.is_none() {
        let why = "the leader cannot reach it; check the address and the firewall".to_owned();
        return Err(Failure::NoNewNode { id, address, why });
    }
    let node = rpc::AddMetaNodeRequest { id, address };
    if request.as_learner {
        cluster::add_learner(consensus, node).await?;
    } else {
        cluster::add_meta_node(consensus, node).await?;
    }
    voters::settle(consensus).await;
    Ok(())
}
