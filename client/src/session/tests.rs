//! Deterministic session tests with in-memory connections, a fake meta node, seeded randomness and a paused
//! clock.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use rand::{SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    frame::Frame,
    ids::ServerId,
    meta_client::{MetaCode, MetaError, News},
    rpc::{self, meta_server::Meta},
};
use tokio::{
    task::{LocalSet, spawn_local},
    time::{Instant, sleep},
};
use tonic::{Request, Response, Status};

use super::{
    attach::OpenError,
    dial::{Dial, FrameSink as _, FrameSource as _},
    environment::{Answer, Control, Environment},
    ownership::Exit,
    shared_meta,
    sim::{SimConnection, SimNet},
    volume::LocalVolume,
};
use crate::{
    device::{Io, IoDone, LocalBlockDevice as _},
    error::{BlockError, Kind, Outcome},
    open::Open,
    stats::VolumeStats,
};

mod corruption;
mod direct;
#[expect(dead_code, reason = "the tests over sockets use the rest")]
#[path = "../../tests/client/fake/mod.rs"]
mod fake;
mod inactive;
mod pacing;
mod reports;
mod transport;

use fake::{A, B, Fake, Fault, SESSION, SIZE, server};

fn answer<'a, T>(call: impl Future<Output = Result<Response<T>, Status>> + 'a) -> Answer<'a, T> {
    Box::pin(async { call.await.map(Response::into_inner).map_err(|status| (&status).into()) })
}

macro_rules! calls {
    ($($name:ident: $call:ident($request:ident) -> $reply:ident;)*) => {
        $(fn $name(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            answer(Meta::$call(self, Request::new(request)))
        })*
    };
}

impl Control for Fake {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        answer(Meta::status(self, Request::new(rpc::StatusRequest {})))
    }

    calls! {
        attach: attach(AttachRequest) -> AttachReply;
        detach: detach(DetachRequest) -> Empty;
        attachment: get_attachment(AttachmentRequest) -> Attachment;
        list_segments: list_segments(ListSegmentsRequest) -> ListSegmentsReply;
        find_segment: find_segment(SegmentRequest) -> FindSegmentReply;
        ensure_segment: ensure_segment(SegmentRequest) -> Segment;
    }

    fn node(&self) -> Option<String> {
        Some("fake".to_owned())
    }

    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News> {
        WATCHES.set(WATCHES.get() + 1);
        Box::pin(async move {
            let news = answer(Meta::watch(self, Request::new(request))).await?;
            Ok(news.map(|update| update.map_err(|status| MetaError::from(&status))).boxed_local())
        })
    }
}

thread_local! {
    /// The number of watches that this thread's sessions have started.
    static WATCHES: Cell<u32> = const { Cell::new(0) };
}

/// Checks the [`Control`] behaviour that a session relies on, for the gRPC and in-memory implementations.
async fn control_keeps_the_contract(control: &dyn Control, fake: &Fake) {
    assert_eq!(control.status().await.expect("answers").cluster, "fake");
    let attached = control.attach(rpc::AttachRequest::default()).await.expect("attached");
    assert_eq!(attached.attachment.expect("an attachment").session, SESSION.0);
    let request = rpc::SegmentRequest { volume: 3, index: 1, session: SESSION.0 };
    fake.world().absent_ms = 70;
    let absent = control.find_segment(request).await.expect("answers");
    assert_eq!((absent.segment, absent.absent_ms), (None, 70));
    let placed = control.ensure_segment(request).await.expect("placed");
    let found = control.find_segment(request).await.expect("answers");
    assert_eq!(found.segment.as_ref(), Some(&placed));
    let list = rpc::ListSegmentsRequest { volume: 3, limit: 9, ..Default::default() };
    assert_eq!(control.list_segments(list).await.expect("answers").segments.len(), 1);

    let mut news = control.watch(rpc::WatchRequest::default()).await.expect("begins");
    let first = news.next().await.expect("the watch is open").expect("news");
    assert_eq!(first.segments, [placed]);
    fake.world().size *= 2;
    fake.announce();
    let second = news.next().await.expect("the watch is open").expect("news");
    assert_eq!(second.size_bytes, 2 * first.size_bytes);

    let attachment = rpc::AttachmentRequest { session: SESSION.0 };
    assert_eq!(control.attachment(attachment).await.expect("is there").token, 5);
    control.detach(rpc::DetachRequest::default()).await.expect("detached");
    let gone = control.attachment(attachment).await.expect_err("is not there");
    assert_eq!(gone.code, MetaCode::NotFound);
    fake.world().meta_down = true;
    let unanswered = control.attachment(attachment).await.expect_err("meta is down");
    assert_eq!(unanswered.code, MetaCode::Unreachable);
}

