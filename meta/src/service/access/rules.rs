//! The access rule of every gRPC method. A method without a rule is refused, also without TLS.

use tidewater_proto::{rpc, tls::Role};

use super::scope::{Denial, Scope, decode};

/// Checks the encoded request of a program.
pub(super) type Check = fn(&Scope<'_>, &[u8]) -> Result<(), Denial>;

/// Who may call a method.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    /// Roles that may make any request.
    pub(super) roles: &'static [Role],
    /// If set, a program may make the requests that pass this check. The request must be unary.
    pub(super) program: Option<Check>,
}

impl Rule {
    /// The certificates that may call the method, for a denial.
    pub(super) fn needs(self) -> String {
        let roles: Vec<_> = self.roles.iter().map(|role| role.name()).collect();
        let or =
            if self.program.is_some() { ", or a program's certificate with a grant" } else { "" };
        format!("the role {}{or}", roles.join(" or "))
    }
}

const ADMIN: &[Role] = &[Role::Admin];
const SERVER: &[Role] = &[Role::Server];
/// Roles that may use any volume and act for any program.
const USE: &[Role] = &[Role::Admin, Role::Server];
/// Roles that may read all cluster state.
const READ: &[Role] = &[Role::Admin, Role::Viewer, Role::Server];
const ANY: &[Role] = &Role::ALL;

fn only(roles: &'static [Role]) -> Rule {
    Rule { roles, program: None }
}

/// Allows `$roles`, and programs whose decoded request passes `$check`.
macro_rules! or_program {
    ($roles:expr, |$scope:ident, $request:ident: $type:ident| $check:expr) => {
        Rule {
            roles: $roles,
            program: Some(|$scope, body| {
                let $request: rpc::$type = decode(body)?;
                $check
            }),
        }
    };
}

