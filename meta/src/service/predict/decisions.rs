//! Handlers that list, explain, approve and veto decisions.

use tidewater_proto::rpc;

use crate::{
    consensus::{Consensus, Reply},
    leader::{jobs::await_heartbeats, placement::plan_migration},
    predictor::{account::Account, decide},
    reports::Fleet,
    service::wire::actor,
    state::{
        apply::predict::{find, wrong_status},
        command::Command,
        outcome::Rejected,
        predict::{Op, Status},
    },
    telemetry::Telemetry,
};

type Shown = Reply<rpc::Decision>;

pub(super) async fn list_decisions(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListDecisionsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let wall_ms = consensus.wall_ms();
    let rows = state.predict.decisions.values();
    let decisions = rows.map(|row| Account::new(state, row, wall_ms).summary()).collect();
    Ok(rpc::ListDecisionsReply { decisions })
}

pub(super) async fn get_decision(consensus: &Consensus, request: rpc::DecisionRequest) -> Shown {
    consensus.linearized().await?;
    show(consensus, request.id)
}

pub(super) async fn approve_decision(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    request: rpc::DecisionRequest,
) -> Shown {
    consensus.authoritative().await?;
    let id = request.id;
    let actor = actor(&request.actor);
    let wanted = {
        let state = &consensus.view().state;
        let row = find(state, id)?;
        if let Some(cause) = Account::new(state, row, consensus.wall_ms()).expiry {
            let cause = cause.describe();
            let message = format!("cannot approve decision {id}: it has expired because {cause}");
            return Err(Rejected::conflict(message).into());
        }
        match row.status {
            Status::Pending if !row.recommendation.is_handover() => {
                Some(decide::request(state, &row.recommendation, &actor))
            }
            Status::Pending | Status::Started => None,
            _ => return Err(wrong_status(row, "approve").into()),
        }
    };
    if let Some(wanted) = wanted {
        await_heartbeats(consensus, fleet).await;
        let start = Box::new(plan_migration(consensus, fleet, telemetry, &wanted)?);
        consensus.propose(Command::Predict(Op::Approve { id, start })).await?;
    } else if find(&consensus.view().state, id)?.status == Status::Pending {
        consensus.propose(Command::Predict(Op::ApproveHandover { id, actor })).await?;
    }
    show(consensus, id)
}

pub(super) async fn veto_decision(consensus: &Consensus, request: rpc::DecisionRequest) -> Shown {
    let id = request.id;
    consensus.propose(Command::Predict(Op::Veto { id, actor: actor(&request.actor) })).await?;
    show(consensus, id)
}

fn show(consensus: &Consensus, id: u64) -> Shown {
    let state = &consensus.view().state;
    Ok(Account::new(state, find(state, id)?, consensus.wall_ms()).details())
}
