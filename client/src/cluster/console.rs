//! Calls with bounded replies, for clients that poll a cluster of any size.

super::service_calls! {
    console_client::ConsoleClient:
    /// Returns the cluster's health findings and present load. Both may be some seconds old.
    get_summary(Empty) -> ClusterSummary;
    /// Returns one page of the volumes, with their health, used space and load.
    search_volumes(SearchVolumesRequest) -> VolumePage;
    /// Returns a volume's findings, the servers that store it, its snapshot schedule and its SLO.
    get_volume_detail(GetVolumeRequest) -> VolumeDetail;
    /// Returns one page of the programs that are registered, attached or profiled.
    search_programs(PageRequest) -> ProgramPage;
    /// Returns one page of the audit trail.
    search_events(SearchEventsRequest) -> EventPage;
    /// Returns each server's measured and forecast utilisation.
    get_outlook(Empty) -> ClusterOutlook;
}
