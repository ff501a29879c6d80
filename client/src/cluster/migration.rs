//! Calls that move a volume's replicas.

super::service_calls! {
    volumes_client::VolumesClient:
    /// Starts moving a volume to other servers, or returns the plan for a dry run.
    start_migration(StartMigrationRequest) -> Migration;
    /// Lists running and recently finished migrations.
    list_migrations(Empty) -> ListMigrationsReply;
    /// Returns one migration with its segments.
    get_migration(MigrationRequest) -> Migration;
    /// Stops a migration from starting new steps.
    pause_migration(MigrationRequest) -> Migration;
    /// Continues a paused migration.
    resume_migration(MigrationRequest) -> Migration;
    /// Starts returning a migrating volume to its source.
    roll_back_migration(MigrationRequest) -> Migration;
    /// Changes a volume's replication factor.
    set_replicas(SetReplicasRequest) -> Empty;
    /// Lifts a volume's pin, so that the planner and the balancers may move it again.
    unpin_volume(UnpinVolumeRequest) -> Empty;
}
