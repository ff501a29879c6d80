//! Calls that read the forecast of used space.

super::service_calls! {
    space_client::SpaceClient:
    /// Lists the used space, growth and time to full of each server, each tier and the cluster.
    list_space_forecasts(Empty) -> ListSpaceForecastsReply;
}
