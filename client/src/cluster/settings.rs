//! Calls that save the cluster's settings, and restore those of a lost cluster.

super::service_calls! {
    settings_client::SettingsClient:
    /// Returns the settings that a backup repository keeps.
    get_settings(GetSettingsRequest) -> ClusterSettings;
    /// Tells the leader whether a repository has the current settings.
    report_settings(SettingsReport) -> Empty;
    /// Lists the volumes and settings that have been restored from another cluster.
    list_restored(ListRestoredRequest) -> ListRestoredReply;
    /// Records that a volume succeeds the one from whose backup it was restored.
    record_restored_volume(RestoredVolume) -> Empty;
    /// Applies a setting of another cluster, unless it has been applied before.
    restore_setting(RestoreSettingRequest) -> Empty;
    /// Records what the restore of another cluster has yet to do.
    record_unrestored(Unrestored) -> Empty;
}
