//! Volume tests against a fake cluster with injected faults.

use std::{future::Future, net::SocketAddr, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tidewater_client::{
    BlockDevice as _, BlockDeviceExt as _, CloseError, Cluster, Io, Kind, Mode, Open, Outcome,
    Volume,
    device::contract,
    gateway::{
        ExportConfig, Gateway, GatewayConfig, GatewayError, GatewayMetrics, Listeners,
        ReconnectOnResize,
    },
};
use tidewater_proto::{ids::Token, rpc};
use tokio::{
    io::AsyncReadExt as _,
    sync::oneshot,
    task::LocalSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    fake::{A, B, Fake, Fault, SEGMENT_BYTES, SIZE},
    raw::{Client, READ, WRITE},
};

const DEADLINE: Duration = Duration::from_secs(15);

async fn with_fake<F: Future<Output = ()>>(test: impl FnOnce(Fake) -> F) {
    LocalSet::new()
        .run_until(async {
            let test = test(Fake::start().await);
            timeout(DEADLINE, test).await.expect("the test ends in time");
        })
        .await;
}

fn open() -> Open {
    Open::exclusive().program("db", "1")
}

#[tokio::test]
async fn volume_keeps_the_contract() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        contract::check(&volume).await.expect("no errors");
        volume.close().await.expect("flushed and detached");
        assert!(!fake.world().attached);
    })
    .await;
}

#[tokio::test]
async fn a_write_whose_reply_is_lost_is_applied_once() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        fake.world().faults = vec![Fault::LoseReply];
        volume.write_at(0, vec![7; 4096]).await.expect("retried");
        let world = fake.world();
        assert!(world.arrived.len() > 1, "sent again");
        assert!(world.arrived.iter().all(|n| *n == world.arrived[0]), "under one number");
        assert_eq!(world.segments[&0].log.len(), 1, "applied once");
    })
    .await;
}

#[tokio::test]
async fn a_segment_that_was_never_written_reads_as_zeroes_and_is_not_placed() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        assert_eq!(volume.read_at(SIZE - 4096, 4096).await.expect("reads"), vec![0; 4096]);
        volume.discard(0..SIZE).await.expect("nothing to do");
        let runs = volume.extents(0..SIZE).await.expect("known");
        assert_eq!((runs.len(), runs[0].data), (1, false));
        assert!(fake.world().segments.is_empty());
        // The next read must see a segment that another client placed and wrote.
        fake.world().place(3);
        fake.world().segments.get_mut(&3).expect("placed").data.fill(9);
        assert_eq!(volume.read_at(SIZE - 4096, 4096).await.expect("reads"), vec![9; 4096]);
    })
    .await;
}

#[tokio::test]
async fn a_segment_placed_by_another_client_is_visible_after_lease_expiry() {
    with_fake(|fake| async move {
        fake.world().absent_ms = 100;
        let volume = fake.open(Open::shared()).await;
        assert_eq!(volume.read_at(0, 512).await.expect("reads"), vec![0; 512]);
        let asked = Instant::now();
        fake.world().place(0);
        fake.world().segments.get_mut(&0).expect("placed").data.fill(9);
        loop {
            let begun = asked.elapsed();
            if volume.read_at(0, 512).await.expect("reads") == vec![9; 512] {
                break;
            }
            assert!(begun < Duration::from_millis(100), "believed for too long: {begun:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn with_meta_down_placed_segments_continue_even_when_their_server_dies() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        fake.world().move_primaries(B);
        fake.world().meta_down = true;
        fake.kill(A);
        volume.write_at(0, vec![2; 512]).await.expect("the other server knows the epoch");
        assert_eq!(fake.world().segments[&0].data[..512], [2; 512]);
    })
    .await;
}

#[tokio::test]
async fn a_busy_server_is_asked_again() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        fake.world().faults = vec![Fault::Busy; 3];
        volume.write_at(0, vec![1; 512]).await.expect("at last");
        assert!(fake.world().faults.is_empty() && volume.stats().retries() >= 3);
    })
    .await;
}

