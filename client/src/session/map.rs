//! The session's cache of segment routes, and the lookups that fill it.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_proto::{
    ids::{SegmentId, ServerId},
    meta_client::{MetaCode, MetaError},
    record::{Route, SegmentRecord, ServerAddress},
    rpc,
};
use tokio::{
    sync::{oneshot, watch},
    task::spawn_local,
    time::{Instant, sleep, timeout},
};

use super::{
    absent::{Absent, BootTime},
    attempts::Attempts,
    environment::Control,
    links::ShardKey,
    lock::Lock,
    reports::Reports,
};
use crate::{retry::Event, throttle::Throttle};

/// Delay before restarting a watch.
const WATCH_PAUSE: Duration = Duration::from_millis(500);
/// The longest time for which an idle session with [`Open::lazy_watch`](crate::Open::lazy_watch) has no watch.
const DOZE_MAX: Duration = Duration::from_mins(2);
/// Lookups in flight at once.
const LOOKUPS_MAX: usize = 8;

/// A segment index, and whether its lookup must be linearizable.
type LookupKey = (u32, bool);

/// The cached routes and size of a volume. A watch keeps them current, but correctness does not depend on it,
/// because servers reject requests with stale routes.
pub(super) struct Map {
    lock: Rc<Lock>,
    control: Rc<dyn Control>,
    /// The lease clock, which includes system suspend.
    boot_time: Box<dyn Fn() -> BootTime>,
    /// The latest known size, shared with the volume's handles.
    pub(super) size_bytes: Arc<AtomicU64>,
    /// Signals each growth. While it has receivers, even a lazy watch keeps running.
    pub(super) grown: watch::Sender<()>,
    absent: RefCell<Absent>,
    routes: RefCell<BTreeMap<u32, Rc<Route>>>,
    servers: RefCell<BTreeMap<ServerId, ServerAddress>>,
    /// Requests waiting for the next lookup. They cannot join one in progress, whose result might predate a
    /// write that they must see.
    waiting: RefCell<BTreeMap<LookupKey, Vec<oneshot::Sender<Event>>>>,
    looking: Cell<bool>,
    /// Requests waiting for each segment's placement. They share one call.
    placing: RefCell<BTreeMap<u32, Vec<oneshot::Sender<Event>>>>,
    /// Segments that this session has asked to place. Its absence leases no longer cover them, because other
    /// sessions can write to them before the placement reply arrives.
    asked: RefCell<BTreeSet<u32>>,
    attempts: Rc<Attempts>,
}

impl Map {
    pub(super) fn new(
        lock: Rc<Lock>,
        control: Rc<dyn Control>,
        boot_time: Box<dyn Fn() -> BootTime>,
        size_bytes: u64,
        attempts: &Rc<Attempts>,
    ) -> Self {
        Self {
            lock,
            control,
            boot_time,
            size_bytes: Arc::new(AtomicU64::new(size_bytes)),
            grown: watch::Sender::default(),
            absent: RefCell::default(),
            routes: RefCell::default(),
            servers: RefCell::default(),
            waiting: RefCell::default(),
            looking: Cell::new(false),
            placing: RefCell::default(),
            asked: RefCell::default(),
            attempts: Rc::clone(attempts),
        }
    }

    /// The time on the lease clock.
    pub(super) fn now(&self) -> BootTime {
        (self.boot_time)()
    }

    pub(super) fn route(&self, segment: u32) -> Option<Rc<Route>> {
        self.routes.borrow().get(&segment).cloned()
    }

    /// Whether `server` is a member in any cached route.
    pub(super) fn uses(&self, server: ServerId) -> bool {
        self.routes.borrow().values().any(|route| route.servers.contains(&server))
    }

    /// For each shard that is a primary in a cached route, the first segment that it leads.
    pub(super) fn primaries(&self) -> BTreeMap<ShardKey, SegmentId> {
        let mut primaries = BTreeMap::new();
        for route in self.routes.borrow().values() {
            if let Some((key, _)) = self.shard(route.primary, route.segment) {
                primaries.entry(key).or_insert(route.segment);
            }
        }
        primaries
    }

    /// Caches `route` if it is newer, and wakes the segment's outstanding attempts if its primary changed.
    pub(super) fn learn(&self, route: &Rc<Route>) {
        if route.segment.volume != self.lock.volume {
            return;
        }
        let mut routes = self.routes.borrow_mut();
        let known = routes.entry(route.segment.index).or_insert_with(|| Rc::clone(route));
        if route.epoch > known.epoch {
            let moved = route.primary != known.primary;
            *known = Rc::clone(route);
            if moved {
                self.attempts.moved(route.segment.index);
            }
        }
    }

