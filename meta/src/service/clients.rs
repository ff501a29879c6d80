//! Handlers for the records of gateways' clients.

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{SessionId, VolumeId},
    rpc::{self, ClientState},
};

use super::{access, keys};
use crate::{
    consensus::{Consensus, Reply},
    fleet::Millis,
    health::holders::DEAD_AFTER,
    reports::Clients,
    state::{
        ClusterState,
        clients::{Mark, Op, Stage, Update},
        command::Command,
        outcome::Rejected,
    },
};

/// Bounds the work of one request. A gateway sends far fewer marks.
const CHANGES_MAX: usize = 2_048;
/// Time for a gateway that was stopped under a running guest to return. It equals the guests' usual reconnect delay.
const RESTART_TIME: Millis = 600_000;

pub(super) async fn sync_clients(
    consensus: &Consensus,
    clients: &Clients,
    request: rpc::SyncClientsRequest,
) -> Reply<rpc::SyncClientsReply> {
    if request.marks.len() + request.removed.len() > CHANGES_MAX {
        return Err(Rejected::invalid(format!("more than {CHANGES_MAX} marks")).into());
    }
    let term = consensus.authoritative().await?;
    keep_session(consensus, clients, term, &request);
    let name = request.volume.clone();
    let update = parse(request, consensus.wall_ms());
    let (is_accepted, is_change) = {
        let state = &consensus.view().state;
        let stored = state.client_marks(&name);
        (accepts_marks(state, &name), update.applied_to(stored) != stored)
    };
    if is_accepted && is_change {
        consensus.propose(Command::Clients(Op::Update(update))).await?;
    }
    let state = &consensus.view().state;
    let (tenure, token) = state.volume_named(&name).map_or((0, 0), |v| (v.tenure, v.token.0));
    Ok(rpc::SyncClientsReply { is_accepted, marks: describe(state, &name), tenure, token })
}

/// Keeps the gateway's silent attachment from counting as that of a dead host.
fn keep_session(
    consensus: &Consensus,
    clients: &Clients,
    term: u64,
    request: &rpc::SyncClientsRequest,
) {
    let view = consensus.view();
    let Some(row) = view.state.attachments.get(&SessionId(request.kept_session)) else { return };
    if access::program().is_none_or(|program| program.may_use(view.state.volume_name(row.volume))) {
        let now = consensus.now();
        let time = if request.is_stopping { RESTART_TIME } else { DEAD_AFTER };
        clients.holders().activity(term, now).keep(row.session, now + time);
    }
}

/// A read-only grant stores no marks, because they could lock the volume's writers out.
fn accepts_marks(state: &ClusterState, name: &str) -> bool {
    let volume = keys::labelled(state, name).map_or(name, |id| state.volume_name(id));
    state.check_level(RELEASE_0_5).is_ok()
        && access::program().is_none_or(|program| program.may_use(volume))
}

fn parse(request: rpc::SyncClientsRequest, now_ms: u64) -> Update {
    let rpc::SyncClientsRequest { volume, marks, removed, .. } = request;
    let replaced = marks.iter().map(|mark| mark.replaces).filter(|&id| id != 0).collect();
    let parse_mark = |mark: rpc::ClientMark| Mark {
        stage: if mark.state() == ClientState::Current { Stage::Recorded } else { Stage::Stale },
        id: mark.id,
        client: mark.client,
        identity: mark.identity,
        volume: VolumeId(mark.volume_id),
        tenure: mark.tenure,
        snapshot: mark.snapshot,
        size_bytes: mark.size_bytes,
        recorded_ms: now_ms,
    };
    Update { volume, marks: marks.into_iter().map(parse_mark).collect(), replaced, removed }
}

fn describe(state: &ClusterState, name: &str) -> Vec<rpc::ClientMark> {
    let describe_mark = |mark: &Mark| rpc::ClientMark {
        id: mark.id,
        client: mark.client.clone(),
        identity: mark.identity.clone(),
        volume_id: mark.volume.0,
        tenure: mark.tenure,
        snapshot: mark.snapshot,
        size_bytes: mark.size_bytes,
        state: state.client_state(name, mark).into(),
        replaces: 0,
        volume: name.to_owned(),
        recorded_ms: mark.recorded_ms,
    };
    state.client_marks(name).iter().map(describe_mark).collect()
}

pub(super) async fn list_clients(
    consensus: &Consensus,
    rpc::ListClientsRequest { volume }: rpc::ListClientsRequest,
) -> Reply<rpc::ListClientsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    state.check_level(RELEASE_0_5)?;
    let names = state.clients.marks.keys().filter(|name| volume.is_empty() || **name == volume);
    let marks = names
        .flat_map(|name| describe(state, name))
        .filter(|mark| mark.state() != ClientState::Forgotten)
        .map(|mark| rpc::ClientMark { identity: String::new(), ..mark });
    Ok(rpc::ListClientsReply { marks: marks.collect() })
}

pub(super) async fn forget_client(
    consensus: &Consensus,
    rpc::ForgetClientRequest { volume, client }: rpc::ForgetClientRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::Clients(Op::Forget { volume, client })).await
}