#[tokio::test]
async fn damaged_bytes_are_never_handed_out() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 8192]).await.expect("placed");
        fake.world().faults = vec![Fault::Damage];
        assert_eq!(volume.read_at(0, 8192).await.expect("read again"), vec![1; 8192]);
        fake.world().faults = vec![Fault::Damage; 10];
        assert_eq!(volume.read_at(0, 8192).await.expect("never given up"), vec![1; 8192]);
    })
    .await;
}

#[tokio::test]
async fn io_threads_keep_the_contract_checksums_deduplication_and_loss_reports() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open().threads(3.try_into().expect("positive"))).await;
        contract::check(&volume).await.expect("no errors");
        volume.write_at(0, vec![1; 512]).await.expect("placed");

        let data = vec![7; 512 << 10];
        let entries = fake.world().segments[&0].log.len();
        fake.world().faults = vec![Fault::LoseReply];
        volume.write_at(0, data.clone()).await.expect("retried");
        assert_eq!(fake.world().segments[&0].log.len(), entries + 1, "applied once");

        fake.world().faults = vec![Fault::Damage];
        assert!(volume.read_at(0, 512 << 10).await.expect("read again") == data);
        fake.world().faults = vec![Fault::Damage; 10];
        assert!(volume.read_at(0, 512 << 10).await.expect("never given up") == data);

        fake.world().faults = vec![Fault::LoseWrite];
        assert_eq!(volume.clone().flush().await.expect_err("reported").kind, Kind::Lost);
        volume.close().await.expect("the loss is reported once");
    })
    .await;
}

#[tokio::test]
async fn a_fenced_handle_fails_and_stays_failed() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        {
            let mut world = fake.world();
            world.token = Token(6);
            world.attached = false;
        }
        let error = volume.write_at(0, vec![2; 512]).await.expect_err("fenced");
        assert_eq!((error.kind, error.outcome), (Kind::Fenced, Outcome::NotApplied));
        let calls = fake.world().meta_calls;
        let error = volume.read_at(0, 512).await.expect_err("fails fast");
        assert_eq!((error.kind, fake.world().meta_calls), (Kind::Fenced, calls));
    })
    .await;
}

#[tokio::test]
async fn a_handle_that_stays_attached_takes_the_raised_token() {
    with_fake(|fake| async move {
        let volume = fake.open(Open::shared()).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        fake.world().token = Token(6);
        volume.write_at(0, vec![2; 512]).await.expect("the new token is used");
    })
    .await;
}

#[tokio::test]
async fn a_timeout_is_an_error_with_an_unknown_outcome() {
    with_fake(|fake| async move {
        // Place the segment first, so that only the write counts against the timeout.
        fake.world().place(0);
        let volume = fake.open(open().io_timeout(Duration::from_millis(700))).await;
        fake.world().faults = vec![Fault::Ignore; 100];
        let error = volume.write_at(0, vec![1; 512]).await.expect_err("never answered");
        assert_eq!((error.kind, error.outcome), (Kind::TimedOut, Outcome::Unknown));
    })
    .await;
}

#[tokio::test]
async fn a_server_that_is_silent_once_is_asked_again() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        fake.world().faults = vec![Fault::Ignore];
        volume.write_at(0, vec![1; 512]).await.expect("asked again");
        assert_eq!(fake.world().segments[&0].log.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn a_write_continues_after_its_future_is_dropped() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        let data = vec![2; 3 << 20].into();
        drop(volume.try_submit(Io::Write { offset: 0, data, fua: false }).expect("room"));
        volume.close().await.expect("drained and detached");
        let world = fake.world();
        assert!(world.segments[&0].data[..3 << 20].iter().all(|&b| b == 2), "torn");
    })
    .await;
}

/// Without the wait, the repeated attempt of the first write would overwrite the second.
#[tokio::test]
async fn a_write_waits_for_an_abandoned_write_that_it_overlaps() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        fake.world().faults = vec![Fault::Ignore];
        let io = Io::Write { offset: 0, data: vec![2; 1024].into(), fua: false };
        let abandoned = volume.try_submit(io).expect("room");
        while !fake.world().faults.is_empty() {
            tokio::task::yield_now().await;
        }
        drop(abandoned);
        volume.write_at(512, vec![3; 512]).await.expect("written");
        volume.close().await.expect("drained and detached");
        assert_eq!(fake.world().segments[&0].data[511..513], [2, 3]);
    })
    .await;
}

