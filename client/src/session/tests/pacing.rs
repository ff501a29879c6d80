//! Sessions under limits, and sessions of overloaded servers.

use futures::future::join_all;
use tokio::time::timeout;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn limit(volume: &LocalVolume<SimNet>, iops: Option<u64>, bytes_per_second: Option<u64>) {
    let limits = rpc::VolumeLimits { iops, bytes_per_second, ..Default::default() };
    volume.session.throttle.set_limits(limits);
}

/// Writes `count` blocks at once.
async fn flood(volume: &LocalVolume<SimNet>, count: u64) -> Vec<Result<IoDone, BlockError>> {
    join_all((0..count).map(|block| write(volume, block * 4096, 2))).await
}

/// Opens a session that a large write has left 16 s in debt.
async fn indebted(sim: &Sim) -> LocalVolume<SimNet> {
    let volume = sim.open(1, Open::exclusive()).await;
    limit(&volume, None, Some(64 << 10));
    let large = Io::Write { offset: 0, data: vec![1; 1 << 20].into(), fua: false };
    timeout(SECOND, volume.submit(large)).await.expect("passes the burst").expect("written");
    volume
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn throttled_requests_keep_their_order_and_neither_time_out_nor_count_as_latency() {
    let sim = Sim::new();
    let volume = &sim.open_placed(1, Open::exclusive().queue_depth(4).io_timeout(SECOND)).await;
    limit(volume, Some(10), None);
    let begun = Instant::now();
    let timed = |byte| async move { write(volume, 0, byte).await.map(|_| begun.elapsed()) };
    let ended = futures::stream::iter(0..102).map(timed).buffered(102).collect::<Vec<_>>().await;
    let ended: Vec<_> = ended.into_iter().map(|result| result.expect("written")).collect();
    assert!(ended.is_sorted(), "{ended:?}");
    assert!(ended[101].abs_diff(10 * SECOND) < SECOND / 50, "{:?}", ended[101]);
    assert_eq!(volume.stats().throttled(), ended[101]);
    let writes = &volume.stats().snapshot()[crate::Op::Write as usize];
    assert!(writes.latency_us.max() < 1_000_000, "{}", writes.latency_us.max());
    assert_eq!(read(volume, 0).await[0], 101);
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_follow_a_raised_or_removed_limit_a_close_and_fencing() {
    type Change = fn(&LocalVolume<SimNet>);
    let changes: [(Change, Option<Kind>); 4] = [
        (|volume| limit(volume, None, Some(1 << 30)), None),
        (|volume| limit(volume, None, None), None),
        (LocalVolume::lift_limits, None),
        (|volume| _ = volume.session.stop(Exit::Leave), Some(Kind::Fenced)),
    ];
    for (change, error) in changes {
        in_memory(|sim| async move {
            let volume = indebted(&sim).await;
            let begun = Instant::now();
            let later = async {
                sleep(SECOND).await;
                assert_eq!(sim.got.borrow().len(), 1, "the small writes wait");
                change(&volume);
            };
            for result in futures::join!(flood(&volume, 20), later).0 {
                let failure = result.err().map(|error| (error.kind, error.outcome));
                assert_eq!(failure, error.map(|kind| (kind, Outcome::NotApplied)));
            }
            assert!(begun.elapsed() < SECOND + SECOND / 10, "{:?}", begun.elapsed());
        })
        .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn flushes_and_lease_renewals_pass_the_queue_and_dropped_requests_leave_it() {
    let sim = Sim::new();
    sim.fake.world().durability = rpc::Durability::Flush;
    let volume = indebted(&sim).await;
    let exempt = async {
        volume.submit(Io::Flush).await.expect("flushed");
        assert!(volume.confirm_token(crate::session::Primaries::First).await.expect("confirmed"));
        sim.got.borrow().len()
    };
    let (flooded, sent) = futures::join!(timeout(SECOND, flood(&volume, 20)), exempt);
    assert_eq!((flooded.is_err(), sent, sim.got.borrow().len()), (true, 3, 3));
    sleep(15 * SECOND).await;
    write(&volume, 0, 3).await.expect("written");
    assert_eq!(volume.stats().throttled(), SECOND);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_queue_of_many_seconds_causes_no_resend() {
    let sim = Sim::new();
    let volume = sim.open_placed(8, Open::exclusive()).await;
    sim.work.set(Duration::from_millis(100));
    assert!(flood(&volume, 128).await.iter().all(Result::is_ok));
    assert_eq!((sim.got.borrow().len(), volume.stats().retries()), (1 + 128, 0));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_new_epoch_of_the_same_primary_resends_no_queued_request() {
    let sim = Sim::new();
    let volume = sim.open_placed(8, Open::exclusive()).await;
    sim.work.set(Duration::from_millis(100));
    let change_epochs = async {
        for _ in 0..4 {
            sleep(SECOND).await;
            let primary = sim.fake.world().route(0).expect("placed").primary;
            sim.fake.world().move_primaries(primary);
            sim.fake.announce();
        }
    };
    let (results, ()) = futures::join!(flood(&volume, 128), change_epochs);
    assert!(results.iter().all(Result::is_ok));
    // This server redirects older epochs, like those before 0.4.0. Only 30 redirects precede the last change.
    assert!(volume.stats().retries() <= 128 + 30, "{}", volume.stats().retries());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_server_that_answers_nothing_within_seconds_still_makes_progress() {
    let sim = Sim::new();
    let volume = sim.open_placed(8, Open::exclusive()).await;
    sim.work.set(5 * SECOND);
    read(&volume, 0).await;
    let retries = volume.stats().retries();
    for _ in 0..10 {
        assert_eq!(read(&volume, 0).await[0], 1);
    }
    assert_eq!((retries, volume.stats().retries()), (2, 2));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn abandoned_requests_leave_the_queue_without_delaying_the_next() {
    let sim = Sim::new();
    let volume = indebted(&sim).await;
    let mut backlog = Box::pin(flood(&volume, 200));
    assert!(timeout(SECOND, &mut backlog).await.is_err());
    let abandoned = crate::throttle::abandon(async {
        for result in backlog.await {
            assert_eq!(result.expect_err("abandoned").outcome, Outcome::NotApplied);
        }
    });
    let ((), next) = futures::join!(abandoned, timeout(16 * SECOND, write(&volume, 0, 3)));
    next.expect("waits only for the earlier debt").expect("written");
    assert_eq!(sim.got.borrow().len(), 2);
}