    /// Caches segment records and server addresses, skipping malformed ones.
    pub(super) fn take(&self, segments: &[rpc::Segment], servers: &[rpc::ServerAddress]) {
        for segment in segments {
            match SegmentRecord::try_from(segment) {
                Ok(record) => self.learn(&Rc::new(Route::from(&record))),
                Err(error) => tracing::warn!(%error, "segment record skipped"),
            }
        }
        for server in servers {
            match ServerAddress::try_from(server) {
                Ok(address) => drop(self.servers.borrow_mut().insert(address.server, address)),
                Err(error) => tracing::warn!(%error, "server address skipped"),
            }
        }
    }

    /// Returns the shard of `server` that owns `segment` and its address, or `None` for an unknown server.
    pub(super) fn shard(
        &self,
        server: ServerId,
        segment: SegmentId,
    ) -> Option<(ShardKey, SocketAddr)> {
        let servers = self.servers.borrow();
        let shards = &servers.get(&server)?.shards;
        let shard = segment.shard(shards.len());
        Some(((server, shard), shards[shard]))
    }

    /// Watches the volume's segment records, size and limits until the future is dropped. Signals each new handover.
    pub(super) async fn follow(
        self: Rc<Self>,
        throttle: Rc<Throttle>,
        reports: Arc<Reports>,
        is_lazy: bool,
    ) {
        let mut revision = 0;
        // A lazy watch ends when it is quiet, even on the leader.
        let reports = (!is_lazy).then_some(&*reports);
        loop {
            if let Err(error) = self.follow_once(&mut revision, &throttle, reports).await {
                tracing::debug!(volume = %self.lock.volume, %error, "watch ended");
            }
            sleep(WATCH_PAUSE).await;
            if is_lazy && self.grown.is_closed() {
                timeout(DOZE_MAX, self.attempts.doze()).await.unwrap_or_default();
            }
            self.find_leader().await;
        }
    }

    /// Points the meta client at the leader by making a linearizable call. Otherwise the watch could restart
    /// on a removed node that receives no updates.
    async fn find_leader(&self) {
        let volume = self.lock.volume.0;
        let request = rpc::ListSegmentsRequest { volume, first: 0, limit: 1, linearizable: true };
        if let Err(error) = self.control.list_segments(request).await {
            tracing::debug!(%error, "no leader");
        }
    }

    async fn follow_once(
        &self,
        revision: &mut u64,
        throttle: &Throttle,
        reports: Option<&Reports>,
    ) -> Result<(), MetaError> {
        let filter = Some(rpc::watch_request::Filter::Volume(self.lock.volume.0));
        let request = rpc::WatchRequest { from_revision: *revision, filter, known_revision: 0 };
        let asked = self.control.node();
        let mut updates = self.control.watch(request).await?;
        let node = self.control.node().filter(|node| asked.as_ref() == Some(node));
        loop {
            let news = tokio::select! {
                biased;
                news = updates.try_next() => news,
                () = await_stale(self.control.watch_quiet_max(), node.as_deref(), reports) => break,
            };
            let Some(news) = news? else { break };
            self.take(&news.segments, &news.servers);
            // Volumes only grow, so ignore a smaller size from a lagging node.
            if self.size_bytes.fetch_max(news.size_bytes, Ordering::Relaxed) < news.size_bytes {
                self.grown.send_replace(());
            }
            if let Some(limits) = news.limits {
                throttle.set_limits(limits);
            }
            if news.has_handover {
                self.lock.changed.notify_one();
            }
            // Partial replies carry revision 0.
            *revision = news.revision.max(*revision);
        }
        Ok(())
    }

    /// Looks up a segment with an RPC that starts after this call, unless an absence lease covers it.
    pub(super) async fn refresh(self: &Rc<Self>, segment: u32, fresh: bool) -> Event {
        if fresh && self.is_absent(segment) {
            return Event::Absent;
        }
        let (sender, receiver) = oneshot::channel();
        self.waiting.borrow_mut().entry((segment, fresh)).or_default().push(sender);
        if !self.looking.replace(true) {
            spawn_local(Rc::clone(self).look());
        }
        receiver.await.unwrap_or(Event::MapUnavailable)
    }

    async fn look(self: Rc<Self>) {
        loop {
            let batch = std::mem::take(&mut *self.waiting.borrow_mut());
            if batch.is_empty() {
                self.looking.set(false);
                return;
            }
            let map = &self;
            stream::iter(batch)
                .for_each_concurrent(LOOKUPS_MAX, |((segment, fresh), waiters)| async move {
                    answer(waiters, &map.look_up(segment, fresh).await);
                })
                .await;
        }
    }

    /// Returns whether an absence lease guarantees that the segment is unwritten.
    fn is_absent(&self, segment: u32) -> bool {
        self.route(segment).is_none()
            && !self.asked.borrow().contains(&segment)
            && self.absent.borrow().contains(segment, self.now())
    }