#[tokio::test]
async fn an_unaligned_write_keeps_the_rest_of_an_abandoned_write() {
    with_fake(|fake| async move {
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 1024]).await.expect("placed");
        fake.world().faults = vec![Fault::Ignore];
        let io = Io::Write { offset: 0, data: vec![2; 1024].into(), fua: false };
        let abandoned = volume.try_submit(io).expect("room");
        while !fake.world().faults.is_empty() {
            tokio::task::yield_now().await;
        }
        drop(abandoned);
        volume.write_from(600, &[3]).await.expect("written");
        volume.close().await.expect("drained and detached");
        assert_eq!(fake.world().segments[&0].data[599..602], [2, 3, 2]);
    })
    .await;
}

#[tokio::test]
async fn submit_now_runs_operations_beyond_the_queue_depth_without_being_polled() {
    with_fake(|fake| async move {
        let volume = fake.open(open().queue_depth(2)).await;
        let write =
            |offset| volume.submit_now(Io::Write { offset, data: vec![5; 512].into(), fua: false });
        let writes: Vec<_> = (0..20).map(|sector| write(sector * 512).expect("accepted")).collect();
        assert_eq!(write(SIZE).err().expect("past the end").kind, Kind::OutOfRange);
        volume.clone().close().await.expect("drained and detached");
        assert_eq!(fake.world().segments[&0].data[..20 * 512], [5; 20 * 512]);
        for write in writes {
            write.await.expect("written");
        }
        assert_eq!(write(0).expect("valid").await.expect_err("closed").kind, Kind::Closed);
    })
    .await;
}

#[tokio::test]
async fn stuck_volumes_do_not_hold_up_a_volume_that_shares_their_thread() {
    const SHARED_THREADS_MAX: usize = 12;
    with_fake(|fake| async move {
        (0..2).for_each(|segment| fake.world().place(segment));
        let mut volumes = Vec::new();
        for _ in 0..=SHARED_THREADS_MAX {
            volumes.push(fake.open(Open::read_only().queue_depth(1)).await);
        }
        let healthy = volumes.pop().expect("opened");
        fake.world().inactive.insert(0);
        let read = |volume: &Volume| volume.try_submit(Io::Read { offset: 0, len: 512 });
        let stuck = volumes.iter().map(|volume| read(volume).expect("room"));
        let mut stuck: FuturesUnordered<_> = stuck.collect();
        for _ in 0..20 {
            healthy.read_at(SEGMENT_BYTES, 512).await.expect("read");
        }
        assert!(stuck.next().now_or_never().is_none());
        fake.world().inactive.clear();
        while let Some(result) = stuck.next().await {
            result.expect("read after the outage");
        }
    })
    .await;
}

#[tokio::test]
async fn a_full_queue_is_busy_for_try_submit_and_makes_submit_wait() {
    with_fake(|fake| async move {
        let volume = fake.open(open().queue_depth(1)).await;
        volume.write_at(0, vec![1; 512]).await.expect("placed");
        fake.world().faults = vec![Fault::Ignore];
        let io = Io::Read { offset: 0, len: 512 };
        let slow = volume.try_submit(io.clone()).expect("room");
        let busy = volume.try_submit(io.clone()).err().expect("no room");
        assert_eq!((busy.kind, busy.outcome), (Kind::Busy, Outcome::NotApplied));
        let (slow, waited) = futures::join!(slow, volume.submit(io));
        assert!(slow.is_ok() && waited.is_ok());
    })
    .await;
}

#[tokio::test]
async fn a_flush_reports_once_that_an_acknowledged_write_was_lost() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("acknowledged");
        fake.world().faults = vec![Fault::LoseWrite];
        let error = volume.flush().await.expect_err("lost");
        assert_eq!(error.kind, Kind::Lost);
        volume.flush().await.expect("nothing is left to flush");
        fake.world().faults = vec![];
        volume.write_at_fua(0, vec![2; 512]).await.expect("durable");
    })
    .await;
}

