//! Calls that cap the provisioned size of volumes.

super::service_calls! {
    volumes_client::VolumesClient:
    /// Sets or removes the quota of a name prefix or of the cluster.
    set_quota(SetQuotaRequest) -> Empty;
    /// Lists the quotas with their use, the cluster's first.
    list_quotas(Empty) -> ListQuotasReply;
}
