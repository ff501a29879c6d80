#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which kubelets and which holders of attachments are silent.
//!
//! Silence counts only while it could be observed. An outage of the meta nodes, of the API server or of this process
//! makes everybody look silent, so each one starts a full new period.

use std::{collections::BTreeMap, time::Duration};

/// A kubelet renews its lease every 10 s.
pub(super) const KUBELET_SILENCE: Duration = Duration::from_secs(15);
/// Suffices while the API server answers promptly, so that nothing can have delayed a renewal but its 4 % of jitter.
const KUBELET_OVERDUE: Duration = Duration::from_secs(11);
const PROMPT_GAP_MAX: Duration = Duration::from_millis(1_500);
/// A holder sends a heartbeat every 2 s.
const HOLDER_SILENCE: Duration = Duration::from_secs(8);
/// A longer time between two answers is an outage. A shorter outage cannot cause either silence.
const GAP_MAX: Duration = Duration::from_secs(4);
/// How long a node is remembered after its lease has been deleted, so that its volumes are still released.
const FORGET_AFTER: Duration = Duration::from_hours(1);

/// An unbroken series of answers from one service. Times are on this process's monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
struct Contact(Option<(Duration, Duration)>);

impl Contact {
    fn answered(&mut self, now: Duration) {
        self.0 = Some((self.current(now).map_or(now, |(first, _)| first), now));
    }

    /// The first and last answers of the series, unless it has ended.
    fn current(self, now: Duration) -> Option<(Duration, Duration)> {
        self.0.filter(|&(_, last)| now.saturating_sub(last) <= GAP_MAX)
    }

    /// How much of the series lies after `start`.
    fn observed_after(self, start: Duration, now: Duration) -> Duration {
        self.current(now)
            .map_or(Duration::ZERO, |(first, last)| last.saturating_sub(first.max(start)))
    }
}

#[derive(Debug)]
struct Kubelet {
    version: String,
    /// When `version` was first seen.
    changed: Duration,
    /// Whether the kubelet was seen to renew the lease. False for the first version that this process reads.
    was_renewed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    meta: Contact,
    api: Contact,
    /// When the API server's last late answer arrived.
    prompt_since: Duration,
    kubelets: BTreeMap<String, Kubelet>,
}

impl Detector {
    /// Records an answer that only a meta leader with a quorum can give.
    pub(super) fn meta_answered(&mut self, now: Duration) {
        self.meta.answered(now);
    }

    /// Records the version of every node's lease.
    pub(super) fn leases_listed(&mut self, versions: BTreeMap<String, String>, now: Duration) {
        if self.api.0.is_none_or(|(_, last)| now.saturating_sub(last) > PROMPT_GAP_MAX) {
            self.prompt_since = now;
        }
        self.api.answered(now);
        self.kubelets.retain(|node, kubelet| {
            versions.contains_key(node) || now.saturating_sub(kubelet.changed) < FORGET_AFTER
        });
        for (node, version) in versions {
            let known = self.kubelets.get(&node);
            if known.is_none_or(|known| known.version != version) {
                let kubelet = Kubelet { version, changed: now, was_renewed: known.is_some() };
                self.kubelets.insert(node, kubelet);
            }
        }
    }

    fn is_silent(&self, kubelet: &Kubelet, now: Duration) -> bool {
        self.api.observed_after(kubelet.changed, now) >= KUBELET_SILENCE
            || self.api.observed_after(kubelet.changed.max(self.prompt_since), now)
                >= KUBELET_OVERDUE
    }

    /// The nodes whose kubelets are silent, each with the length of its silence.
    pub(super) fn silent_nodes(&self, now: Duration) -> Vec<(String, Duration)> {
        let silence = |kubelet: &Kubelet| self.api.observed_after(kubelet.changed, now);
        let nodes = self.kubelets.iter().filter(|(_, kubelet)| self.is_silent(kubelet, now));
        nodes.map(|(node, kubelet)| (node.clone(), silence(kubelet))).collect()
    }

    /// Whether the node's kubelet has recently been seen to renew its lease.
    pub(super) fn is_alive(&self, node: &str, now: Duration) -> bool {
        self.kubelets.get(node).is_some_and(|kubelet| {
            kubelet.was_renewed && now.saturating_sub(kubelet.changed) < KUBELET_OVERDUE
        })
    }

    /// Whether the meta nodes have been able to hear heartbeats for long enough that their absence means something.
    pub(super) fn can_judge_holders(&self, now: Duration) -> bool {
        self.meta.observed_after(Duration::ZERO, now) >= HOLDER_SILENCE
    }
}

/// Whether a heartbeat of this age has expired. A holder that sends none never expires.
pub(super) fn has_expired(heartbeat_age_ms: Option<u64>) -> bool {
    heartbeat_age_ms.is_some_and(|age| Duration::from_millis(age) >= HOLDER_SILENCE)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn observe(detector: &mut Detector, second: u64, version: u64) {
        detector.meta_answered(at(second));
        detector.leases_listed([("a".to_owned(), version.to_string())].into(), at(second));
    }

    #[test]
    fn a_node_is_silent_11_s_after_its_last_renewal_and_alive_after_the_next() {
        let mut detector = Detector::default();
        for second in 0..60 {
            observe(&mut detector, second, if second < 50 { second.min(20) / 10 } else { 3 });
            let is_silent = !detector.silent_nodes(at(second)).is_empty();
            assert_eq!(is_silent, (31..50).contains(&second), "at {second} s");
            let is_alive = (10..31).contains(&second) || second >= 50;
            assert_eq!(detector.is_alive("a", at(second)), is_alive, "at {second} s");
        }
    }

    #[test]
    fn an_api_outage_restarts_the_node_timeout() {
        let mut detector = Detector::default();
        (0..20).for_each(|second| observe(&mut detector, second, 0));
        assert!(detector.can_judge_holders(at(20)) && !detector.silent_nodes(at(20)).is_empty());
        assert!(!detector.can_judge_holders(at(30)) && detector.silent_nodes(at(30)).is_empty());
        for second in 60..80 {
            observe(&mut detector, second, 0);
            assert_eq!(detector.can_judge_holders(at(second)), second >= 68);
            assert_eq!(detector.silent_nodes(at(second)).is_empty(), second < 71);
        }
    }

    #[test]
    fn a_slow_api_server_gives_the_kubelet_15_s() {
        let mut detector = Detector::default();
        for second in (0..20).filter(|&second| second != 9) {
            observe(&mut detector, second, 0);
            assert_eq!(detector.silent_nodes(at(second)).is_empty(), second < 15);
        }
    }

    proptest! {
        /// The kubelet and the holder stay alive, but are heard only between the outages.
        #[test]
        fn no_pattern_of_outages_marks_a_live_node_as_silent(
            phases in prop::collection::vec((2..30_u64, 1..30_u64), 1..8),
        ) {
            let (mut detector, mut second, mut renewed, mut heard) = (Detector::default(), 0, 0, 0);
            for (up, down) in phases {
                for step in 0..up {
                    // Each needs a second to reconnect.
                    if step >= 1 && second - renewed >= 10 {
                        renewed = second;
                    }
                    if step >= 1 && second - heard >= 2 {
                        heard = second;
                    }
                    observe(&mut detector, second, renewed);
                    let is_expired = has_expired(Some((second - heard) * 1_000));
                    prop_assert!(!(is_expired && detector.can_judge_holders(at(second))));
                    prop_assert!(detector.silent_nodes(at(second)).is_empty());
                    second += 1;
                }
                second += down;
            }
        }
    }
}