#[tokio::test(flavor = "local")]
async fn meta_nodes_over_grpc_keep_the_contract() {
    let fake = Fake::start().await;
    let client = shared_meta::client(std::slice::from_ref(&fake.meta)).expect("an address");
    control_keeps_the_contract(&*client, &fake).await;
}

#[tokio::test(start_paused = true)]
async fn a_meta_node_in_memory_keeps_the_contract() {
    let fake = Fake::bare();
    control_keeps_the_contract(&fake, &fake).await;
}

/// Checks that the clock advances during a sleep and that idempotency keys differ.
async fn time_and_randomness_keep_the_contract(mut environment: Environment<impl Dial>) {
    let begun = (environment.boot_time)();
    sleep(Duration::from_millis(20)).await;
    assert!((environment.boot_time)() >= begun + 20_000);
    assert_ne!(environment.request_name(), environment.request_name());
}

#[tokio::test]
async fn the_operating_systems_time_and_randomness_keep_the_contract() {
    let meta = shared_meta::client(&["127.0.0.1:1".to_owned()]).expect("an address");
    time_and_randomness_keep_the_contract(Environment::real(meta, None, Arc::default())).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn simulated_time_and_randomness_keep_the_contract() {
    time_and_randomness_keep_the_contract(Sim::new().environment(7)).await;
}

/// A received request: `(milliseconds since start, server, operation number, epoch)`.
type Got = (u64, ServerId, u64, u64);

/// An in-memory cluster that records the requests it receives.
struct Sim {
    fake: Fake,
    net: SimNet,
    start: Instant,
    got: Rc<RefCell<Vec<Got>>>,
    /// Number of open connections.
    open: Rc<Cell<usize>>,
    /// Service time per request. Each connection serves requests sequentially.
    work: Rc<Cell<Duration>>,
}

impl Sim {
    fn new() -> Self {
        let fake = Fake::bare();
        let net = SimNet::default();
        let (got, open, work) = Default::default();
        let sim = Self { fake, net, start: Instant::now(), got, open, work };
        for id in [A, B] {
            let address: SocketAddr = ([10, 0, 0, id.0 as u8], 7411).into();
            sim.fake.world().addresses.insert(id, address);
            let mut connections = sim.net.listen(address);
            let fake = sim.fake.clone();
            let got = Rc::clone(&sim.got);
            let start = sim.start;
            let open = Rc::clone(&sim.open);
            let work = Rc::clone(&sim.work);
            let accepting = spawn_local(async move {
                while let Some(connection) = connections.recv().await {
                    let got = Rc::clone(&got);
                    let note = move |number, epoch| {
                        let at = start.elapsed().as_millis() as u64;
                        got.borrow_mut().push((at, id, number, epoch));
                    };
                    let serving = serve(fake.clone(), id, connection, Rc::clone(&work), note);
                    let open = Rc::clone(&open);
                    let serving = async move {
                        open.update(|open| open + 1);
                        serving.await;
                        open.update(|open| open - 1);
                    };
                    fake.runs(id, &spawn_local(serving));
                }
            });
            sim.fake.runs(id, &accepting);
        }
        sim
    }

    async fn open(&self, seed: u64, options: Open) -> LocalVolume<SimNet> {
        self.try_open(seed, options).await.expect("opens")
    }

    /// Opens the volume, and places its first segment on `A`.
    async fn open_placed(&self, seed: u64, options: Open) -> LocalVolume<SimNet> {
        let volume = self.open(seed, options).await;
        write(&volume, 0, 1).await.expect("placed");
        volume
    }

    async fn try_open(&self, seed: u64, options: Open) -> Result<LocalVolume<SimNet>, OpenError> {
        let stats = Arc::new(VolumeStats::default());
        LocalVolume::open_in(self.environment(seed), "vol", &options, stats).await
    }

    fn environment(&self, seed: u64) -> Environment<SimNet> {
        let start = self.start;
        Environment {
            dial: self.net.clone(),
            disks: None,
            control: Rc::new(self.fake.clone()),
            random: Box::new(StdRng::seed_from_u64(seed)),
            boot_time: Box::new(move || start.elapsed().as_micros() as u64),
            heartbeats_to: None,
            offload: Arc::default(),
            reports: Arc::default(),
        }
    }
}

async fn serve(
    fake: Fake,
    id: ServerId,
    (mut reader, sender): SimConnection,
    work: Rc<Cell<Duration>>,
    note: impl Fn(u64, u64),
) {
    while let Ok(Some(frame)) = reader.next().await {
        match frame {
            Frame::Hello(hello)
                if !hello.padding.is_empty() && fake.world().corrupting == Some(id) =>
            {
                return;
            }
            Frame::Hello(_) => {
                let welcome = rpc::Welcome { server: id.0, ..rpc::Welcome::default() };
                sender.send(&Frame::Welcome(welcome));
            }
            Frame::Request { id: number, request } => {
                note(request.op.number, request.epoch.0);
                if !work.get().is_zero() {
                    sleep(work.get()).await;
                }
                match server::answer(&fake, id, &request) {
                    server::Answer::Reply(reply) => {
                        sender.send(&Frame::Reply { id: number, reply });
                    }
                    server::Answer::Nothing => {}
                    server::Answer::HangUp => return,
                }
            }
            other => panic!("a client sent {other:?}"),
        }
    }
}

async fn in_memory<F: Future<Output = T>, T>(test: impl FnOnce(Sim) -> F) -> T {
    LocalSet::new().run_until(async { test(Sim::new()).await }).await
}

async fn write(volume: &LocalVolume<SimNet>, offset: u64, byte: u8) -> Result<IoDone, BlockError> {
    let data = vec![byte; 4096].into();
    volume.submit(Io::Write { offset, data, fua: false }).await
}

async fn read(volume: &LocalVolume<SimNet>, offset: u64) -> Bytes {
    match volume.submit(Io::Read { offset, len: 4096 }).await.expect("reads") {
        IoDone::Data(data) => data,
        other => panic!("a read gave {other:?}"),
    }
}

/// Runs a seeded session against busy, silent and disconnecting servers, and returns the requests received.
async fn history(seed: u64) -> Vec<Got> {
    in_memory(|sim| async move {
        let volume = sim.open(seed, Open::exclusive()).await;
        for round in 0..8_u8 {
            let mut faults = vec![Fault::Busy; 3];
            faults.extend([Fault::LoseReply, Fault::Busy, Fault::Ignore]);
            sim.fake.world().faults = faults;
            let at = |segment: u64| (segment << 22) + u64::from(round) * 4096;
            let (one, other) =
                futures::join!(write(&volume, at(0), round), write(&volume, at(1), round));
            one.and(other).unwrap_or_else(|e| panic!("seed {seed}, round {round}: {e}"));
            sim.fake.world().move_primaries(if round % 2 == 0 { B } else { A });
        }
        volume.close().await.expect("detached");
        sim.got.take()
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_session_is_deterministic_for_a_given_seed() {
    let first = history(1).await;
    assert!(first.len() > 60, "{} requests", first.len());
    assert_eq!(first, history(1).await);
    let other = history(2).await;
    assert_ne!(first, other, "pauses come from the randomness that is handed in");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_session_reconnects_to_a_silent_server_until_the_timeout() {
    let limit = Duration::from_mins(5);
    let sim = Sim::new();
    let volume = sim.open_placed(3, Open::exclusive().io_timeout(limit)).await;
    sim.fake.world().faults = vec![Fault::Ignore; 1_000_000];
    let begun = Instant::now();
    let error = write(&volume, 0, 2).await.expect_err("never answered");
    assert_eq!((error.kind, error.outcome), (Kind::TimedOut, Outcome::Unknown));
    let took = begun.elapsed();
    assert!(took >= limit && took < limit + Duration::from_secs(2), "{took:?}");
    assert!(error.tries > 100, "{} tries", error.tries);
}

/// Shards limit their connections, and a client contacts many shards over time.
#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_connection_is_closed_and_reopened() {
    let sim = Sim::new();
    let volume = sim.open(3, Open::exclusive()).await;
    for round in 1..=3 {
        for _ in 0..100 {
            write(&volume, 0, round).await.expect("written");
            sleep(Duration::from_secs(2)).await;
            assert_eq!(sim.open.get(), 1, "an active connection stays open");
        }
        sleep(Duration::from_mins(2)).await;
        assert_eq!(sim.open.get(), 0);
    }
}

/// Queued operations must time out without waiting for every stalled operation ahead of them.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_queued_operation_waits_at_most_the_operation_timeout() {
    let limit = Duration::from_secs(10);
    let sim = Sim::new();
    let volume = sim.open_placed(1, Open::exclusive().queue_depth(1).io_timeout(limit)).await;
    sim.fake.world().faults = vec![Fault::Ignore; 1_000_000];
    let begun = Instant::now();
    let writes = (0..8).map(|block| write(&volume, block * 4096, 2));
    for failed in futures::future::join_all(writes).await {
        assert_eq!(failed.expect_err("never answered").kind, Kind::TimedOut);
    }
    assert!(begun.elapsed() < 3 * limit, "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_read_overtakes_stalled_writes_that_fill_the_queue() {
    let sim = Sim::new();
    let volume = sim.open_placed(1, Open::exclusive().queue_depth(8)).await;
    sim.fake.world().faults = vec![Fault::Ignore; 8];
    let writes =
        futures::future::select_all((1..=9).map(|n| Box::pin(write(&volume, n * 4096, 2))));
    let read = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        volume.submit(Io::Read { offset: 0, len: 4096 }).await
    };
    tokio::select! {
        biased;
        _ = writes => panic!("the read has waited for a write"),
        done = read => drop(done.expect("read")),
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_abandoned_write_is_dropped_only_if_every_attempt_was_refused_as_busy() {
    let sim = Sim::new();
    let volume = sim.open_placed(1, Open::exclusive()).await;
    crate::throttle::abandon(async {
        sim.fake.world().faults = vec![Fault::Busy];
        assert_eq!(write(&volume, 0, 2).await.expect_err("dropped").kind, Kind::Closed);
        sim.fake.world().faults = vec![Fault::Ignore, Fault::Busy, Fault::Ignore];
        write(&volume, 0, 3).await.expect("an unanswered attempt could still take effect");
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_overloaded_server_receives_no_duplicate_requests() {
    let sim = Sim::new();
    let volume = sim.open_placed(8, Open::exclusive()).await;
    sim.work.set(Duration::from_millis(100));
    let before = sim.got.borrow().len();
    let begun = Instant::now();
    let writes = (0..16).map(|block| write(&volume, block * 4096, 2));
    for done in futures::future::join_all(writes).await {
        done.expect("late, and done");
    }
    assert!(begun.elapsed() > Duration::from_millis(1_500), "{:?}", begun.elapsed());
    assert_eq!(sim.got.borrow().len() - before, 16);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_attachment_that_is_not_ready_in_time_is_detached() {
    let sim = Sim::new();
    sim.fake.world().unready = Some(String::new());
    let opened = sim.try_open(9, Open::exclusive()).await;
    assert!(matches!(opened, Err(OpenError::Meta { .. })));
    assert!(!sim.fake.world().attached);
}

#[tokio::test(start_paused = true)]
async fn a_dead_server_costs_milliseconds_once_meta_or_another_server_knows_the_new_primary() {
    for (seed, meta_down) in [(4, false), (5, true)] {
        in_memory(|sim| async move {
            let volume = sim.open_placed(seed, Open::exclusive()).await;
            sim.fake.kill(A);
            sim.fake.world().move_primaries(B);
            sim.fake.world().meta_down = meta_down;
            let begun = Instant::now();
            write(&volume, 0, 2).await.expect("fails over");
            // With meta down, a real failover would also wait for the lookup, which fails immediately here.
            assert!(begun.elapsed() < Duration::from_millis(50), "{:?}", begun.elapsed());
            assert_eq!(read(&volume, 0).await, vec![2; 4096]);
        })
        .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_moved_primary_is_followed_without_asking_meta() {
    let sim = Sim::new();
    let volume = sim.open_placed(6, Open::exclusive()).await;
    let calls = {
        let mut world = sim.fake.world();
        world.move_primaries(B);
        world.meta_down = true;
        world.meta_calls
    };
    write(&volume, 0, 2).await.expect("follows");
    assert_eq!(read(&volume, 0).await, vec![2; 4096]);
    assert_eq!(sim.fake.world().meta_calls, calls);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn reads_of_a_hole_ask_meta_once_for_as_long_as_a_lease_lasts() {
    let sim = Sim::new();
    sim.fake.world().absent_ms = 60_000;
    let volume = sim.open(7, Open::exclusive()).await;
    write(&volume, 8 << 20, 7).await.expect("places segment 2");
    let calls = sim.fake.world().meta_calls;
    for block in 0..64 {
        assert_eq!(read(&volume, block * 4096).await, vec![0; 4096]);
    }
    assert_eq!(read(&volume, 4 << 20).await, vec![0; 4096]);
    assert_eq!(sim.fake.world().meta_calls, calls + 1, "one answer is for both segments");
    assert_eq!(read(&volume, 8 << 20).await, vec![7; 4096]);
    // The session sees its own write despite the absence lease.
    write(&volume, 0, 9).await.expect("places segment 0");
    assert_eq!(read(&volume, 0).await, vec![9; 4096]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn writes_by_other_clients_are_visible_before_the_placement_reply_arrives() {
    let sim = Sim::new();
    (sim.fake.world().absent_ms, sim.fake.world().placed_ms) = (60_000, 400);
    let volume = sim.open(9, Open::shared()).await;
    assert_eq!(read(&volume, 0).await, vec![0; 4096]);
    let others = async {
        while !sim.fake.world().segments.contains_key(&0) {
            tokio::task::yield_now().await;
        }
        sim.fake.world().segments.get_mut(&0).expect("placed").data.fill(9);
        assert_eq!(read(&volume, 0).await, vec![9; 4096]);
    };
    let (written, ()) = futures::join!(write(&volume, 8192, 7), others);
    written.expect("written once it is placed");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_long_silent_watch_restarts_at_the_leader() {
    let sim = Sim::new();
    let _volume = sim.open(10, Open::shared()).await;
    let calls = sim.fake.world().meta_calls;
    sleep(Duration::from_secs(9)).await;
    assert_eq!(sim.fake.world().meta_calls, calls);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(sim.fake.world().meta_calls, calls + 1, "only a leader answers this");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_watch_delivers_resizes_and_placements_by_other_clients() {
    let sim = Sim::new();
    sim.fake.world().absent_ms = 60_000;
    let volume = sim.open(8, Open::shared()).await;
    assert_eq!(read(&volume, 0).await, vec![0; 4096]);
    let past = write(&volume, SIZE, 1).await.expect_err("past the end");
    assert_eq!(past.kind, Kind::OutOfRange);
    {
        let mut world = sim.fake.world();
        world.size = 2 * SIZE;
        world.place(0);
        world.segments.get_mut(&0).expect("placed").data.fill(9);
    }
    sim.fake.announce();
    while volume.info().size_bytes != 2 * SIZE {
        tokio::task::yield_now().await;
    }
    write(&volume, SIZE, 1).await.expect("within the volume now");
    let calls = sim.fake.world().meta_calls;
    assert_eq!(read(&volume, 0).await, vec![9; 4096]);
    assert_eq!(sim.fake.world().meta_calls, calls, "the watch supplied the route");
}

/// Just over the session's attempt timeout.
const LATE: Duration = Duration::from_millis(550);

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_segment_that_does_not_answer_holds_up_no_other() {
    let sim = Sim::new();
    let volume = sim.open(20, Open::exclusive()).await;
    for segment in 0..2 {
        write(&volume, segment << 22, 1).await.expect("placed");
    }
    sim.fake.world().faults = vec![Fault::Ignore];
    let begun = Instant::now();
    let stuck = write(&volume, 0, 2);
    let others = async {
        for _ in 0..20_000 {
            write(&volume, 1 << 22, 2).await.expect("written");
        }
        begun.elapsed()
    };
    let (stuck, others) = futures::join!(stuck, others);
    stuck.expect("sent again");
    assert!(others < LATE, "{others:?}");
}

/// A read can stall for a long time while a disk retries a bad sector.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_read_without_an_answer_holds_up_nothing_else() {
    let sim = Sim::new();
    let volume = sim.open_placed(22, Open::exclusive().io_timeout(Duration::MAX)).await;
    sim.fake.world().faults = vec![Fault::Ignore];
    let begun = Instant::now();
    let others = async {
        for _ in 0..20_000 {
            write(&volume, 4096, 2).await.expect("written");
        }
        begun.elapsed()
    };
    let (_, others) = futures::join!(read(&volume, 0), others);
    assert!(others < LATE, "{others:?}");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_to_a_deposed_primary_are_resent_to_its_successor_at_once() {
    let sim = Sim::new();
    let volume = sim.open_placed(21, Open::exclusive()).await;
    sim.fake.world().faults = vec![Fault::Ignore];
    let begun = Instant::now();
    let moves = async {
        sleep(Duration::from_millis(5)).await;
        sim.fake.world().move_primaries(B);
        sim.fake.announce();
    };
    let (written, ()) = futures::join!(write(&volume, 0, 2), moves);
    written.expect("the next one does it");
    assert!(begun.elapsed() < Duration::from_millis(50), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn reads_of_holes_that_begin_together_ask_the_leader_once() {
    let sim = Sim::new();
    let volume = sim.open(22, Open::exclusive()).await;
    sim.fake.world().absent_ms = 60_000;
    let before = sim.fake.world().meta_calls;
    let holes = (0..4_u64).map(|segment| read(&volume, segment << 22));
    for hole in futures::future::join_all(holes).await {
        assert_eq!(hole, vec![0; 4096]);
    }
    assert_eq!(sim.fake.world().meta_calls - before, 1);
}
