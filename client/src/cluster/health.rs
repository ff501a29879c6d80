//! Calls that read the health of the cluster and of its volumes.

super::service_calls! {
    health_client::HealthClient:
    /// Returns the problems that the leader finds in the cluster, with an exact total and up to 100 findings per
    /// code.
    ///
    /// ```no_run
    /// use tidewater_client::{Cluster, MetaError, rpc};
    ///
    /// # async fn example() -> Result<(), MetaError> {
    /// let cluster = Cluster::connect(["meta-1:7400"]).await?;
    /// for group in cluster.get_health(rpc::Empty {}).await?.groups {
    ///     println!("{} ({}): {}", group.code, group.severity().label(), group.total);
    ///     for finding in &group.findings {
    ///         println!("  {}: {}", finding.subject, finding.message);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    get_health(Empty) -> HealthReport;
    /// Returns the health, used space and number of snapshots of every volume, or of one volume with its findings.
    list_volume_health(ListVolumeHealthRequest) -> ListVolumeHealthReply;
}