#[tokio::test]
async fn an_unreported_loss_is_reported_by_the_next_flush() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("acknowledged");
        fake.world().faults = vec![Fault::LoseWrite];
        drop(volume.try_submit(Io::Flush).expect("room"));
        let has_failed = || volume.stats().snapshot().iter().any(|op| op.errors > 0);
        while !has_failed() {
            tokio::task::yield_now().await;
        }
        let error = volume.flush().await.expect_err("the loss is unreported");
        assert_eq!(error.kind, Kind::Lost);
        volume.flush().await.expect("the loss was already reported");
    })
    .await;
}

/// The flush completes with `Lost`, but its future is dropped without being polled.
#[tokio::test]
async fn a_loss_returned_to_a_dropped_future_is_reported_by_the_next_flush() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("acknowledged");
        fake.world().faults = vec![Fault::LoseWrite];
        let unread = volume.try_submit(Io::Flush).expect("room");
        // Wait for the flush to fail. The read that follows ensures that its result was delivered.
        while !volume.stats().snapshot().iter().any(|op| op.errors > 0) {
            tokio::task::yield_now().await;
        }
        volume.read_at(0, 512).await.expect("read");
        drop(unread);
        assert_eq!(volume.flush().await.expect_err("the loss is unreported").kind, Kind::Lost);
        volume.flush().await.expect("the loss was already reported");
    })
    .await;
}

/// The first flush is abandoned while it still awaits replies.
#[tokio::test]
async fn a_flush_concurrent_with_a_cancelled_flush_reports_the_same_lost_writes() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        for segment in 0..2 {
            volume.write_at(segment * SEGMENT_BYTES, vec![1; 512]).await.expect("acknowledged");
        }
        fake.world().lose_last(0);
        fake.world().faults = vec![Fault::Ignore; 2];
        let given_up = volume.try_submit(Io::Flush).expect("room");
        while !fake.world().faults.is_empty() {
            tokio::task::yield_now().await;
        }
        drop(given_up);
        assert_eq!(volume.flush().await.expect_err("one is gone").kind, Kind::Lost);
    })
    .await;
}

#[tokio::test]
async fn closing_a_fenced_handle_reports_that_writes_were_not_flushed() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("acknowledged");
        {
            let mut world = fake.world();
            world.token = Token(6);
            world.attached = false;
        }
        assert_eq!(volume.read_at(0, 512).await.expect_err("fenced").kind, Kind::Fenced);
        let closed = volume.close().await;
        assert!(matches!(closed, Err(CloseError::Flush(_))), "{closed:?}");
    })
    .await;
}

#[tokio::test]
async fn operations_queued_behind_unanswered_operations_fail_with_them() {
    with_fake(|fake| async move {
        fake.world().place(0);
        let limit = Duration::from_millis(500);
        let volume = fake.open(open().queue_depth(1).io_timeout(limit)).await;
        fake.world().faults = vec![Fault::Ignore; 1_000];
        // If each write had a timeout of its own, together they would exceed the test's deadline.
        let writes = (0..64).map(|block| volume.write_at(block * 512, vec![2; 512]));
        for failed in futures::future::join_all(writes).await {
            assert_eq!(failed.expect_err("never answered").kind, Kind::TimedOut);
        }
    })
    .await;
}