/// Returns the rule for a request path.
#[expect(clippy::match_same_arms, reason = "the rows are grouped by service")]
pub(super) fn of(path: &str) -> Option<Rule> {
    Some(match path.strip_prefix("/tidewater.v1.")?.split_once('/')? {
        ("Raft", "Append" | "Vote" | "PreVote" | "TransferLeader" | "Snapshot") => only(SERVER),

        ("Meta", "Status") => only(ANY),
        ("Meta", "InitCluster" | "AddMetaNode" | "RemoveMetaNode" | "TransferLeader") => {
            only(ADMIN)
        }
        ("Meta", "RegisterServer" | "Heartbeat" | "ChangeSet") => only(SERVER),
        ("Meta", "ReportActive" | "ReportDeleted" | "ReportCopies") => only(SERVER),
        ("Meta", "SetServer" | "RemoveServer" | "FinishRestore") => only(ADMIN),
        ("Meta", "ListServers" | "ListVolumes" | "ListPrograms" | "ListEvents") => only(READ),
        ("Meta", "RenameVolume" | "DeleteVolume" | "RestoreVolume" | "PurgeVolume") => only(ADMIN),
        ("Meta", "MovePrimary") => only(ADMIN),
        ("Meta", "RemoveProgram") => {
            or_program!(ADMIN, |s, r: RemoveProgramRequest| s.remove_program(&r))
        }
        ("Meta", "GetVolume") => or_program!(READ, |s, r: GetVolumeRequest| s.lookup(&r.name)),
        ("Meta", "RegisterProgram") => {
            or_program!(USE, |s, r: RegisterProgramRequest| s.program(&r.name))
        }
        ("Meta", "Attach") => or_program!(USE, |s, r: AttachRequest| s.attach(&r)),
        ("Meta", "Detach") => or_program!(USE, |s, r: DetachRequest| s.detach(&r)),
        ("Meta", "GetAttachment") => {
            or_program!(READ, |s, r: AttachmentRequest| s.read_session(r.session))
        }
        ("Meta", "EnsureSegment") => or_program!(USE, |s, r: SegmentRequest| s.volume_id(r.volume)),
        // `FindSegment` grants a lease that delays writers, so it is not a plain read.
        ("Meta", "FindSegment") => {
            or_program!(USE, |s, r: SegmentRequest| s.read_volume_id(r.volume))
        }
        ("Meta", "ListSegments") => {
            or_program!(READ, |s, r: ListSegmentsRequest| s.read_volume_id(r.volume))
        }
        ("Meta", "Watch") => or_program!(READ, |s, r: WatchRequest| s.watch(&r)),

        ("Attachments", "SendHeartbeats") => {
            or_program!(USE, |s, r: SessionHeartbeats| s.heartbeats(&r.sessions))
        }
        ("Attachments", "AttributeAttachment") => {
            or_program!(USE, |s, r: AttributeRequest| s.attribute(&r))
        }
        ("Attachments", "ReportMount") => {
            or_program!(USE, |s, r: MountReport| s.volume_id(r.volume))
        }
        ("Attachments", "OpenAncestor" | "GetAncestor") => {
            or_program!(USE, |s, r: AncestorRequest| s.ancestor(r))
        }
        ("Attachments", "AnnounceHandover" | "WithdrawHandover") => {
            or_program!(USE, |s, r: HandoverRequest| s.volume(&r.volume))
        }
        ("Attachments", "WatchHandover") => {
            or_program!(USE, |s, r: WatchHandoverRequest| s.session(r.session))
        }
        ("Attachments", "ClaimLock" | "DeclineClaim" | "YieldLock") => {
            or_program!(USE, |s, r: AttachmentRequest| s.session(r.session))
        }
        ("Attachments", "ReleaseSnapshot") => only(ADMIN),
        ("Attachments", "CreateTemporarySnapshot") => {
            or_program!(ADMIN, |s, r: CreateSnapshotRequest| s.volumes(&r.volumes))
        }
        // The handler stores nothing for a read-only grant.
        ("Attachments", "SyncClients") => {
            or_program!(USE, |s, r: SyncClientsRequest| s.keys(&r.volume))
        }
        ("Attachments", "ListClients") => {
            or_program!(READ, |s, r: ListClientsRequest| s.keys(&r.volume))
        }
        ("Attachments", "ForgetClient") => {
            or_program!(USE, |s, r: ForgetClientRequest| s.volume(&r.volume))
        }

        ("Backups", "RecordBackup") => {
            or_program!(USE, |s, r: RecordBackupRequest| s.volume_id(r.volume))
        }
        ("Backups", "ExpectBackups") => {
            or_program!(ADMIN, |s, r: ExpectBackupsRequest| s.volume(&r.volume))
        }
        // The handlers limit these to a program's own schedules and granted volumes.
        ("Backups", "ReportSchedule" | "ReportRepositoryCheck" | "ForgetRepository") => {
            only(&[Role::Admin, Role::Program])
        }
        ("Backups", "ListStandbyProblems") => only(ANY),
        ("Backups", "SetPolicy" | "DeletePolicy" | "AssignPolicy") => only(ADMIN),
        // The handlers limit these to a program's granted volumes.
        ("Backups", "ListPolicies" | "ListPolicyVolumes" | "GetPolicyVersion") => only(ANY),
        ("Backups", "ReportBackupFailure") => only(&[Role::Admin, Role::Server, Role::Program]),
        ("Backups", "RecordPolicyBackup") => {
            or_program!(USE, |s, r: RecordPolicyBackupRequest| s.volume_id(r.volume))
        }

        ("Certificates", "SetIssuer" | "GetIssuer" | "IssueCertificate") => only(ADMIN),
        ("Certificates", "ListCertificates" | "RevokeCertificates") => only(ADMIN),
        ("Certificates", "ListCertificateHolders") => only(ADMIN),
        // The handler limits this to the certificates of the caller and its host.
        ("Certificates", "RenewCertificate") => only(ANY),
        ("Certificates", "OfferIssuerKey") => only(USE),
        ("Certificates", "SignRecorded") => only(SERVER),
        ("Certificates", "CreateJoinToken" | "ListJoinTokens" | "DeleteJoinToken") => only(ADMIN),
        ("Certificates", "CreateLoginLink" | "RecordConsoleAction") => only(ADMIN),
        ("Certificates", "RedeemLoginLink") => only(READ),

        ("Console", "GetSummary" | "SearchVolumes" | "GetVolumeDetail") => only(READ),
        ("Console", "SearchPrograms" | "SearchEvents" | "GetOutlook") => only(READ),

        ("Erasure", "SetErasurePolicy" | "EncodeVolume" | "ThawVolume") => only(ADMIN),
        ("Erasure", "ListCodingStatus") => {
            or_program!(READ, |s, r: ListCodingStatusRequest| s.read_volume(&r.volume))
        }
        ("Erasure", "ReportCoding") => only(SERVER),

        ("Failovers", "ApplyProgram" | "ControlProgram") => only(ADMIN),
        ("Failovers", "ListSupervisedPrograms") => {
            or_program!(READ, |s, r: SupervisedProgramsRequest| s.program(&r.name))
        }
        // The handlers limit these to the targets for which a program may act.
        ("Failovers", "ListIscsiTargets") => only(ANY),
        ("Failovers", "ReportIscsiHost") => only(&[Role::Admin, Role::Server, Role::Program]),
        ("Failovers", "AgentHeartbeat") => {
            or_program!(USE, |s, r: AgentHeartbeatRequest| s.program(&r.program))
        }

        // A server vouches that the client of a forwarded call has the key of the certificate.
        ("Forwarding", "Forward") => only(SERVER),
        ("MetaProbes", "ProbeMeta") => only(ANY),

        ("Health", "GetHealth") => only(READ),
        ("Health", "SetWebhook" | "TestWebhook" | "ListWebhooks" | "ExposeMetrics") => only(ADMIN),
        ("Health", "ListVolumeHealth") => {
            or_program!(READ, |s, r: ListVolumeHealthRequest| s.read_volume(&r.volume))
        }

        ("Jobs", "ListJobs") => or_program!(READ, |s, r: ListJobsRequest| s.jobs(&r.volume)),
        ("Jobs", "CancelJob") => or_program!(ADMIN, |s, r: CancelJobRequest| s.cancel(&r.id)),
        ("Jobs", "BeginImport") => only(ADMIN),
        ("Jobs", "BeginJob") => or_program!(USE, |s, r: BeginJobRequest| s.session(r.session)),
        ("Jobs", "ReportJob") => or_program!(USE, |s, r: JobProgress| s.session(r.session)),
        ("Jobs", "LockRollback") => {
            or_program!(USE, |s, r: AttachmentRequest| s.session(r.session))
        }
        ("Jobs", "FinishImport" | "CheckImportSpace") => only(ADMIN),
        ("Jobs", "BeginLiveRestore" | "ClaimLiveRestore" | "ReportLiveRestore") => only(ADMIN),
        ("Jobs", "TakeDemands" | "AnswerDemand") => only(ADMIN),
        ("Jobs", "WantChunk") => {
            or_program!(USE, |s, r: WantChunkRequest| s.read_session(r.session))
        }
        // The reply has only fingerprints.
        ("Jobs", "ListLiveSources") => only(ANY),

        // Whoever replaces the slots can make a volume and all its snapshots unreadable.
        ("Keys", "SetKeys") => only(ADMIN),
        ("Keys", "GetKeys") => or_program!(USE, |s, r: GetVolumeRequest| s.keys(&r.name)),
        ("Keys", "SyncKeys") => only(SERVER),

        ("Hosts", "GetHostNames" | "ListHosts") => only(READ),
        ("Hosts", "StartHostMaintenance" | "EndHostMaintenance") => only(ADMIN),
        ("Hosts", "BeginHostRemoval" | "ContinueHostRemoval" | "CancelHostRemoval") => only(ADMIN),

        ("Maintenance", "BackUpMetadata" | "SetMetaAddresses") => only(ADMIN),
        ("Maintenance", "PlanForce" | "ForceSegments") => only(ADMIN),

        ("Outages", "CheckOutage") => only(ADMIN),

        ("Predictions", "GetPredictStatus" | "ListScores" | "GetForecast") => only(READ),
        ("Predictions", "ListBacktests" | "ListDecisions" | "GetDecision") => only(READ),
        ("Predictions", "GetLocality" | "GetPredictReport" | "ListSpaceForecasts") => only(READ),
        ("Predictions", "SetPredictSettings" | "RetrainModels" | "SetFollowing") => only(ADMIN),
        ("Predictions", "ApproveDecision" | "VetoDecision" | "FollowNow") => only(ADMIN),

        ("ReplicaSets", "ChangeSets") => only(SERVER),

        // Servers return the lists that a restore from an older backup has lost.
        ("Revocations", "PublishRevocations") => only(USE),
        ("Revocations", "SyncRevocations") => only(ANY),

        ("Security", "GetVolumeNames") => only(&[Role::Admin, Role::Server, Role::Program]),

        ("Settings", "GetSettings") => or_program!(ADMIN, |s, _r: GetSettingsRequest| s.settings()),
        // The handler does not believe a program that cannot read the settings.
        ("Settings", "ReportSettings") => only(&[Role::Admin, Role::Program]),
        ("Settings", "ListRestored" | "RecordRestoredVolume" | "RestoreSetting") => only(ADMIN),
        ("Settings", "RecordUnrestored") => only(ADMIN),

        ("Snapshots", "CloneSnapshotGroup") => only(ADMIN),
        // The handler counts a snapshot outside a program's grants as missing.
        ("Snapshots", "ListSnapshotGroup") => {
            or_program!(READ, |s, r: SnapshotRequest| s.read_volume(&r.volume))
        }
        ("Snapshots", "LockGroupRollback" | "FinishGroupRollback") => {
            or_program!(USE, |s, r: GroupRollbackRequest| s.sessions(&r.sessions))
        }
        ("Snapshots", "CreateSnapshot") => {
            or_program!(ADMIN, |s, r: CreateSnapshotRequest| s.volumes(&r.volumes))
        }
        // The snapshots of admins and schedules must survive a program that destroys its own data.
        ("Snapshots", "DeleteSnapshot") => {
            or_program!(ADMIN, |s, r: DeleteSnapshotRequest| s.delete_snapshot(&r))
        }
        ("Snapshots", "SetSnapshotSchedule") => only(ADMIN),
        ("Snapshots", "ListSnapshotSchedules") => only(READ),
        ("Snapshots", "ReportSnapshots") => only(SERVER),
        ("Snapshots", "ListSnapshots") => {
            or_program!(READ, |s, r: ListSnapshotsRequest| s.read_volume(&r.volume))
        }
        ("Snapshots", "GetSnapshot") => {
            or_program!(READ, |s, r: SnapshotRequest| s.read_volume(&r.volume))
        }
        ("Snapshots", "FinishRollback" | "FinishFlatten") => {
            or_program!(USE, |s, r: AttachmentRequest| s.session(r.session))
        }

        ("Standbys", "ListStandbys" | "ListProtection") => only(ANY),
        ("Standbys", "PrepareStandby") => {
            or_program!(ADMIN, |s, r: PrepareStandbyRequest| s.prepare_standby(&r))
        }
        ("Standbys", "ExpectStandby") => {
            or_program!(ADMIN, |s, r: ExpectStandbyRequest| s.volume(&r.volume))
        }
        ("Standbys", "BeginStandbyUpdate") => {
            or_program!(ADMIN, |s, r: BeginStandbyUpdateRequest| s.follower(r.session))
        }
        ("Standbys", "CommitStandbys") => {
            or_program!(ADMIN, |s, r: CommitStandbysRequest| s.commit_standbys(&r))
        }
        ("Standbys", "PromoteStandbys") => only(ADMIN),

        ("Telemetry", "ReportServer" | "RelayReport") => only(SERVER),
        ("Telemetry", "ReportResources") => {
            or_program!(USE, |s, r: ResourceReport| s.program(&r.program))
        }
        // Round trips belong to a host, not to a program.
        ("Telemetry", "ReportRoundTrips") => only(&[Role::Admin, Role::Server, Role::Program]),
        ("Telemetry", "GetLoad" | "QueryMetrics" | "ListSlos") => only(READ),
        ("Telemetry", "SetSlo" | "ClearSlo") => only(ADMIN),

        ("Tiering", "ReportTiers") => only(SERVER),
        ("Tiering", "ListTierPolicies" | "GetTierStatus") => only(READ),
        ("Tiering", "GetHeatMap") => {
            or_program!(READ, |s, r: HeatMapRequest| s.read_volume(&r.volume))
        }
        ("Tiering", "SetTierPolicy" | "DrainDevice") => only(ADMIN),

        ("Upgrades", "GetUpgradeStatus") => only(READ),
        ("Upgrades", "FinalizeUpgrade") => only(ADMIN),

        ("Volumes", "CreateVolume" | "CloneSnapshot" | "ResizeVolume") => only(ADMIN),
        // A program must not raise its own limits.
        ("Volumes", "SetVolumeLimits") => only(ADMIN),
        // Orchestrators decide by labels who owns a volume.
        ("Volumes", "SetVolumeLabels") => only(ADMIN),
        ("Volumes", "SetDefaultReplicas" | "SetQuota") => only(ADMIN),
        ("Volumes", "ListQuotas") => only(READ),
        ("Volumes", "ListMigrations" | "GetMigration") => only(READ),
        ("Volumes", "StartMigration" | "PauseMigration" | "ResumeMigration") => only(ADMIN),
        ("Volumes", "RollBackMigration" | "SetReplicas") => only(ADMIN),
        ("Volumes", "UnpinVolume") => only(ADMIN),

        _ => return None,
    })
}
