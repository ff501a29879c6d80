//! Tries every gRPC method in `proto/proto` as every caller.

use std::{collections::BTreeSet, error::Error as _, fs};

use hyper_util::rt::TokioIo;
use prost::Message as _;
use tidewater_proto::{
    meta_client::MetaError,
    reason::Reason,
    rpc::{self, meta_client::MetaClient, watch_request::Filter},
    tls::Role,
};
use tokio::net::TcpStream;
use tonic::{
    Code, Request,
    client::Grpc,
    transport::{Channel, Endpoint},
};

use super::{
    callers::{Caller, Callers, Kind, OTHER, OWN, READABLE},
    site::Site,
};
use crate::{
    markdown::{files, root},
    raw_codec::Raw,
};

/// A method of release 0.4.0 that this release lacks.
const REMOVED: &str = "Meta/CreateVolume";

/// The roles that may make any request to a method. Programs also have the methods in [`scoped`].
const EXPECTED: &[(&[Role], &str)] = &[
    (&Role::ALL, "Meta/Status MetaProbes/ProbeMeta"),
    (&Role::ALL, "Standbys/ListStandbys Standbys/ListProtection Backups/ListStandbyProblems"),
    (&[Role::Admin, Role::Program], "Backups/ReportSchedule Backups/ForgetRepository"),
    (&[Role::Admin, Role::Program], "Backups/ReportRepositoryCheck"),
    (&[Role::Admin, Role::Server], "Attachments/SyncClients Attachments/ForgetClient"),
    (&[Role::Admin, Role::Server, Role::Viewer], "Attachments/ListClients"),
    (&Role::ALL, "Backups/ListPolicies Backups/ListPolicyVolumes Backups/GetPolicyVersion"),
    (&[Role::Admin, Role::Server, Role::Program], "Backups/ReportBackupFailure"),
    (&[Role::Admin], "Backups/SetPolicy Backups/DeletePolicy Backups/AssignPolicy"),
    (&[Role::Admin, Role::Server], "Backups/RecordPolicyBackup"),
    (&[Role::Admin, Role::Program], "Settings/ReportSettings"),
    (&[Role::Admin], "Settings/GetSettings Settings/ListRestored Settings/RecordRestoredVolume"),
    (&[Role::Admin], "Settings/RestoreSetting Settings/RecordUnrestored Snapshots/CloneSnapshotGroup"),
    (&[Role::Admin, Role::Server], "Snapshots/LockGroupRollback Snapshots/FinishGroupRollback"),
    (&[Role::Admin, Role::Server, Role::Viewer], "Snapshots/ListSnapshotGroup"),
    (&Role::ALL, "Jobs/ListLiveSources"),
    (&Role::ALL, "Failovers/ListIscsiTargets"),
    (&[Role::Admin, Role::Server, Role::Program], "Failovers/ReportIscsiHost"),
    (&[Role::Admin], "Health/SetWebhook Health/TestWebhook Health/ListWebhooks Health/ExposeMetrics"),
    (&Role::ALL, "Certificates/RenewCertificate"),
    (&[Role::Admin], "Certificates/SetIssuer Certificates/GetIssuer Certificates/IssueCertificate"),
    (&[Role::Admin], "Certificates/ListCertificates Certificates/RevokeCertificates"),
    (&[Role::Admin], "Certificates/ListCertificateHolders"),
    (&[Role::Admin, Role::Server], "Certificates/OfferIssuerKey"),
    (&[Role::Admin], "Certificates/CreateLoginLink Certificates/RecordConsoleAction"),
    (&[Role::Admin, Role::Server, Role::Viewer], "Certificates/RedeemLoginLink"),
    (&[Role::Server], "Certificates/SignRecorded"),
    (&Role::ALL, "Revocations/SyncRevocations"),
    (&[Role::Admin, Role::Server], "Revocations/PublishRevocations"),
    (&[Role::Admin, Role::Server, Role::Program], "Telemetry/ReportRoundTrips Security/GetVolumeNames"),
    (
        &[Role::Server],
        "Raft/Append Raft/Vote Raft/PreVote Raft/TransferLeader Raft/Snapshot Forwarding/Forward
         Meta/RegisterServer Meta/Heartbeat Meta/ChangeSet Meta/ReportActive Meta/ReportDeleted Meta/ReportCopies
         ReplicaSets/ChangeSets Telemetry/ReportServer Telemetry/RelayReport
         Snapshots/ReportSnapshots Tiering/ReportTiers Erasure/ReportCoding Keys/SyncKeys",
    ),
    (
        &[Role::Admin],
        "Meta/InitCluster Meta/AddMetaNode Meta/RemoveMetaNode Meta/TransferLeader Meta/SetServer Meta/RemoveServer
         Meta/FinishRestore Meta/RenameVolume Meta/DeleteVolume
         Meta/RestoreVolume Meta/PurgeVolume Meta/RemoveProgram Meta/MovePrimary
         Maintenance/PlanForce Maintenance/ForceSegments
         Hosts/StartHostMaintenance Hosts/EndHostMaintenance
         Hosts/BeginHostRemoval Hosts/ContinueHostRemoval Hosts/CancelHostRemoval
         Jobs/CancelJob Jobs/BeginImport Jobs/FinishImport Jobs/CheckImportSpace
         Jobs/BeginLiveRestore Jobs/ClaimLiveRestore Jobs/ReportLiveRestore Jobs/TakeDemands Jobs/AnswerDemand
         Maintenance/BackUpMetadata Maintenance/SetMetaAddresses Outages/CheckOutage Upgrades/FinalizeUpgrade
         Volumes/StartMigration Volumes/PauseMigration Volumes/ResumeMigration Volumes/RollBackMigration
         Certificates/CreateJoinToken Certificates/ListJoinTokens Certificates/DeleteJoinToken
         Volumes/SetVolumeLimits Volumes/SetVolumeLabels Volumes/SetQuota
         Volumes/CreateVolume Volumes/CloneSnapshot Volumes/ResizeVolume Volumes/SetDefaultReplicas
         Volumes/SetReplicas Volumes/UnpinVolume Telemetry/SetSlo Telemetry/ClearSlo
         Standbys/PrepareStandby Standbys/ExpectStandby Standbys/BeginStandbyUpdate Standbys/CommitStandbys
         Standbys/PromoteStandbys Keys/SetKeys
         Failovers/ApplyProgram Failovers/ControlProgram
         Attachments/CreateTemporarySnapshot Attachments/ReleaseSnapshot Backups/ExpectBackups
         Predictions/SetPredictSettings Predictions/RetrainModels Predictions/ApproveDecision Predictions/VetoDecision
         Predictions/SetFollowing Predictions/FollowNow
         Snapshots/CreateSnapshot Snapshots/DeleteSnapshot Snapshots/SetSnapshotSchedule
         Tiering/SetTierPolicy Tiering/DrainDevice Erasure/SetErasurePolicy Erasure/EncodeVolume Erasure/ThawVolume",
    ),
    (
        &[Role::Admin, Role::Server],
        "Jobs/BeginJob Jobs/LockRollback Jobs/ReportJob Backups/RecordBackup Attachments/AttributeAttachment
         Meta/RegisterProgram Meta/Attach Meta/Detach Meta/EnsureSegment Meta/FindSegment Telemetry/ReportResources
         Attachments/SendHeartbeats Attachments/ReportMount Attachments/OpenAncestor Attachments/GetAncestor
         Attachments/AnnounceHandover Attachments/WithdrawHandover Attachments/WatchHandover
         Attachments/ClaimLock Attachments/DeclineClaim Attachments/YieldLock Keys/GetKeys
         Failovers/AgentHeartbeat Snapshots/FinishRollback Snapshots/FinishFlatten Jobs/WantChunk",
    ),
    (
        &[Role::Admin, Role::Server, Role::Viewer],
        "Meta/ListServers Meta/ListVolumes Meta/GetVolume Meta/ListPrograms Meta/GetAttachment Meta/ListSegments
         Meta/ListEvents Meta/Watch Volumes/ListMigrations Volumes/GetMigration Upgrades/GetUpgradeStatus
         Hosts/GetHostNames Hosts/ListHosts
         Erasure/ListCodingStatus Telemetry/GetLoad Telemetry/QueryMetrics Telemetry/ListSlos
         Failovers/ListSupervisedPrograms Predictions/GetPredictStatus Predictions/ListScores Predictions/GetForecast
         Predictions/ListBacktests Predictions/ListDecisions Predictions/GetDecision Predictions/GetPredictReport
         Snapshots/ListSnapshots Snapshots/GetSnapshot Snapshots/ListSnapshotSchedules Jobs/ListJobs
         Console/GetSummary Console/SearchVolumes Console/GetVolumeDetail Console/SearchPrograms
         Console/SearchEvents Console/GetOutlook Volumes/ListQuotas Predictions/GetLocality
         Tiering/ListTierPolicies Tiering/GetTierStatus Tiering/GetHeatMap Predictions/ListSpaceForecasts
         Health/GetHealth Health/ListVolumeHealth",
    ),
];

