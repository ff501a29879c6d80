//! Sessions of which one segment does not serve.

use tidewater_proto::locations::LEASE;
use tokio::time::timeout;

use super::*;
use crate::session::Primaries;

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_an_inactive_segment_waits_and_then_outlasts_the_leases_of_the_earlier_holder() {
    let sim = Sim::new();
    for index in [0, 1] {
        sim.fake.world().place(index);
    }
    sim.fake.world().inactive.insert(1);
    let volume = sim.open(1, Open::exclusive()).await;
    write(&volume, 0, 1).await.expect("written");
    assert!(sim.start.elapsed() < LEASE);

    let error = write(&volume, fake::SEGMENT_BYTES + 4096, 2).await.expect_err("inactive");
    assert_eq!((error.kind, error.outcome), (Kind::TimedOut, Outcome::NotApplied));
    assert_eq!((error.offset, error.len), (fake::SEGMENT_BYTES + 4096, 4096));

    sim.fake.world().inactive.clear();
    for is_first in [true, false] {
        let began = Instant::now();
        write(&volume, fake::SEGMENT_BYTES, 2).await.expect("written");
        assert_eq!(began.elapsed() >= LEASE, is_first, "INV-FENCE");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_storage_probe_needs_every_primary_but_a_lease_renewal_only_the_first() {
    let sim = Sim::new();
    for index in 0..4 {
        sim.fake.world().place(index);
    }
    sim.fake.world().segments.get_mut(&3).expect("placed").primary = B;
    let volume = sim.open(1, Open::exclusive()).await;
    assert!(volume.confirm_token(Primaries::All).await.expect("answered"));
    let servers: Vec<_> = sim.got.borrow().iter().map(|got| got.1).collect();
    assert!(servers == [A, B] || servers == [B, A], "one request per primary: {servers:?}");

    sim.fake.kill(B);
    assert!(timeout(Duration::from_secs(5), volume.confirm_token(Primaries::All)).await.is_err());
    assert!(volume.confirm_token(Primaries::First).await.expect("answered"));
}
