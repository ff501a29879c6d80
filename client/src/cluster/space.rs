//! Calls that read the forecast of used space.

super::service_calls! {
    predictions_client::PredictionsClient:
    /// Lists the used space, growth and time to full of each server, each tier and the cluster.
    list_space_forecasts(Empty) -> ListSpaceForecastsReply;
}
