//! Runs the production session on a simulated [`Host`], with its lock, routes, connections, watchdog and heartbeats.
//!
//! Everything runs in the caller's `LocalSet`, and is deterministic if tokio's clock is paused.

use std::{
    cell::RefCell, io, net::SocketAddr, num::NonZeroUsize, rc::Rc, sync::Arc, time::Duration,
};

use futures::{
    StreamExt as _,
    future::{LocalBoxFuture, ready},
    stream::LocalBoxStream,
};
use rand::{SeedableRng as _, rngs::SmallRng};
use tidewater_proto::{
    entry::Payload,
    feature_level::SUPPORTED,
    frame::Frame,
    ids::{SessionId, Token},
    link::LinkError,
    meta_client::{CallTimeouts, MetaError, News},
    peer::{Action, Reply},
    rpc,
};
use tokio::{task::spawn_local, time::Instant};

pub use super::direct::{Disks, SlotFile};
use super::{
    attach::{OpenError, Session},
    dial::{Dial, FrameSink, FrameSource},
    environment::{ATTACH, Answer, CALL, CHECK, Control, Environment, LOOKUP, PLACE},
    heartbeat,
    roster::{Registered, Roster, Schedule},
    router::{PartDone, class},
};
use crate::{error::BlockError, offload::Offload, open::Open, retry::Class, split::Part};

/// A call to the metadata cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant is the RPC of that name")]
pub enum MetaRequest {
    Attach(Box<rpc::AttachRequest>),
    Detach(rpc::DetachRequest),
    GetAttachment(rpc::AttachmentRequest),
    ListSegments(rpc::ListSegmentsRequest),
    FindSegment(rpc::SegmentRequest),
    EnsureSegment(rpc::SegmentRequest),
    SendHeartbeats(Box<rpc::SessionHeartbeats>),
}

/// The reply to the [`MetaRequest`] of the same name.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant is the RPC of that name")]
#[allow(clippy::large_enum_variant, reason = "a reply is unpacked at once")]
pub enum MetaReply {
    Attach(rpc::AttachReply),
    Detach(rpc::Empty),
    GetAttachment(rpc::Attachment),
    ListSegments(rpc::ListSegmentsReply),
    FindSegment(rpc::FindSegmentReply),
    EnsureSegment(rpc::Segment),
    SendHeartbeats(rpc::SessionHeartbeatsReply),
}

/// The received frames of a connection, and the function that sends one. Dropping that function closes the connection.
pub type Connection = (LocalBoxStream<'static, Frame>, Box<dyn Fn(&Frame)>);

/// The machine on which a session runs.
pub trait Host {
    /// Connects to a shard. The session applies the timeout.
    fn dial(&self, address: SocketAddr) -> LocalBoxFuture<'_, io::Result<Connection>>;

    /// Repeats a call until it is answered, or its time is up.
    fn call(
        &self,
        request: MetaRequest,
        timeouts: CallTimeouts,
    ) -> LocalBoxFuture<'_, Result<MetaReply, MetaError>>;

    /// Starts a watch of the volume.
    fn watch(&self) -> News;

    /// The servers' disks, if the session may read some of them directly.
    fn disks(&self) -> Option<Rc<dyn Disks>> {
        None
    }

    /// The time that the lease clock has failed to count. Only a planted bug loses any.
    fn lost_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Presents a [`Host`] as a session's transport and meta client.
#[derive(Clone)]
struct Adapter {
    host: Rc<dyn Host>,
    cluster: &'static str,
}

type SendFrame = Box<dyn Fn(&Frame)>;

#[derive(Clone)]
struct Sender(Rc<RefCell<Option<SendFrame>>>);

struct Reader(LocalBoxStream<'static, Frame>);

impl Dial for Adapter {
    type Reader = Reader;
    type Sender = Sender;

    async fn dial(&self, address: SocketAddr) -> Result<(Reader, Sender), LinkError> {
        let (frames, send) = self.host.dial(address).await?;
        Ok((Reader(frames), Sender(Rc::new(RefCell::new(Some(send))))))
    }
}

impl FrameSource for Reader {
    async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        Ok(self.0.next().await)
    }
}

impl FrameSink for Sender {
    fn send(&self, frame: &Frame) {
        if let Some(send) = &*self.0.borrow() {
            send(frame);
        }
    }

    /// The host decides by opening a server's disks, or by refusing to.
    fn is_local(&self) -> bool {
        true
    }

    fn end(&self) {
        self.0.take();
    }
}

macro_rules! calls {
    ($($name:ident: $call:ident($request:ident) -> $reply:ident within $timeouts:ident;)*) => {
        $(fn $name(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            Box::pin(async move {
                match self.host.call(MetaRequest::$call(request.into()), $timeouts).await? {
                    MetaReply::$call(reply) => Ok(reply),
                    other => unreachable!("{other:?} is the reply to another call"),
                }
            })
        })*
    };
}

impl Control for Adapter {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        let cluster = self.cluster.to_owned();
        Box::pin(ready(Ok(rpc::StatusReply {
            cluster,
            feature_level: SUPPORTED,
            ..Default::default()
        })))
    }

    calls! {
        attach: Attach(AttachRequest) -> AttachReply within ATTACH;
        detach: Detach(DetachRequest) -> Empty within CALL;
        attachment: GetAttachment(AttachmentRequest) -> Attachment within CHECK;
        list_segments: ListSegments(ListSegmentsRequest) -> ListSegmentsReply within LOOKUP;
        find_segment: FindSegment(SegmentRequest) -> FindSegmentReply within LOOKUP;
        ensure_segment: EnsureSegment(SegmentRequest) -> Segment within PLACE;
    }

    fn watch(&self, _: rpc::WatchRequest) -> Answer<'_, News> {
        Box::pin(ready(Ok(self.host.watch())))
    }
}