/// A volume, a program of the same name, and its attachment.
pub(super) struct Object {
    pub(super) name: &'static str,
    pub(super) volume: u64,
    session: u64,
}

pub(super) struct Objects {
    pub(super) cluster: String,
    pub(super) own: Object,
    pub(super) other: Object,
    pub(super) readable: Object,
}

/// Requests that a program may make about its own objects only. `own` fills the fields that are not under test.
fn scoped(about: &Object, own: &Object) -> Vec<(&'static str, Vec<u8>)> {
    macro_rules! call {
        ($method:literal, $request:ident { $($field:ident: $value:expr),* }) => {{
            let mut request = rpc::$request::default();
            $(request.$field = $value.into();)*
            ($method, request.encode_to_vec())
        }};
    }
    let Object { name, volume, session } = *about;
    let reader = rpc::AttachMode::ReadOnly;
    let both = [own.name, name].map(str::to_owned);
    let standby = rpc::CreateVolumeRequest { name: name.to_owned(), ..Default::default() };
    let commit =
        |volume_id, session| [rpc::StandbyCommit { volume_id, session, ..Default::default() }];
    vec![
        call!("Meta/GetVolume", GetVolumeRequest { name: name }),
        call!("Keys/GetKeys", GetVolumeRequest { name: name }),
        call!("Keys/GetKeys", GetVolumeRequest { name: format!("{name}@s") }),
        call!("Meta/RegisterProgram", RegisterProgramRequest { name: name }),
        call!("Meta/Attach", AttachRequest { volume: name, program: own.name, mode: reader }),
        call!("Meta/Attach", AttachRequest { volume: own.name, program: name, mode: reader }),
        call!("Meta/Attach", AttachRequest { volume: own.name, request: name, mode: reader }),
        call!("Telemetry/ReportResources", ResourceReport { program: name }),
        call!("Meta/Attach", AttachRequest { volume: format!("{name}@s"), reads_snapshots: true }),
        call!("Failovers/AgentHeartbeat", AgentHeartbeatRequest { program: name }),
        call!("Failovers/ListSupervisedPrograms", SupervisedProgramsRequest { name: name }),
        call!("Attachments/SyncClients", SyncClientsRequest { volume: name }),
        call!("Attachments/ListClients", ListClientsRequest { volume: name }),
        call!("Attachments/ForgetClient", ForgetClientRequest { volume: name }),
        call!("Jobs/ListJobs", ListJobsRequest { volume: name }),
        call!("Jobs/CancelJob", CancelJobRequest { id: format!("rollback-v{volume}") }),
        call!("Backups/RecordBackup", RecordBackupRequest { volume: volume }),
        call!("Backups/RecordPolicyBackup", RecordPolicyBackupRequest { volume: volume }),
        call!("Backups/ExpectBackups", ExpectBackupsRequest { volume: name }),
        call!("Standbys/PrepareStandby", PrepareStandbyRequest { volume: standby }),
        call!("Standbys/ExpectStandby", ExpectStandbyRequest { volume: name }),
        call!("Standbys/BeginStandbyUpdate", BeginStandbyUpdateRequest { session: session }),
        call!(
            "Standbys/CommitStandbys",
            CommitStandbysRequest { commits: commit(volume, own.session) }
        ),
        call!(
            "Standbys/CommitStandbys",
            CommitStandbysRequest { commits: commit(own.volume, session) }
        ),
        call!("Tiering/GetHeatMap", HeatMapRequest { volume: name }),
        call!("Snapshots/CreateSnapshot", CreateSnapshotRequest { volumes: both.clone() }),
        call!("Attachments/CreateTemporarySnapshot", CreateSnapshotRequest { volumes: both }),
        call!("Snapshots/DeleteSnapshot", DeleteSnapshotRequest { volume: name }),
        call!("Jobs/BeginJob", BeginJobRequest { session: session }),
        call!("Jobs/LockRollback", AttachmentRequest { session: session }),
        call!("Jobs/ReportJob", JobProgress { session: session }),
        call!("Jobs/WantChunk", WantChunkRequest { session: session }),
        call!("Snapshots/ListSnapshots", ListSnapshotsRequest { volume: name }),
        call!("Health/ListVolumeHealth", ListVolumeHealthRequest { volume: name }),
        call!("Erasure/ListCodingStatus", ListCodingStatusRequest { volume: name }),
        call!("Snapshots/GetSnapshot", SnapshotRequest { volume: name }),
        call!("Snapshots/ListSnapshotGroup", SnapshotRequest { volume: name }),
        call!(
            "Snapshots/LockGroupRollback",
            GroupRollbackRequest { sessions: [own.session, session] }
        ),
        call!(
            "Snapshots/FinishGroupRollback",
            GroupRollbackRequest { sessions: [own.session, session] }
        ),
        call!("Snapshots/FinishRollback", AttachmentRequest { session: session }),
        call!("Snapshots/FinishFlatten", AttachmentRequest { session: session }),
        call!("Attachments/AnnounceHandover", HandoverRequest { volume: name }),
        call!("Attachments/WithdrawHandover", HandoverRequest { volume: name }),
        call!("Attachments/WatchHandover", WatchHandoverRequest { session: session }),
        call!("Attachments/ClaimLock", AttachmentRequest { session: session }),
        call!("Meta/GetAttachment", AttachmentRequest { session: session }),
        call!("Attachments/AttributeAttachment", AttributeRequest { session: session }),
        call!(
            "Attachments/AttributeAttachment",
            AttributeRequest { session: own.session, program: name }
        ),
        call!("Attachments/SendHeartbeats", SessionHeartbeats { sessions: [own.session, session] }),
        call!("Attachments/OpenAncestor", AncestorRequest { session: session, volume: own.volume }),
        call!("Attachments/OpenAncestor", AncestorRequest { session: own.session, volume: volume }),
        call!("Attachments/GetAncestor", AncestorRequest { session: own.session, volume: volume }),
        call!("Attachments/ReportMount", MountReport { volume: volume }),
        call!("Meta/FindSegment", SegmentRequest { volume: volume }),
        call!("Meta/EnsureSegment", SegmentRequest { volume: volume }),
        call!("Meta/ListSegments", ListSegmentsRequest { volume: volume }),
        call!("Meta/Watch", WatchRequest { filter: Filter::Volume(volume) }),
        call!("Meta/Detach", DetachRequest { session: session }),
        call!("Meta/Detach", DetachRequest { session: own.session, request: name }),
        call!("Attachments/DeclineClaim", AttachmentRequest { session: session }),
        call!("Attachments/YieldLock", AttachmentRequest { session: session }),
    ]
}

