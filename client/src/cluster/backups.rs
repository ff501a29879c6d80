//! Calls that keep the cluster informed of backups. `list_volume_health` returns what it has recorded.

super::service_calls! {
    backups_client::BackupsClient:
    /// Records a complete backup as its volume's last, unless one of a later snapshot is recorded. Needs feature
    /// level 2.
    record_backup(RecordBackupRequest) -> Empty;
    /// Sets or clears the interval at which a volume's backups are expected. Needs feature level 2.
    expect_backups(ExpectBackupsRequest) -> Empty;
}
