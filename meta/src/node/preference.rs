//! Hands the leadership to a witness. The loss of a storage host then needs no election, and the leader hears both ends
//! of a broken link between the hosts.

use std::{collections::BTreeSet, time::Duration};

use tidewater_proto::ids::MetaId;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use super::succession::hand_over;
use crate::{config::MetaConfig, consensus::Consensus, fleet::Millis, leader::witnesses};

const TICK: Duration = Duration::from_secs(1);
/// A witness that has led for this long starts again with the shortest wait.
const STABLE_AFTER: Millis = 10 * 60 * 1_000;
/// Limits the wait to about an hour, by default.
const DOUBLINGS_MAX: u32 = 6;

/// Decides when a handover is due. Followers also count the setbacks, because any of them may be the next leader.
#[derive(Debug, Default)]
struct Preference {
    /// The witness that has passed every examination since the given time.
    candidate: Option<(u64, Millis)>,
    /// Since when a witness has led, or has been asked to.
    leading_since: Option<Millis>,
    /// The consecutive times that a witness has lost the leadership early, or has failed to take it.
    setbacks: u32,
}

impl Preference {
    fn observe_leader(&mut self, is_witness: bool, now: Millis) {
        if is_witness {
            self.leading_since.get_or_insert(now);
        } else if let Some(since) = self.leading_since.take() {
            let was_stable = now >= since + STABLE_AFTER;
            self.setbacks = if was_stable { 0 } else { DOUBLINGS_MAX.min(self.setbacks + 1) };
        }
    }

    /// Takes the witness that is fit to lead now, if any. Returns it once it has been fit for long enough.
    fn due(&mut self, fit: Option<u64>, wait: Millis, now: Millis) -> Option<u64> {
        self.candidate.take_if(|(node, _)| Some(*node) != fit);
        let (node, since) = *self.candidate.get_or_insert((fit?, now));
        if now - since < wait.saturating_mul(1 << self.setbacks) {
            return None;
        }
        self.candidate = None;
        self.leading_since = Some(now);
        Some(node)
    }
}

/// Runs on every meta node until it stops.
pub(super) async fn run(consensus: &Consensus, config: &MetaConfig) {
    let mut preference = Preference::default();
    loop {
        // An idle follower learns of a commit only with the next heartbeat, so it has one tick to apply this entry.
        let applied = consensus.view().revision().0;
        sleep(TICK).await;
        if let Some(leader) = consensus.known_leader() {
            preference.observe_leader(consensus.view().state.is_witness(leader), consensus.now());
        }
        let mut fit = None;
        for node in candidates(consensus) {
            if is_fit(consensus, config, node, applied).await {
                fit = Some(node);
                break;
            }
        }
        // An operator may have chosen a leader during the examination.
        let fit = fit.filter(|node| candidates(consensus).contains(node));
        if let Some(witness) = preference.due(fit, config.witness_lead_after_ms, consensus.now())
            && let Some(term) = consensus.led_term()
        {
            tracing::info!(witness = %MetaId(witness), "handing the leadership to the witness");
            hand_over(consensus, term, witness).await;
        }
    }
}

/// The witnesses to which this node could hand over now.
fn candidates(consensus: &Consensus) -> Vec<u64> {
    let witnesses: BTreeSet<_> = consensus.view().state.witnesses().collect();
    let is_pinned = consensus.view().state.is_leader_pinned(consensus.wall_ms());
    if is_pinned || witnesses.contains(&consensus.id) || consensus.led_term().is_none() {
        return Vec::new();
    }
    let members = consensus.members();
    // A change of the membership finishes first.
    let [voters] = &members.membership().get_joint_config()[..] else { return Vec::new() };
    let is_connected =
        |&node: &u64| consensus.peers.links.picture(consensus.id).connects(node, voters);
    let is_in_service = |&node: &u64| !consensus.view().state.is_meta_withdrawn(node);
    witnesses.intersection(voters).copied().filter(is_in_service).filter(is_connected).collect()
}

/// Whether the witness has applied the log up to `applied`, and is fast enough to lead.
async fn is_fit(consensus: &Consensus, config: &MetaConfig, node: u64, applied: u64) -> bool {
    let Some(status) = witnesses::status_of(consensus, node).await else { return false };
    let Some(round_trip) = round_trip(consensus, node).await else { return false };
    let health = status.health.unwrap_or_default();
    status.applied >= applied
        && health.low_file_systems.is_empty()
        && is_fast(config, round_trip, health.disk_sync_ms.max(health.disk_stall_ms))
}

/// Times a TCP handshake, which takes one round trip with or without TLS.
async fn round_trip(consensus: &Consensus, node: u64) -> Option<Millis> {
    let address = consensus.address_of(node)?;
    let began = Instant::now();
    timeout(TICK, TcpStream::connect(address)).await.ok()?.ok()?;
    Some(began.elapsed().as_millis() as Millis)
}

/// The limits within which a leader keeps its followers, and wins an election without delay.
fn is_fast(config: &MetaConfig, round_trip: Millis, sync: Millis) -> bool {
    round_trip < config.heartbeat_ms
        && round_trip.saturating_add(sync.saturating_mul(2)) < config.election_min_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Millis = 60_000;

    /// Follows a witness that is fit from `now` on, and returns the minutes until the handover.
    fn minutes_to_handover(preference: &mut Preference, now: &mut Millis) -> u64 {
        let began = *now;
        preference.observe_leader(false, *now);
        while preference.due(Some(3), MINUTE, *now).is_none() {
            *now += 1_000;
        }
        (*now - began) / MINUTE
    }

    #[test]
    fn a_witness_must_be_fit_without_a_break() {
        let mut preference = Preference::default();
        assert_eq!(preference.due(Some(3), MINUTE, 0), None);
        assert_eq!(preference.due(None, MINUTE, MINUTE - 1), None);
        assert_eq!(preference.due(Some(3), MINUTE, MINUTE), None);
        assert_eq!(preference.due(Some(4), MINUTE, 2 * MINUTE), None);
        assert_eq!(preference.due(Some(4), MINUTE, 3 * MINUTE), Some(4));
    }

    #[test]
    fn the_wait_doubles_with_each_setback_until_the_witness_keeps_the_leadership() {
        let mut preference = Preference::default();
        let mut now = 0;
        let waits = [(); 8].map(|()| minutes_to_handover(&mut preference, &mut now));
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 64]);
        now += STABLE_AFTER;
        assert_eq!(minutes_to_handover(&mut preference, &mut now), 1);
    }

    #[test]
    fn a_follower_that_succeeds_a_witness_also_backs_off() {
        let mut preference = Preference::default();
        preference.observe_leader(true, 0);
        assert_eq!(minutes_to_handover(&mut preference, &mut 5_000), 2);
    }

    #[test]
    fn a_distant_witness_or_one_with_a_slow_disk_is_not_fast() {
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 7400).into(), "/x".into());
        assert!(is_fast(&config, 120, 10) && is_fast(&config, 1, 150));
        assert!(!is_fast(&config, 200, 0) && !is_fast(&config, 120, 150));
    }
}
