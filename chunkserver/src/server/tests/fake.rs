//! A metadata node with one server and one segment.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::StreamExt as _;
use tidewater_proto::{
    feature_level::OLDEST,
    meta_client::{MetaError, News},
    rpc::{
        self,
        meta_server::{Meta, MetaServer},
    },
};
use tokio::{
    net::TcpListener,
    sync::{Notify, watch},
    task::spawn_local,
};
use tokio_stream::{
    Stream,
    wrappers::{TcpListenerStream, WatchStream},
};
use tonic::{Request, Response, Status, transport::Server};

use crate::server::environment::{Answer, Control};

pub(super) const SEGMENT_BYTES: u64 = 1 << 20;

/// State of the fake meta node.
#[derive(Debug)]
pub(super) struct World {
    pub(super) status: rpc::StatusReply,
    /// The run that is registered.
    pub(super) run: Option<u64>,
    /// Simulates a restore from backup, after which the node requests replica lists.
    pub(super) restored: bool,
    pub(super) segment: rpc::Segment,
    pub(super) active: Vec<rpc::ActiveReport>,
    pub(super) deleted: Vec<rpc::DeletedReport>,
    pub(super) copies: Vec<rpc::ReportCopiesRequest>,
    /// Number of heartbeats with `leaving` set.
    pub(super) leaving: usize,
    /// Segments need the server.
    pub(super) is_needed: bool,
    /// Simulates an unreachable node.
    pub(super) is_down: bool,
    /// Number of watches opened.
    pub(super) watches: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Fake {
    world: Arc<Mutex<World>>,
    /// The revision of the last change.
    news: Arc<watch::Sender<u64>>,
    /// Notified when a replica list arrives.
    pub(super) reported: Arc<Notify>,
}

type Answered<T> = Result<Response<T>, Status>;

impl Fake {
    pub(super) fn new() -> Self {
        let segment = rpc::Segment {
            volume: 1,
            revision: 1,
            epoch: 1,
            primary: 1,
            members: [1, 2].map(|id| rpc::Member { replica: id, server: id, fresh: false }).into(),
            ..rpc::Segment::default()
        };
        let status = rpc::StatusReply {
            cluster: "fake".to_owned(),
            node: 1,
            leader: Some(1),
            feature_level: OLDEST,
            ..rpc::StatusReply::default()
        };
        let world = World {
            status,
            run: None,
            restored: false,
            segment,
            active: Vec::new(),
            deleted: Vec::new(),
            copies: Vec::new(),
            leaving: 0,
            is_needed: false,
            is_down: false,
            watches: 0,
        };
        let news = Arc::new(watch::Sender::new(1));
        Self { world: Arc::new(Mutex::new(world)), news, reported: Arc::default() }
    }

