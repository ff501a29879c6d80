//! Measures whether this node has the CPU time to handle heartbeats promptly.

use tidewater_proto::resources::cpu;

use crate::{consensus::Consensus, reports::Fleet};

/// Runs on every meta node until it stops, on the thread that handles heartbeats.
pub(super) async fn run(consensus: &Consensus, fleet: &Fleet) {
    cpu::watch(|shortage| {
        consensus.peers.links.set_own_shortage(shortage);
        consensus.peers.timing.set_shortage(shortage);
        let detector = &mut fleet.overview().detector;
        detector.heartbeats.pulse(shortage, consensus.now());
    })
    .await;
}
