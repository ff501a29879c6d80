//! Calls for rolling upgrades.

super::service_calls! {
    upgrades_client::UpgradesClient:
    /// Returns the cluster's feature level and the level that each server supports.
    get_upgrade_status(Empty) -> UpgradeStatus;
    /// Raises the feature level once every server supports it.
    finalize_upgrade(Empty) -> UpgradeStatus;
}
