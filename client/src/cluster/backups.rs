//! Calls that keep the cluster informed of backups. `list_volume_health` returns what it has recorded.

super::service_calls! {
    backups_client::BackupsClient:
    /// Records a complete backup as its volume's last, unless one of a later snapshot is recorded. Needs feature
    /// level 2.
    record_backup(RecordBackupRequest) -> Empty;
    /// Sets or clears the interval at which a volume's backups are expected. Needs feature level 2.
    expect_backups(ExpectBackupsRequest) -> Empty;
    /// Records that a schedule covers a prefix, or the problems that a follower has found. Does nothing below feature
    /// level 4.
    report_schedule(ScheduleReport) -> Empty;
    /// Lists the followers' problems that still apply.
    list_standby_problems(Empty) -> ListStandbyProblemsReply;
    /// Removes the schedules and the backups that are recorded for a repository's location. Needs feature level 4.
    forget_repository(ForgetRepositoryRequest) -> Empty;
}
