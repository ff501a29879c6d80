//! Links that corrupt data.

use tidewater_proto::{entry::Payload, geometry::Extent, peer::Action};

use super::*;

/// The servers that the session reports as corrupting, `seconds` from now.
async fn corrupting_in(volume: &LocalVolume<SimNet>, seconds: u64) -> Vec<u64> {
    sleep(Duration::from_secs(seconds)).await;
    let mut request = rpc::SessionHeartbeats::default();
    volume.router().reports.add_to(&mut request, SESSION);
    assert_eq!(request.unreachable, request.corrupting);
    request.corrupting.iter().map(|entry| entry.server).collect()
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_corrupting_link_is_reported_until_a_clean_run_and_its_writes_wait_for_another_primary() {
    let sim = Sim::new();
    let volume = sim.open_placed(1, Open::exclusive()).await;
    sim.fake.world().corrupting = Some(A);
    let rerouted = async {
        assert_eq!(corrupting_in(&volume, 1).await, [A.0]);
        assert_eq!(corrupting_in(&volume, 10).await, [A.0]);
        sim.fake.world().move_primaries(B);
    };
    let (written, ()) = futures::join!(write(&volume, 0, 2), rerouted);
    written.expect("never an I/O error");
    assert_eq!(read(&volume, 0).await, vec![2; 4096]);

    sim.fake.world().corrupting = None;
    assert_eq!(corrupting_in(&volume, 5).await, [A.0]);
    assert!(corrupting_in(&volume, 10).await.is_empty());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_buffer_that_changes_during_its_write_fails_the_write_and_blames_no_link() {
    let sim = Sim::new();
    let volume = sim.open_placed(1, Open::exclusive()).await;
    let extent = Extent::of_blocks(0..1);
    let data = Payload { data: vec![3; 4096].into(), ..Payload::new(extent, vec![2; 4096].into()) };
    let written = volume.router().run_part(0, Some(extent), Action::Write { extent, data }).await;
    let error = written.expect_err("no retry can succeed");
    assert_eq!((error.kind, error.outcome, error.tries), (Kind::Corrupt, Outcome::NotApplied, 1));
    assert!(volume.router().links.doubted.borrow().is_empty());
    assert!(corrupting_in(&volume, 1).await.is_empty());
}