    async fn look_up(&self, segment: u32, fresh: bool) -> Event {
        match fresh {
            // An earlier lookup may have returned a lease that covers this segment too.
            true if self.is_absent(segment) => Event::Absent,
            true => self.find(segment).await,
            false => self.list(segment).await,
        }
    }

    /// Looks up a segment on any meta node. The result may be stale.
    async fn list(&self, segment: u32) -> Event {
        let volume = self.lock.volume.0;
        let first = segment;
        let request = rpc::ListSegmentsRequest { volume, first, limit: 1, linearizable: false };
        match self.control.list_segments(request).await {
            Ok(reply) => {
                self.take(&reply.segments, &reply.servers);
                self.found(&reply.segments, segment)
            }
            // A node that lags behind may not know a new volume.
            Err(error) if error.code == MetaCode::NotFound => Event::MapUnavailable,
            Err(error) => map_failure(&error),
        }
    }

    /// Looks up a segment linearizably on the leader, caching any absence lease.
    async fn find(&self, segment: u32) -> Event {
        let asked = self.now();
        let found = match self.control.find_segment(self.request(segment)).await {
            Ok(found) => found,
            Err(error) => return map_failure(&error),
        };
        if let Some(record) = found.segment {
            self.take(std::slice::from_ref(&record), &found.servers);
            return self.found(&[record], segment);
        }
        let end = found.absent_before;
        let lease_ms = found.absent_ms;
        self.absent.borrow_mut().learn(segment, end, asked, lease_ms);
        Event::Absent
    }

    fn request(&self, segment: u32) -> rpc::SegmentRequest {
        let volume = self.lock.volume.0;
        let session = self.lock.session.0;
        rpc::SegmentRequest { volume, index: segment, session }
    }

    fn found(&self, segments: &[rpc::Segment], segment: u32) -> Event {
        if segments.iter().any(|s| s.index == segment && s.volume == self.lock.volume.0) {
            self.route(segment).map_or(Event::MapUnavailable, Event::Routed)
        } else {
            Event::Absent
        }
    }

    /// Requests a segment's placement and waits until its primary is active.
    pub(super) async fn place(self: &Rc<Self>, segment: u32) -> Event {
        let (sender, receiver) = oneshot::channel();
        let first = {
            let mut placing = self.placing.borrow_mut();
            let waiters = placing.entry(segment).or_default();
            waiters.push(sender);
            waiters.len() == 1
        };
        if first {
            self.asked.borrow_mut().insert(segment);
            let map = Rc::clone(self);
            spawn_local(async move {
                let event = map.ensure(segment).await;
                let waiters = map.placing.borrow_mut().remove(&segment).unwrap_or_default();
                answer(waiters, &event);
            });
        }
        receiver.await.unwrap_or(Event::MapUnavailable)
    }

    async fn ensure(&self, segment: u32) -> Event {
        let placed = match self.control.ensure_segment(self.request(segment)).await {
            Ok(placed) => placed,
            Err(error) => return map_failure(&error),
        };
        let is_known = |m: &rpc::Member| self.servers.borrow().contains_key(&ServerId(m.server));
        self.take(std::slice::from_ref(&placed), &[]);
        if !placed.members.iter().all(is_known) {
            return self.look_up(segment, false).await;
        }
        self.found(&[placed], segment)
    }
}

/// Resolves at the first multiple of `period` at which a silent watch on `node` may be stale. The leader is silent only
/// because nothing has changed, so no timer runs while `node` answers the heartbeats.
async fn await_stale(period: Duration, node: Option<&str>, reports: Option<&Reports>) {
    let Some((node, reports)) = node.zip(reports) else { return sleep(period).await };
    let began = Instant::now();
    let mut leader = reports.leader();
    let is_other = |leader: &Option<Arc<str>>| leader.as_deref() != Some(node);
    while leader.wait_for(is_other).await.is_ok() {
        // Each watch keeps its phase, so that one failed heartbeat does not restart them all.
        let phase = began.elapsed().as_nanos() % period.as_nanos();
        sleep(period.saturating_sub(Duration::from_nanos(phase as u64))).await;
        if is_other(&leader.borrow()) {
            return;
        }
    }
}

fn answer(waiters: Vec<oneshot::Sender<Event>>, event: &Event) {
    for waiter in waiters {
        if waiter.send(event.clone()).is_err() {
            tracing::trace!("segment lookup was abandoned by its caller");
        }
    }
}

fn map_failure(error: &MetaError) -> Event {
    match error.code {
        MetaCode::NotFound => Event::NoVolume,
        MetaCode::NoRoom => Event::Unplaceable,
        _ => Event::MapUnavailable,
    }
}
