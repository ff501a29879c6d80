//! Calls for rolling upgrades and health warnings.

super::service_calls! {
    upgrades_client::UpgradesClient:
    /// Returns the cluster's feature level and the level that each server supports.
    get_upgrade_status(Empty) -> UpgradeStatus;
    /// Raises the feature level once every server supports it.
    finalize_upgrade(Empty) -> UpgradeStatus;
}

super::service_calls! {
    warnings_client::WarningsClient:
    /// Lists the health warnings that the leader has raised.
    list_warnings(Empty) -> ListWarningsReply;
}