impl Adapter {
    /// Takes the place of the heartbeat thread.
    async fn send_heartbeats(self, session: Registered) {
        let mut roster = Roster::default();
        roster.insert(0, session);
        let signals = Arc::clone(&roster.signals);
        let mut schedule = Schedule::new(&signals);
        while !roster.is_empty() {
            let request = roster.request(self.cluster, schedule.next().await);
            let call = self.host.call(MetaRequest::SendHeartbeats(request.into()), heartbeat::CALL);
            if let Ok(MetaReply::SendHeartbeats(reply)) = call.await {
                roster.take_reply(reply);
            }
        }
    }
}

/// An attachment. Its tasks run until their `LocalSet` is dropped, which is the equivalent of a crash.
pub struct HostedSession(Session<Adapter>);

impl HostedSession {
    /// Attaches `volume`. `seed` determines the request id and the backoff jitter.
    pub fn open(
        host: Rc<dyn Host>,
        cluster: &'static str,
        volume: String,
        options: Open,
        seed: u64,
    ) -> LocalBoxFuture<'static, Result<Self, OpenError>> {
        let adapter = Adapter { host, cluster };
        Box::pin(async move {
            let booted_at = Instant::now();
            let host = Rc::clone(&adapter.host);
            let uptime = move || booted_at.elapsed().saturating_sub(host.lost_time());
            let environment = Environment {
                dial: adapter.clone(),
                disks: adapter.host.disks(),
                control: Rc::new(adapter.clone()),
                random: Box::new(SmallRng::seed_from_u64(seed)),
                boot_time: Box::new(move || uptime().as_micros() as u64),
                heartbeats_to: None,
                offload: Arc::new(Offload::new(Some(NonZeroUsize::MIN))),
                reports: Arc::default(),
            };
            let session = Session::open(environment, &volume, &options, Arc::default()).await?;
            spawn_local(adapter.send_heartbeats(Registered {
                session: session.lock.session,
                ended: None,
                loss: None,
                meter: Arc::clone(&session.router.stats.meter),
                reports: Arc::clone(&session.router.reports),
            }));
            Ok(Self(session))
        })
    }

    /// The id of the attachment.
    pub fn id(&self) -> SessionId {
        self.0.lock.session
    }

    /// The newest fencing token that the session knows.
    pub fn token(&self) -> Token {
        self.0.lock.ownership().token
    }

    /// Whether the session has learned that its attachment has ended.
    pub fn is_fenced(&self) -> bool {
        self.0.lock.is_fenced()
    }

    /// Delivers one request, and returns its reply, or `None` if the segment is not placed. With `places`, the request
    /// places a missing segment as a write does.
    pub fn request(
        &self,
        part: Part,
        action: Action<Payload>,
        places: bool,
    ) -> LocalBoxFuture<'static, Result<Option<Reply>, BlockError>> {
        let router = Rc::clone(&self.0.router);
        let class = if places { Class::Write } else { class(&action) };
        Box::pin(async move {
            match router.run_part_as(class, part.segment, Some(part.extent), action).await? {
                PartDone::Reply(reply) => Ok(Some(reply)),
                PartDone::Hole => Ok(None),
            }
        })
    }
}
