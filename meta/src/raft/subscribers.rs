//! Notifies a watch only of the Raft log entries that can change the state that it watches.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tidewater_proto::ids::VolumeId;
use tokio::sync::watch;

/// The part of the state that a watch reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// The records of all segments.
    Segments,
    /// A volume's row, limits and segments.
    Volume(VolumeId),
}

#[derive(Default)]
struct Topics {
    /// Nothing is sent: dropping a sender wakes its receivers.
    senders: BTreeMap<Topic, watch::Sender<()>>,
    /// The size at which topics without receivers are next removed.
    prune_at: usize,
}

/// The waiting watches. Dropping this, as when a snapshot replaces the view, wakes them all.
#[derive(Default)]
pub(crate) struct Subscribers(Mutex<Topics>);

impl Subscribers {
    fn topics(&self) -> MutexGuard<'_, Topics> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves at the first change of `topic` after this call, even if that precedes the first poll.
    pub(crate) fn changed(&self, topic: Topic) -> impl Future<Output = ()> + use<> {
        let mut topics = self.topics();
        if topics.senders.len() >= topics.prune_at {
            topics.senders.retain(|_, sender| !sender.is_closed());
            topics.prune_at = 2 * topics.senders.len();
        }
        let mut receiver = topics.senders.entry(topic).or_default().subscribe();
        async move { receiver.changed().await.unwrap_or_default() }
    }

    pub(super) fn wake(&self, topic: Topic) {
        self.topics().senders.remove(&topic);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_the_topics_of_ended_watches_are_pruned() {
        let subscribers = Subscribers::default();
        let waiting = subscribers.changed(Topic::Segments);
        for volume in 0..1_000 {
            drop(subscribers.changed(Topic::Volume(VolumeId(volume))));
        }
        assert_eq!(subscribers.topics().senders.len(), 2);
        assert!(waiting.now_or_never().is_none());
    }
}