    /// Serves gRPC on a free port and returns the address.
    pub(super) async fn listen(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let server = Server::builder().add_service(MetaServer::new(self.clone()));
        spawn_local(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn called(&self) -> Result<MutexGuard<'_, World>, Status> {
        let world = self.world();
        if world.is_down { Err(Status::unavailable("no leader")) } else { Ok(world) }
    }
}

macro_rules! meta {
    ({ $($name:ident($request:ident) -> $reply:ident;)* } $($rest:tt)*) => {
        #[tonic::async_trait]
        impl Meta for Fake {
            $(async fn $name(&self, _: Request<rpc::$request>) -> Answered<rpc::$reply> {
                Err(Status::unimplemented("not needed here"))
            })*
            $($rest)*
        }
    };
}

meta! {
    {
        init_cluster(InitClusterRequest) -> InitClusterReply;
        add_meta_node(AddMetaNodeRequest) -> Empty;
        remove_meta_node(RemoveMetaNodeRequest) -> Empty;
        transfer_leader(TransferLeaderRequest) -> Empty;
        list_servers(Empty) -> ListServersReply;
        set_server(SetServerRequest) -> Empty;
        remove_server(RemoveServerRequest) -> Empty;
        finish_restore(FinishRestoreRequest) -> Empty;
        list_volumes(ListVolumesRequest) -> ListVolumesReply;
        get_volume(GetVolumeRequest) -> Volume;
        rename_volume(RenameVolumeRequest) -> Volume;
        delete_volume(DeleteVolumeRequest) -> Volume;
        restore_volume(RestoreVolumeRequest) -> Volume;
        purge_volume(PurgeVolumeRequest) -> Empty;
        register_program(RegisterProgramRequest) -> Program;
        list_programs(Empty) -> ListProgramsReply;
        remove_program(RemoveProgramRequest) -> Empty;
        attach(AttachRequest) -> AttachReply;
        detach(DetachRequest) -> Empty;
        get_attachment(AttachmentRequest) -> Attachment;
        ensure_segment(SegmentRequest) -> Segment;
        find_segment(SegmentRequest) -> FindSegmentReply;
        list_segments(ListSegmentsRequest) -> ListSegmentsReply;
        move_primary(MovePrimaryRequest) -> Segment;
        list_events(ListEventsRequest) -> ListEventsReply;
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<rpc::WatchReply, Status>> + Send>>;

    async fn status(&self, _: Request<rpc::StatusRequest>) -> Answered<rpc::StatusReply> {
        Ok(Response::new(self.called()?.status.clone()))
    }

    async fn watch(&self, _: Request<rpc::WatchRequest>) -> Answered<Self::WatchStream> {
        self.called()?.watches += 1;
        let fake = self.clone();
        let news = WatchStream::new(self.news.subscribe());
        Ok(Response::new(Box::pin(news.map(move |revision| {
            let segments = vec![fake.world().segment.clone()];
            Ok(rpc::WatchReply { revision, full: true, segments, ..rpc::WatchReply::default() })
        }))))
    }

    async fn register_server(
        &self,
        request: Request<rpc::RegisterServerRequest>,
    ) -> Answered<rpc::RegisterServerReply> {
        let mut world = self.called()?;
        world.run = Some(request.into_inner().run);
        Ok(Response::new(rpc::RegisterServerReply {
            cluster: "fake".to_owned(),
            server: 1,
            segment_bytes: SEGMENT_BYTES,
            report_copies: world.restored,
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<rpc::HeartbeatRequest>,
    ) -> Answered<rpc::HeartbeatReply> {
        let (mut world, beat) = (self.called()?, request.into_inner());
        world.leaving += usize::from(beat.leaving);
        let register = world.run != Some(beat.run);
        let may_leave = beat.leaving && !world.is_needed;
        Ok(Response::new(rpc::HeartbeatReply { register, may_leave, ..Default::default() }))
    }

    async fn report_copies(
        &self,
        request: Request<rpc::ReportCopiesRequest>,
    ) -> Answered<rpc::Empty> {
        self.called()?.copies.push(request.into_inner());
        self.reported.notify_one();
        Ok(Response::new(rpc::Empty {}))
    }

    async fn report_active(
        &self,
        request: Request<rpc::ReportActiveRequest>,
    ) -> Answered<rpc::Empty> {
        self.called()?.active.extend(request.into_inner().reports);
        Ok(Response::new(rpc::Empty {}))
    }

    async fn report_deleted(
        &self,
        request: Request<rpc::ReportDeletedRequest>,
    ) -> Answered<rpc::Empty> {
        self.called()?.deleted.extend(request.into_inner().reports);
        Ok(Response::new(rpc::Empty {}))
    }

    async fn change_set(
        &self,
        request: Request<rpc::ChangeSetRequest>,
    ) -> Answered<rpc::ChangeSetReply> {
        let (mut world, request) = (self.called()?, request.into_inner());
        if request.index != world.segment.index {
            return Err(Status::not_found("no such segment"));
        }
        if request.expected_epoch != world.segment.epoch {
            return Err(Status::failed_precondition("another epoch"));
        }
        world.segment.epoch += 1;
        world.segment.revision += 1;
        self.news.send_replace(world.segment.revision);
        Ok(Response::new(rpc::ChangeSetReply { changed: true, segment: Some(world.segment.clone()) }))
    }
}

macro_rules! calls {
    ($($name:ident: $call:ident($request:ident) -> $reply:ident;)*) => {
        $(fn $name(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            Box::pin(async move {
                let answered = Meta::$call(self, Request::new(request)).await;
                answered.map(Response::into_inner).map_err(|status| (&status).into())
            })
        })*
    };
}

/// Calls the fake directly, bypassing gRPC.
impl Control for Fake {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        let status = self.called().map(|world| world.status.clone());
        Box::pin(async move { status.map_err(|status| (&status).into()) })
    }

    fn report_server(&self, _: rpc::ServerReport) -> Answer<'_, rpc::Empty> {
        panic!("no telemetry is ordered")
    }

    fn report_tiers(&self, _: rpc::TierReport) -> Answer<'_, rpc::TierOrders> {
        panic!("no shard summarises its tiers")
    }

    fn change_sets(&self, _: rpc::ChangeSetsRequest) -> Answer<'_, rpc::ChangeSetsReply> {
        panic!("the only segment proposes one change at a time")
    }

    fn report_coding(&self, _: rpc::ReportCodingRequest) -> Answer<'_, rpc::ReportCodingReply> {
        panic!("no segment is erasure-coded")
    }

    fn sync_keys(&self, _: rpc::SyncKeysRequest) -> Answer<'_, rpc::SyncKeysReply> {
        panic!("no volume is encrypted")
    }

    fn report_snapshots(&self, _: rpc::ReportSnapshotsRequest) -> Answer<'_, rpc::Empty> {
        panic!("no segment has snapshots")
    }

    calls! {
        register: register_server(RegisterServerRequest) -> RegisterServerReply;
        heartbeat: heartbeat(HeartbeatRequest) -> HeartbeatReply;
        report_copies: report_copies(ReportCopiesRequest) -> Empty;
        report_active: report_active(ReportActiveRequest) -> Empty;
        report_deleted: report_deleted(ReportDeletedRequest) -> Empty;
        change_set: change_set(ChangeSetRequest) -> ChangeSetReply;
    }

    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News> {
        Box::pin(async move {
            let begun = Meta::watch(self, Request::new(request)).await;
            let news = begun.map_err(|status| MetaError::from(&status))?.into_inner();
            Ok(news
                .map(|reported| reported.map_err(|status| MetaError::from(&status)))
                .boxed_local())
        })
    }
}
