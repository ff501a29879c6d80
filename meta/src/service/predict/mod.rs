//! The `Predictions` gRPC service.

mod decisions;
mod forecasts;
mod status;

use tidewater_proto::rpc::{self, predictions_server};

use self::{
    decisions::{approve_decision, get_decision, list_decisions, veto_decision},
    forecasts::{get_forecast, list_backtests, list_scores},
    status::get_predict_status,
};
use super::unary_service;
use crate::{
    consensus::failure::Failure,
    node::Node,
    predict::affinity::Affinity,
    predictor::models::Models,
    state::{
        command::Command,
        outcome::Rejected,
        predict::{Choices, Mode, Op},
    },
};

pub(super) use self::status::get_predict_report;

unary_service! {
    predictions_server::Predictions, predictions_server::PredictionsServer<Service>;
    get_predict_status(Empty) -> PredictStatus;
    set_predict_settings(SetPredictSettingsRequest) -> PredictStatus;
    retrain_models(RetrainModelsRequest) -> PredictStatus;
    list_scores(Empty) -> ListScoresReply;
    get_forecast(GetForecastRequest) -> VolumeForecast;
    list_backtests(ListBacktestsRequest) -> ListBacktestsReply;
    list_decisions(Empty) -> ListDecisionsReply;
    get_decision(DecisionRequest) -> Decision;
    approve_decision(DecisionRequest) -> Decision;
    veto_decision(DecisionRequest) -> Decision;
}

fn actor(given: &str) -> String {
    if given.is_empty() { "operator" } else { given }.to_owned()
}

fn affinity(terms: Affinity) -> rpc::AffinityScore {
    let Affinity { heat, fit, persistence, locality, resources } = terms;
    rpc::AffinityScore { score: terms.score(), heat, fit, persistence, locality, resources }
}

async fn read_models<T: Send + 'static>(
    node: &Node,
    read: impl FnOnce(&Models) -> T + Send + 'static,
) -> Result<T, Failure> {
    node.predictor.read(read).await.ok_or(Failure::Stopping)
}

async fn set_predict_settings(
    node: &Node,
    request: rpc::SetPredictSettingsRequest,
) -> Result<rpc::PredictStatus, Failure> {
    let parse = |name: &String| {
        let mode = Mode::ALL.into_iter().find(|mode| mode.name() == name);
        mode.ok_or_else(|| Rejected::invalid("the mode must be off, shadow, approve or auto"))
    };
    let choices = Choices {
        mode: request.mode.as_ref().map(parse).transpose()?,
        interval_ms: request.interval_ms,
        cooldown_ms: request.cooldown_ms,
        probation_ms: request.probation_ms,
        budget_bytes_per_day: request.budget_bytes_per_day,
        react_only: request.react_only,
    };
    node.propose(Command::Predict(Op::Set { choices, actor: actor(&request.actor) })).await?;
    get_predict_status(node, rpc::Empty {}).await
}

async fn retrain_models(
    node: &Node,
    request: rpc::RetrainModelsRequest,
) -> Result<rpc::PredictStatus, Failure> {
    node.propose(Command::Predict(Op::Retrain { actor: actor(&request.actor) })).await?;
    get_predict_status(node, rpc::Empty {}).await
}
