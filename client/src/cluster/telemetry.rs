//! Calls that read load and its history, and manage service level objectives.

super::service_calls! {
    telemetry_client::TelemetryClient:
    /// Returns the present load of programs, volumes, servers and devices.
    get_load(LoadRequest) -> LoadReply;
    /// Reads time series from the history.
    query_metrics(MetricsQuery) -> MetricsReply;
    /// Reports the resource use of a program instance, and registers the instance if necessary.
    report_resources(ResourceReport) -> ResourceReportReply;
    /// Reports round-trip times, and returns the servers to measure next.
    report_round_trips(RoundTripReport) -> RoundTripReportReply;
    /// Sets targets of a volume's or program's SLO.
    set_slo(SetSloRequest) -> Slo;
    /// Lists all SLOs with the present load.
    list_slos(Empty) -> ListSlosReply;
    /// Removes an SLO.
    clear_slo(ClearSloRequest) -> Empty;
}
