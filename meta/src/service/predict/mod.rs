//! The `Predictions` gRPC service.

mod decisions;
mod forecasts;
mod locality;
mod score;
mod status;

use tidewater_proto::rpc::{self, predictions_server};

use self::{
    decisions::{approve_decision, get_decision, list_decisions, veto_decision},
    forecasts::{get_forecast, list_backtests, list_scores},
    locality::{follow_now, get_locality},
    status::{get_predict_report, get_predict_status},
};
use super::{space, unary_service, wire::actor};
use crate::{
    consensus::{Consensus, Failure, Reply},
    predictor::{Predictor, models::Models},
    state::{
        command::Command,
        outcome::Rejected,
        predict::{Choices, Mode, Op},
    },
};

unary_service! {
    predictions_server::Predictions, predictions_server::PredictionsServer<Service>;
    get_predict_status(consensus, predictor; Empty) -> PredictStatus;
    set_predict_settings(consensus, predictor; SetPredictSettingsRequest) -> PredictStatus;
    retrain_models(consensus, predictor; RetrainModelsRequest) -> PredictStatus;
    set_following(consensus; SetFollowingRequest) -> Empty;
    get_locality(consensus, fleet, telemetry, predictor; GetVolumeRequest) -> Locality;
    follow_now(consensus, fleet, telemetry, predictor, jobs; FollowNowRequest) -> FollowNowReply;
    list_scores(consensus, predictor; Empty) -> ListScoresReply;
    get_forecast(consensus, predictor, tiering; GetForecastRequest) -> VolumeForecast;
    list_backtests(consensus, predictor; ListBacktestsRequest) -> ListBacktestsReply;
    list_decisions(consensus; Empty) -> ListDecisionsReply;
    get_decision(consensus; DecisionRequest) -> Decision;
    approve_decision(consensus, fleet, telemetry; DecisionRequest) -> Decision;
    veto_decision(consensus; DecisionRequest) -> Decision;
    get_predict_report(consensus; PredictReportRequest) -> PredictReport;
    list_space_forecasts(consensus, fleet; Empty) -> ListSpaceForecastsReply in space;
}

async fn read_models<T: Send + 'static>(
    predictor: &Predictor,
    read: impl FnOnce(&Models) -> T + Send + 'static,
) -> Reply<T> {
    predictor.read(read).await.ok_or(Failure::Stopping)
}

async fn set_predict_settings(
    consensus: &Consensus,
    predictor: &Predictor,
    request: rpc::SetPredictSettingsRequest,
) -> Reply<rpc::PredictStatus> {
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
    consensus.propose(Command::Predict(Op::Set { choices, actor: actor(&request.actor) })).await?;
    get_predict_status(consensus, predictor, rpc::Empty {}).await
}

async fn set_following(
    consensus: &Consensus,
    request: rpc::SetFollowingRequest,
) -> Reply<rpc::Empty> {
    let actor = actor(&request.actor);
    let rpc::SetFollowingRequest { volume, follows, .. } = request;
    consensus.execute(Command::Predict(Op::SetFollowing { volume, follows, actor })).await
}

async fn retrain_models(
    consensus: &Consensus,
    predictor: &Predictor,
    request: rpc::RetrainModelsRequest,
) -> Reply<rpc::PredictStatus> {
    consensus.propose(Command::Predict(Op::Retrain { actor: actor(&request.actor) })).await?;
    get_predict_status(consensus, predictor, rpc::Empty {}).await
}