#[tokio::test]
async fn a_flush_covers_writes_of_every_epoch_since_the_previous_flush() {
    with_fake(|fake| async move {
        fake.world().durability = rpc::Durability::Flush;
        let volume = fake.open(open()).await;
        volume.write_at(0, vec![1; 512]).await.expect("acknowledged");
        fake.world().lose_last(0);
        volume.write_at(512, vec![2; 512]).await.expect("acknowledged in the next epoch");
        let error =
            volume.flush().await.expect_err("the first is lost, whatever became of the second");
        assert_eq!(error.kind, Kind::Lost);
        volume.flush().await.expect("a loss is reported once");
        volume.write_at(0, vec![3; 512]).await.expect("acknowledged");
        fake.world().move_primaries(B);
        volume.write_at(512, vec![4; 512]).await.expect("acknowledged in the next epoch");
        volume.flush().await.expect("both are there");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_cluster_returns_an_error_within_the_timeout() {
    let limit = Duration::from_millis(300);
    let cluster = Cluster::builder().endpoints(["127.0.0.1:1"]).timeout(limit).build();
    let cluster = cluster.expect("has an endpoint");
    let started = Instant::now();
    assert!(cluster.status(rpc::StatusRequest {}).await.is_err());
    assert!(started.elapsed() < 2 * limit, "{:?}", started.elapsed());
}

/// A gateway on a thread of its own.
struct Running {
    address: SocketAddr,
    metrics: GatewayMetrics,
    stop: CancellationToken,
    ended: oneshot::Receiver<Result<(), GatewayError>>,
}

impl Running {
    async fn start(fake: &Fake) -> Self {
        Self::with_mode(fake, Mode::Exclusive).await
    }

    async fn with_mode(fake: &Fake, mode: Mode) -> Self {
        Self::with_options(fake, mode, |gateway| gateway).await
    }

    async fn with_options(fake: &Fake, mode: Mode, set: impl FnOnce(Gateway) -> Gateway) -> Self {
        let export = ExportConfig {
            name: "disk".to_owned(),
            program: "db".to_owned(),
            mode,
            ..ExportConfig::new("vol")
        };
        let gateway = Gateway::new(GatewayConfig {
            endpoints: vec![fake.meta.clone()],
            listen: vec![([127, 0, 0, 1], 0).into()],
            exports: vec![export],
            max_connections: 8,
            io_timeout: Some(Duration::from_secs(2)),
            ..GatewayConfig::default()
        });
        let gateway = set(gateway.expect("an export"));
        let metrics = gateway.metrics();
        let (ready, is_ready) = oneshot::channel();
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let (done, ended) = oneshot::channel();
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runs");
            let ready = |listeners: &Listeners| {
                ready.send(listeners.addresses()[0]).expect("the test waits");
            };
            let running = gateway.run(ready, async move { stopping.cancelled().await });
            done.send(runtime.block_on(running)).expect("the test waits");
        });
        let address = is_ready.await.expect("ready");
        Self { address, metrics, stop, ended }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.ended.await.expect("no panic").expect("flushed and detached");
    }
}

#[tokio::test]
async fn a_gateway_serves_a_volume_and_detaches_at_the_end() {
    with_fake(|fake| async move {
        let gateway = Running::start(&fake).await;
        let mut client = Client::connect(gateway.address).await;
        let data: Vec<u8> = (0..3 << 20).map(|i: u32| (i / 512) as u8).collect();
        client.write((4 << 20) - 512, &data).await;
        client.write(5, b"unaligned").await;
        assert!(client.read((4 << 20) - 512, 3 << 20).await == data);
        assert_eq!(client.read(4, 11).await[..], *b"\0unaligned\0");
        let counted = "tidewater_volume_ops_total{volume=\"vol\",program=\"db\",op=\"write\"} 2";
        let text = gateway.metrics.prometheus_text();
        assert!(text.contains(counted), "{text}");
        gateway.stop().await;
        assert!(!fake.world().attached);
    })
    .await;
}

#[tokio::test]
async fn an_unanswered_request_fails_at_the_gateway_timeout() {
    with_fake(|fake| async move {
        let gateway = Running::start(&fake).await;
        let mut client = Client::connect(gateway.address).await;
        client.write(0, b"placed").await;
        fake.world().faults = vec![Fault::Ignore; 10_000];
        let begun = Instant::now();
        client.send(WRITE, 1, 0, 1, b"x").await;
        let mut reply = [0; 16];
        client.socket.read_exact(&mut reply).await.expect("a reply");
        assert_eq!(reply[4..8], [0, 0, 0, 5], "EIO");
        let took = begun.elapsed();
        assert!(took >= Duration::from_secs(2), "failed before the timeout: {took:?}");
        fake.world().faults.clear();
        gateway.stop().await;
    })
    .await;
}

#[tokio::test]
async fn only_new_connections_see_the_size_of_a_grown_volume() {
    with_fake(|fake| async move {
        let gateway = Running::start(&fake).await;
        let mut old = Client::connect(gateway.address).await;
        assert_eq!(old.size_bytes, SIZE);
        fake.world().size = 2 * SIZE;
        fake.announce();
        let mut new = Client::connect(gateway.address).await;
        while new.size_bytes == SIZE {
            new = Client::connect(gateway.address).await;
        }
        assert_eq!(new.size_bytes, 2 * SIZE);
        new.write(SIZE, b"behind the old end").await;
        old.send(WRITE, 1, SIZE, 1, b"x").await;
        let mut reply = [0; 16];
        old.socket.read_exact(&mut reply).await.expect("a reply");
        assert_eq!(reply[4..8], [0, 0, 0, 28], "no space past the negotiated size");
        assert_eq!(new.read(SIZE, 4).await[..], *b"behi");
        gateway.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_client_is_made_to_reconnect_to_a_volume_that_has_grown() {
    with_fake(|fake| async move {
        let always = |gateway: Gateway| gateway.reconnect_on_resize(ReconnectOnResize::Always);
        let gateway = Running::with_options(&fake, Mode::Exclusive, always).await;
        let mut old = Client::connect(gateway.address).await;
        old.write(0, b"served").await;
        fake.world().size = 2 * SIZE;
        fake.announce();
        while Client::connect(gateway.address).await.size_bytes == SIZE {}
        old.send(READ, 1, 0, 1, &[]).await;
        assert_eq!(old.socket.read(&mut [0]).await.expect("closed"), 0, "the request has no reply");
        assert_eq!(Client::connect(gateway.address).await.read(0, 6).await[..], *b"served");
        gateway.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_client_that_reconnects_to_another_volume_fails_but_a_new_one_is_served() {
    with_fake(|fake| async move {
        let directory = tempfile::tempdir().expect("a directory");
        let recording = |gateway: Gateway| gateway.state_directory(directory.path());
        let gateway = Running::with_options(&fake, Mode::Exclusive, recording).await;
        let _interrupted = Client::connect(gateway.address).await;
        gateway.stop().await;
        fake.world().attached = true;
        // The fake has one volume, so the record is changed to name another.
        let file =
            std::fs::read_dir(&directory).expect("listed").flatten().next().expect("a record");
        let record = std::fs::read_to_string(file.path()).expect("read");
        let mut record: serde_json::Value = serde_json::from_str(&record).expect("JSON");
        // The file holds the boot id, followed by the record.
        *record.pointer_mut("/1/contents/volume").expect("the volume's id") = 99.into();
        std::fs::write(file.path(), record.to_string()).expect("saved");

        let gateway = Running::with_options(&fake, Mode::Exclusive, recording).await;
        let mut stale = Client::connect(gateway.address).await;
        stale.send(WRITE, 1, 0, 3, b"bad").await;
        let mut reply = [0; 16];
        stale.socket.read_exact(&mut reply).await.expect("a reply");
        assert_eq!(reply[4..8], [0, 0, 0, 5], "INV-CONTINUITY: the write fails with EIO");
        assert_eq!(Client::connect(gateway.address).await.read(0, 3).await[..], [0; 3]);
        gateway.stop().await;
    })
    .await;
}

#[tokio::test]
async fn multi_conn_is_advertised_except_in_shared_mode() {
    const CAN_MULTI_CONN: u16 = 1 << 8;
    for (mode, promised) in [(Mode::Exclusive, true), (Mode::Shared, false), (Mode::ReadOnly, true)]
    {
        with_fake(|fake| async move {
            let gateway = Running::with_mode(&fake, mode).await;
            let client = Client::connect(gateway.address).await;
            assert_eq!(client.flags & CAN_MULTI_CONN != 0, promised, "{mode:?}");
            drop(client);
            gateway.stop().await;
        })
        .await;
    }
}

#[test]
fn a_gateway_refuses_two_exports_of_one_name() {
    let exports = vec![ExportConfig::new("vol"), ExportConfig::new("vol")];
    let config = GatewayConfig { exports, ..GatewayConfig::default() };
    assert!(matches!(Gateway::new(config), Err(GatewayError::SameName { .. })));
}
