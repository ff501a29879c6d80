//! Calls that read forecasts and control the planner.

super::service_calls! {
    predictions_client::PredictionsClient:
    /// Returns the planner's settings and the state of its models.
    get_predict_status(Empty) -> PredictStatus;
    /// Changes the settings that are present in the request.
    set_predict_settings(SetPredictSettingsRequest) -> PredictStatus;
    /// Makes every model due for training.
    retrain_models(RetrainModelsRequest) -> PredictStatus;
    /// Lets a volume follow its program, or opts it out.
    set_following(SetFollowingRequest) -> Empty;
    /// Returns how near a volume's data is to the host that reads it.
    get_locality(GetVolumeRequest) -> Locality;
    /// Starts a migration towards the host that reads a volume, unless the data is there.
    follow_now(FollowNowRequest) -> FollowNowReply;
    /// Lists the affinity scores of volumes and programs, highest first.
    list_scores(Empty) -> ListScoresReply;
    /// Returns a volume's load history and forecast band.
    get_forecast(GetForecastRequest) -> VolumeForecast;
    /// Lists the accuracy of each model on each series.
    list_backtests(ListBacktestsRequest) -> ListBacktestsReply;
    /// Lists recent decisions with their explanations, oldest first.
    list_decisions(Empty) -> ListDecisionsReply;
    /// Returns one decision with its explanation.
    get_decision(DecisionRequest) -> Decision;
    /// Carries out a pending decision.
    approve_decision(DecisionRequest) -> Decision;
    /// Drops a pending decision, or undoes a started one.
    veto_decision(DecisionRequest) -> Decision;
    /// Returns what the planner has achieved on each of the last days.
    get_predict_report(PredictReportRequest) -> PredictReport;
}
