//! What a session reports about its waiting requests.

use std::sync::atomic::{AtomicU32, Ordering};

use tidewater_proto::{peer::Refusal, rpc::StuckCause};

use super::*;
use crate::retry::Event;

/// The age in seconds and the cause of each stuck entry, and the unreachable servers, `seconds` from now.
async fn report_in(
    volume: &LocalVolume<SimNet>,
    seconds: u64,
) -> (Vec<(u64, StuckCause)>, Vec<u64>) {
    sleep(Duration::from_secs(seconds)).await;
    let mut request = rpc::SessionHeartbeats::default();
    volume.router().reports.add_to(&mut request, SESSION);
    assert!(request.stuck.iter().all(|stuck| stuck.server == A.0), "{request:?}");
    let stuck = request.stuck.iter().map(|stuck| (stuck.waited_ms / 1_000, stuck.cause()));
    (stuck.collect(), request.unreachable.iter().map(|entry| entry.server).collect())
}

/// Places a segment on `A`, applies `fault`, and starts two writes, of which the second queues.
async fn writing(sim: &Sim, fault: impl FnOnce(&LocalVolume<SimNet>)) -> LocalVolume<SimNet> {
    let volume = sim.open_placed(1, Open::exclusive().queue_depth(1)).await;
    fault(&volume);
    for _ in 0..2 {
        spawn_local(volume.submit(Io::Write {
            offset: 0,
            data: vec![2; 1 << 20].into(),
            fua: false,
        }));
    }
    volume
}

#[tokio::test(start_paused = true)]
async fn a_server_that_answers_probes_is_never_reported_as_unreachable() {
    for (fault, cause) in
        [(Fault::Ignore, StuckCause::Unanswered), (Fault::Busy, StuckCause::Refused)]
    {
        in_memory(|sim| async move {
            let volume = writing(&sim, |_| sim.fake.world().faults = vec![fault; 10_000]).await;
            assert_eq!(report_in(&volume, 10).await, (vec![(10, cause)], vec![]));
            sim.fake.world().faults.clear();
            assert_eq!(report_in(&volume, 19).await, (vec![], vec![]));
        })
        .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unreachable_primary_is_reported_before_its_requests_count_as_stuck() {
    let sim = Sim::new();
    let volume = writing(&sim, |_| sim.fake.kill(A)).await;
    assert_eq!(report_in(&volume, 2).await, (vec![], vec![A.0]));
    assert_eq!(report_in(&volume, 8).await, (vec![(10, StuckCause::Unreachable)], vec![A.0]));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn waiting_for_space_is_reported_but_waiting_for_a_limit_is_not() {
    let sim = Sim::new();
    let limits = rpc::VolumeLimits { bytes_per_second: Some(16 << 10), ..Default::default() };
    let volume = writing(&sim, |volume| volume.session.throttle.set_limits(limits)).await;
    assert_eq!(report_in(&volume, 12).await, (vec![], vec![]));
    let mut entry = None;
    let since = Instant::now();
    let waits = &volume.router().waits;
    for event in [Event::TryTimedOut, Event::Refused(Refusal::NoSpace), Event::Paused] {
        waits.note(&mut entry, 0, since, &event);
    }
    assert_eq!(report_in(&volume, 10).await.0, [(10, StuckCause::NoSpace)]);
    let _queued = waits.operation(since - Duration::from_secs(4));
    assert_eq!(report_in(&volume, 1).await.0, [(15, StuckCause::NoSpace)]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_quiet_watch_restarts_only_if_its_node_may_not_be_the_leader() {
    let sim = Sim::new();
    let volume = sim.open(1, Open::exclusive()).await;
    sleep(Duration::from_secs(1)).await;
    for (leader, restarts) in [(Some("fake"), false), (Some("other"), true), (None, true)] {
        volume.router().reports.set_leader(leader.map(Arc::from));
        WATCHES.set(0);
        sleep(Duration::from_secs(25)).await;
        assert_eq!(WATCHES.get() > 0, restarts, "{leader:?}");
    }
}

#[test]
fn an_idle_session_does_not_wake_its_thread() {
    static WAKES: AtomicU32 = AtomicU32::new(0);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    builder.on_thread_unpark(|| _ = WAKES.fetch_add(1, Ordering::Relaxed));
    LocalSet::new().block_on(&builder.build().expect("a runtime"), async {
        let sim = Sim::new();
        let volume = sim.open_placed(1, Open::exclusive()).await;
        volume.router().reports.set_leader(Some("fake".into()));
        sleep(Duration::from_mins(5)).await;
        WAKES.store(0, Ordering::Relaxed);
        sleep(Duration::from_mins(30)).await;
        // This sleep itself wakes the thread once for each level of the timer wheel.
        let wakes = WAKES.load(Ordering::Relaxed);
        assert!(wakes <= 6, "{wakes} wake-ups");
    });
}
