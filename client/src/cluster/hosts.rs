//! Calls that list hosts, and take them out of service.

super::service_calls! {
    hosts_client::HostsClient:
    /// Returns the host of each chunkserver and meta node.
    get_host_names(HostNamesRequest) -> HostNames;
    /// Lists the hosts with their roles.
    list_hosts(Empty) -> HostList;
    /// Prepares a host to be stopped. Repeat the call until nothing is awaited.
    start_host_maintenance(HostMaintenanceRequest) -> HostProgress;
    /// Returns a host to service. Repeat the call until nothing is awaited.
    end_host_maintenance(HostMaintenanceRequest) -> HostProgress;
    /// Starts to remove the listed processes of a host, unless that would lose data.
    begin_host_removal(Host) -> Empty;
    /// Takes the next steps of a removal. Repeat the call until nothing is awaited.
    continue_host_removal(Host) -> HostProgress;
    /// Keeps the processes that a removal has not yet taken out of the cluster.
    cancel_host_removal(Host) -> Empty;
}
