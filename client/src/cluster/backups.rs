//! Calls that keep the cluster informed of backups. `list_volume_health` returns what it has recorded.

super::service_calls! {
    backups_client::BackupsClient:
    /// Records a complete backup as its volume's last, unless one of a later snapshot is recorded.
    record_backup(RecordBackupRequest) -> Empty;
    /// Reports why a backup has failed, for the findings about late backups.
    report_backup_failure(BackupFailure) -> Empty;
    /// Sets or clears the interval at which a volume's backups are expected.
    expect_backups(ExpectBackupsRequest) -> Empty;
    /// Records that a schedule covers a prefix, or the problems that a follower has found.
    report_schedule(ScheduleReport) -> Empty;
    /// Lists the followers' problems that still apply.
    list_standby_problems(Empty) -> ListStandbyProblemsReply;
    /// Records what the checks of a repository have found.
    report_repository_check(RepositoryCheck) -> Empty;
    /// Removes the schedules and the backups that are recorded for a repository's location.
    forget_repository(ForgetRepositoryRequest) -> Empty;
}