/// Every method, as `Service/Method`.
fn methods() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for file in files(&root().join("proto/proto"), "proto") {
        let text = fs::read_to_string(file).expect("readable");
        let mut service = "";
        for line in text.lines() {
            match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => drop(found.insert(format!("{service}/{name}"))),
                _ => {}
            }
        }
    }
    found
}

pub(super) fn channel(site: &Site, caller: &Caller) -> Channel {
    let address = site.metas[0];
    let caller = caller.clone();
    let connector = tower::service_fn(move |_| {
        let caller = caller.clone();
        async move { caller.connect(TcpStream::connect(address).await?).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect_with_connector_lazy(connector)
}

#[derive(Debug, PartialEq, Eq)]
enum CallOutcome {
    /// The handler ran, whether or not it liked the request.
    Allowed,
    Denied,
    Unauthenticated,
    Disconnected,
    /// The caller is told to upgrade.
    Unknown,
}

async fn call(channel: &Channel, method: &str, request: Vec<u8>) -> CallOutcome {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("a lazy channel is always ready");
    let path = format!("/tidewater.v1.{method}").parse().expect("a path");
    match grpc.server_streaming(Request::new(request), path, Raw).await {
        Err(status) if status.source().is_some() => CallOutcome::Disconnected,
        Err(status) if status.code() == Code::PermissionDenied => CallOutcome::Denied,
        Err(status) if status.code() == Code::Unauthenticated => CallOutcome::Unauthenticated,
        Err(status) if status.code() == Code::Unimplemented => panic!("{method}: {status}"),
        Err(status) if MetaError::from(&status).reason == Reason::UnknownMethod => {
            assert_eq!(status.code(), Code::FailedPrecondition, "{method}: {status}");
            CallOutcome::Unknown
        }
        Ok(_) | Err(_) => CallOutcome::Allowed,
    }
}

/// Creates the two volumes and attaches them.
pub(super) async fn prepare(site: &Site, callers: &Callers) -> Objects {
    let mut meta = MetaClient::new(channel(site, callers.with_role(Role::Admin)));
    let cluster = meta.status(rpc::StatusRequest {}).await.expect("answers").into_inner().cluster;
    let mut create = async |name: &'static str| {
        site.run_as("alice", &format!("volume create {name} --size 1MiB --replicas 1"))
            .expect_code(0);
        let [volume, program, request] = [name; 3].map(str::to_owned);
        let request = rpc::AttachRequest {
            volume,
            program,
            request,
            reads_snapshots: true,
            ..Default::default()
        };
        let attached = meta.attach(request).await.expect("attaches").into_inner().attachment;
        let rpc::Attachment { volume, session, .. } = attached.expect("an attachment");
        Object { name, volume, session }
    };
    Objects {
        cluster,
        own: create(OWN).await,
        other: create(OTHER).await,
        readable: create(READABLE).await,
    }
}

pub(super) async fn check(site: &Site, callers: &Callers, objects: &Objects) {
    let rows = EXPECTED.iter().flat_map(|(roles, methods)| {
        methods.split_whitespace().map(move |method| (method, *roles))
    });
    let mut rows: Vec<_> = rows.collect();
    let listed: BTreeSet<_> = rows.iter().map(|(method, _)| (*method).to_owned()).collect();
    let unmatched: Vec<_> = methods().symmetric_difference(&listed).cloned().collect();
    assert!(unmatched.is_empty(), "EXPECTED and the .proto files differ in {unmatched:?}");
    rows.push((REMOVED, &[]));

    let Objects { own, other, .. } = objects;
    let forbidden = scoped(other, own);
    for caller in &callers.0 {
        let shared = channel(site, caller);
        for &(method, roles) in &rows {
            let expected = match caller.kind {
                Kind::Valid(_) if method == REMOVED => CallOutcome::Unknown,
                Kind::Valid(role) if roles.contains(&role) => CallOutcome::Allowed,
                Kind::Valid(Role::Program) if forbidden.iter().any(|(m, _)| *m == method) => {
                    continue;
                }
                Kind::Valid(_) => CallOutcome::Denied,
                Kind::Plaintext => CallOutcome::Unauthenticated,
                Kind::NoCertificate | Kind::Expired | Kind::Revoked | Kind::Foreign => {
                    CallOutcome::Disconnected
                }
            };
            // The server ends a plaintext connection after a few seconds.
            let fresh = (caller.kind == Kind::Plaintext).then(|| channel(site, caller));
            let verdict = call(fresh.as_ref().unwrap_or(&shared), method, Vec::new()).await;
            assert_eq!(verdict, expected, "{:?} calls {method}", caller.kind);
        }
    }

    let program = channel(site, callers.with_role(Role::Program));
    let as_server = rpc::WatchRequest { filter: Some(Filter::Server(1)), ..Default::default() };
    let forbidden = forbidden.into_iter().chain([
        ("Meta/Watch", as_server.encode_to_vec()),
        // An empty name would list everybody's.
        ("Failovers/ListSupervisedPrograms", Vec::new()),
        ("Snapshots/ListSnapshots", Vec::new()),
        ("Attachments/ListClients", Vec::new()),
        (
            "Jobs/CancelJob",
            rpc::CancelJobRequest { id: "drain-s1".into(), force: false }.encode_to_vec(),
        ),
        ("Health/ListVolumeHealth", Vec::new()),
        ("Erasure/ListCodingStatus", Vec::new()),
    ]);
    for (row, (method, request)) in forbidden.enumerate() {
        assert_eq!(
            call(&program, method, request).await,
            CallOutcome::Denied,
            "row {row}: {method}"
        );
    }
    for (row, (method, request)) in scoped(own, own).into_iter().enumerate() {
        assert_eq!(
            call(&program, method, request).await,
            CallOutcome::Allowed,
            "row {row}: {method}"
        );
    }
    // A watch on an id that is not assigned yet would later show another program's volume.
    let future = rpc::WatchRequest { filter: Some(Filter::Volume(1_000)), ..Default::default() };
    let watched = MetaClient::new(program).watch(future).await;
    assert_eq!(watched.err().map(|status| status.code()), Some(Code::NotFound));
}

/// The methods that a read-only grant allows, whoever holds the session. `Attach` and `Detach` depend on the request.
const READS: &str = "Meta/GetVolume Meta/GetAttachment Meta/FindSegment Meta/ListSegments Meta/Watch Keys/GetKeys
    Jobs/ListJobs Tiering/GetHeatMap Snapshots/ListSnapshots Snapshots/GetSnapshot Health/ListVolumeHealth
    Snapshots/ListSnapshotGroup
    Erasure/ListCodingStatus Attachments/GetAncestor Attachments/SyncClients Attachments/ListClients Jobs/WantChunk";

pub(super) async fn check_read_only(site: &Site, callers: &Callers, objects: &Objects) {
    let Objects { own, readable, .. } = objects;
    let program = channel(site, callers.with_role(Role::Program));
    for (row, (method, request)) in scoped(readable, own).into_iter().enumerate() {
        if ["Meta/Attach", "Attachments/OpenAncestor"].contains(&method) {
            continue;
        }
        let is_read = READS.split_whitespace().any(|read| read == method);
        let expected = if is_read { CallOutcome::Allowed } else { CallOutcome::Denied };
        assert_eq!(call(&program, method, request).await, expected, "row {row}: {method}");
    }

    let reader = || rpc::AttachRequest {
        volume: READABLE.to_owned(),
        mode: rpc::AttachMode::ReadOnly.into(),
        reads_snapshots: true,
        ..Default::default()
    };
    let attach = async |channel: Channel, key: &str| {
        let request = rpc::AttachRequest { request: key.to_owned(), ..reader() };
        let reply = MetaClient::new(channel).attach(request).await.expect("attaches");
        reply.into_inner().attachment.expect("an attachment").session
    };
    let foreign = attach(channel(site, callers.with_role(Role::Admin)), "foreign/1").await;
    let held = attach(program.clone(), "held/1").await;
    for request in [
        rpc::AttachRequest { mode: rpc::AttachMode::Exclusive.into(), ..reader() },
        rpc::AttachRequest { mode: rpc::AttachMode::Shared.into(), ..reader() },
        rpc::AttachRequest { take_over: true, ..reader() },
        rpc::AttachRequest { excludes_writers: true, ..reader() },
        rpc::AttachRequest { roll_back_to: "s".to_owned(), ..reader() },
        rpc::AttachRequest { standby_role: rpc::StandbyRole::Follow.into(), ..reader() },
        rpc::AttachRequest { request: READABLE.to_owned(), ..reader() },
        rpc::AttachRequest { request: "foreign/2".to_owned(), resume: true, ..reader() },
    ] {
        let verdict = call(&program, "Meta/Attach", request.encode_to_vec()).await;
        assert_eq!(verdict, CallOutcome::Denied, "{request:?}");
    }
    for (session, force, expected) in [
        (foreign, false, CallOutcome::Denied),
        (held, true, CallOutcome::Denied),
        (held, false, CallOutcome::Allowed),
    ] {
        let request = rpc::DetachRequest { session, force, ..Default::default() };
        let verdict = call(&program, "Meta/Detach", request.encode_to_vec()).await;
        assert_eq!(verdict, expected, "{request:?}");
    }
}
