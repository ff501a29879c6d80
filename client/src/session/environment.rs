//! A session's injected dependencies: the network, metadata cluster, randomness and lease clock. All other
//! timing uses tokio's clock.

use std::{rc::Rc, sync::Arc, time::Duration};

use futures::future::LocalBoxFuture;
use rand::RngCore;
use rustix::time::{ClockId, clock_gettime};
use tidewater_proto::{
    meta_client::{CallTimeouts, MetaError, News},
    rpc,
};

use super::{
    absent::BootTime,
    dial::Dial,
    direct::{Disks, HostDisks},
    reports::Reports,
    shared_meta::SharedMeta,
    sockets::Sockets,
};
use crate::offload::Offload;

/// Timeouts for status and detach calls.
pub(super) const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(2), total: Duration::from_secs(10) };
/// Attaching may wait until every primary has acknowledged the token; dead ones are replaced first.
pub(crate) const ATTACH: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(15), total: Duration::from_mins(1) };
/// Token checks time out quickly, because the retry state machine repeats them.
pub(super) const CHECK: CallTimeouts =
    CallTimeouts { per_try: Duration::from_millis(500), total: Duration::from_secs(1) };
/// Lookups time out quickly, so that requests fall back to cached routes while meta is down.
pub(super) const LOOKUP: CallTimeouts =
    CallTimeouts { per_try: Duration::from_millis(250), total: Duration::from_millis(600) };
/// Placing a segment takes a Raft commit, an activation, and maybe the removal of a dead server.
pub(super) const PLACE: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(3), total: Duration::from_secs(5) };
/// Timeouts for starting a watch.
const WATCH: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(2), total: Duration::from_secs(5) };

/// The future of a metadata call. These calls are rare enough to box.
pub(crate) type Answer<'a, T> = LocalBoxFuture<'a, Result<T, MetaError>>;

/// The calls that a session makes to the metadata cluster; as in `proto/proto/tidewater.proto`.
pub(crate) trait Control {
    /// Returns the cluster's status, including its id.
    fn status(&self) -> Answer<'_, rpc::StatusReply>;
    fn attach(&self, request: rpc::AttachRequest) -> Answer<'_, rpc::AttachReply>;
    fn detach(&self, request: rpc::DetachRequest) -> Answer<'_, rpc::Empty>;
    fn attachment(&self, request: rpc::AttachmentRequest) -> Answer<'_, rpc::Attachment>;
    /// Lists segments. The result may be stale unless the request is linearizable.
    fn list_segments(
        &self,
        request: rpc::ListSegmentsRequest,
    ) -> Answer<'_, rpc::ListSegmentsReply>;
    /// Looks up a segment linearizably.
    fn find_segment(&self, request: rpc::SegmentRequest) -> Answer<'_, rpc::FindSegmentReply>;
    /// Places a segment if necessary.
    fn ensure_segment(&self, request: rpc::SegmentRequest) -> Answer<'_, rpc::Segment>;
    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News>;
    /// A watch is restarted after this much silence unless its node leads, in case that was removed from the cluster.
    fn watch_quiet_max(&self) -> Duration {
        Duration::from_secs(10)
    }
    /// The address of the meta node that the next call tries first, if known.
    fn node(&self) -> Option<String> {
        None
    }
}

macro_rules! calls {
    ($($name:ident: $call:ident($request:ident) -> $reply:ident within $timeouts:ident;)*) => {
        $(fn $name(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            Box::pin(self.call($timeouts, move |mut meta| {
                let request = request.clone();
                async move { meta.$call(request).await }
            }))
        })*
    };
}

impl Control for SharedMeta {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        // A node that has not joined yet returns an empty cluster id. Try another node.
        let of_a_cluster = |mut meta: rpc::meta_client::MetaClient<_>| async move {
            let status = meta.status(rpc::StatusRequest {}).await?;
            if status.get_ref().cluster.is_empty() {
                return Err(tonic::Status::unavailable(
                    "the meta node has not joined a cluster yet",
                ));
            }
            Ok(status)
        };
        Box::pin(self.call(CALL, of_a_cluster))
    }

    calls! {
        attach: attach(AttachRequest) -> AttachReply within ATTACH;
        detach: detach(DetachRequest) -> Empty within CALL;
        attachment: get_attachment(AttachmentRequest) -> Attachment within CHECK;
        list_segments: list_segments(ListSegmentsRequest) -> ListSegmentsReply within LOOKUP;
        find_segment: find_segment(SegmentRequest) -> FindSegmentReply within LOOKUP;
        ensure_segment: ensure_segment(SegmentRequest) -> Segment within PLACE;
    }

    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News> {
        Box::pin(self.begin_shared_watch(WATCH, request))
    }

    fn node(&self) -> Option<String> {
        Some(self.current_node())
    }
}

pub(crate) struct Environment<D> {
    /// Transport to the chunkserver shards.
    pub(crate) dial: D,
    /// The disks of local chunkservers, if the session may try to read them.
    pub(crate) disks: Option<Rc<dyn Disks>>,
    pub(crate) control: Rc<dyn Control>,
    /// Source of idempotency keys and backoff jitter.
    pub(crate) random: Box<dyn RngCore>,
    /// The lease clock, which includes system suspend.
    pub(crate) boot_time: Box<dyn Fn() -> BootTime>,
    /// The meta nodes to which the session sends heartbeats, if it has an attachment of its own.
    pub(crate) heartbeats_to: Option<Vec<String>>,
    /// The threads besides the session's own.
    pub(crate) offload: Arc<Offload>,
    /// Sent with the heartbeats of the attachment under which the session runs.
    pub(crate) reports: Arc<Reports>,
}

impl Environment<Sockets> {
    /// Creates the production environment, with real sockets, randomness and clock.
    pub(super) fn real(
        control: Rc<dyn Control>,
        heartbeats_to: Option<Vec<String>>,
        offload: Arc<Offload>,
    ) -> Self {
        let random = Box::new(rand::rng());
        let boot_time = Box::new(boot_time);
        let dial = Sockets(Arc::clone(&offload));
        let disks = HostDisks::unless_disabled();
        Self {
            dial,
            disks,
            control,
            random,
            boot_time,
            heartbeats_to,
            offload,
            reports: Arc::default(),
        }
    }
}

impl<D: Dial> Environment<D> {
    /// Generates a random idempotency key for an attach request.
    pub(crate) fn request_name(&mut self) -> String {
        let high = self.random.next_u64();
        let low = self.random.next_u64();
        format!("{high:016x}{low:016x}")
    }
}

/// Reads `CLOCK_BOOTTIME`, so that leases also expire while the machine is suspended.
fn boot_time() -> BootTime {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1_000
}
