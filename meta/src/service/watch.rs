//! Streams segment records as they change. Watches are level-triggered: each reply has the current record,
//! possibly more than once. Any node can serve a watch.

use std::{collections::BTreeSet, sync::Arc};

use tidewater_proto::{
    ids::{Revision, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    rpc,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{lineage, wire};
use crate::{
    consensus::{Consensus, Failure, Reply},
    raft::{feed::Change, live::View, subscribers::Topic},
};

/// Maximum segments per reply. Larger updates are split, and only the last reply carries the revision.
const SEGMENTS_MAX: usize = 4_096;
/// Maximum replies buffered for a receiver.
const REPLIES_AHEAD: usize = 4;

/// Selects the segments that a watch covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Filter {
    Server(ServerId),
    Volume(VolumeId),
}

impl Filter {
    fn topic(self) -> Topic {
        match self {
            // A server's cursor must keep up with the feed, because its full state is large.
            Self::Server(_) => Topic::Segments,
            Self::Volume(volume) => Topic::Volume(volume),
        }
    }
}

pub(super) type Stream = ReceiverStream<Result<rpc::WatchReply, Status>>;

pub(super) fn watch(consensus: Arc<Consensus>, request: &rpc::WatchRequest) -> Reply<Stream> {
    use rpc::watch_request::Filter as Asked;
    let filter = match request.filter {
        Some(Asked::Server(server)) => Filter::Server(ServerId(server)),
        Some(Asked::Volume(volume)) => Filter::Volume(VolumeId(volume)),
        None => return Err(Failure::Invalid { field: "filter", reason: "a value is required" }),
    };
    lineage::check_not_superseded(&consensus, request.known_revision)?;
    let (replies, stream) = mpsc::channel(REPLIES_AHEAD);
    tokio::spawn(feed(consensus, filter, Revision(request.from_revision), replies));
    Ok(ReceiverStream::new(stream))
}

async fn feed(
    consensus: Arc<Consensus>,
    filter: Filter,
    from: Revision,
    replies: mpsc::Sender<Result<rpc::WatchReply, Status>>,
) {
    let mut withdrawal = consensus.disk.withdrawal.subscribe();
    // Revision 0 requests the full state, flagged as such.
    let mut cursor = Cursor { at: (from > Revision(0)).then_some(from), ..Cursor::default() };
    let mut greets = true;
    loop {
        // Read the update and subscribe under one lock, so that no change falls in between.
        let (update, changed) = {
            let view = consensus.view();
            (cursor.next(&view, filter), view.subscribers.changed(filter.topic()))
        };
        // Send the current revision even without changes, so that the receiver's next watch resumes from it.
        let greeting = (greets && update.is_empty()).then(|| cursor.greeting()).flatten();
        greets = false;
        for reply in greeting.into_iter().chain(update.into_replies()) {
            if replies.send(Ok(reply)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            () = changed => {}
            () = replies.closed() => return,
            _ = withdrawal.wait_for(Option::is_some) => return,
            () = consensus.closing.cancelled() => return,
        }
    }
}

/// Tracks what has been sent to a receiver.
#[derive(Default)]
struct Cursor {
    at: Option<Revision>,
    /// The last size sent for the watched volume.
    size_bytes: u64,
    /// The expiry time of the volume's last reported handover, which tells handovers apart.
    handover: Option<u64>,
    /// The last limits sent for the watched volume.
    limits: Option<rpc::VolumeLimits>,
}

impl Cursor {
    fn greeting(&self) -> Option<rpc::WatchReply> {
        self.at.map(|at| rpc::WatchReply { revision: at.0, ..rpc::WatchReply::default() })
    }

    /// Returns the next update and advances the cursor. Empty during a restore, when records may be stale.
    fn next(&mut self, view: &View, filter: Filter) -> Update {
        if view.state.restoring().is_some() {
            return Update::default();
        }
        let mut update = next(view, filter, self.at);
        self.at = Some(update.revision);
        if let Filter::Volume(volume) = filter {
            let size_bytes = view.state.volumes.get(&volume).map_or(0, |row| row.size_bytes);
            if size_bytes != self.size_bytes {
                self.size_bytes = size_bytes;
                update.size_bytes = size_bytes;
            }
            let limits = (size_bytes > 0).then(|| view.state.limits_of(volume).unwrap_or_default());
            if limits != self.limits {
                self.limits = limits;
                update.limits = limits;
            }
            let handover = view.state.handover(volume).map(|handover| handover.expires_ms);
            update.has_handover = handover.is_some() && handover != self.handover;
            self.handover = handover;
            let records = update.segments.iter().map(AsRef::as_ref);
            update.servers = wire::addresses_of(&view.state, records);
        }
        update
    }
}

/// Changes to send to a receiver.
#[derive(Debug, Default, PartialEq)]
struct Update {
    revision: Revision,
    full: bool,
    segments: Vec<Arc<SegmentRecord>>,
    gone: Vec<SegmentId>,
    retired: Vec<rpc::RetiredCopy>,
    servers: Vec<rpc::ServerAddress>,
    /// The volume's new size, or 0 if unchanged.
    size_bytes: u64,
    has_handover: bool,
    /// The volume's limits, if they have changed.
    limits: Option<rpc::VolumeLimits>,
}

impl Update {
    fn is_empty(&self) -> bool {
        let nothing = self.segments.is_empty() && self.gone.is_empty() && self.retired.is_empty();
        !self.full && nothing && self.size_bytes == 0 && self.limits.is_none() && !self.has_handover
    }

    fn into_replies(self) -> Vec<rpc::WatchReply> {
        if self.is_empty() {
            return Vec::new();
        }
        let mut replies: Vec<_> = self
            .segments
            .chunks(SEGMENTS_MAX)
            .map(|records| rpc::WatchReply {
                segments: records.iter().map(|record| record.as_ref().into()).collect(),
                ..rpc::WatchReply::default()
            })
            .collect();
        if replies.is_empty() {
            replies.push(rpc::WatchReply::default());
        }
        replies[0].full = self.full;
        replies[0].servers = self.servers;
        replies[0].size_bytes = self.size_bytes;
        replies[0].limits = self.limits;
        replies[0].has_handover = self.has_handover;
        if let Some(last) = replies.last_mut() {
            last.revision = self.revision.0;
            let gone = |s: SegmentId| rpc::SegmentRequest {
                volume: s.volume.0,
                index: s.index,
                session: 0,
            };
            last.gone = self.gone.into_iter().map(gone).collect();
            last.retired = self.retired;
        }
        replies
    }
}

/// Changes since revision `at`, or the full state if the feed no longer covers it.
fn next(view: &View, filter: Filter, at: Option<Revision>) -> Update {
    // Never lower the revision of a receiver that is ahead of this node.
    let revision = view.revision().max(at.unwrap_or_default());
    let changes = at.and_then(|at| view.feed.since(at));
    match changes {
        Some(changes) => Update { revision, ..changed(view, filter, changes) },
        None => Update { revision, full: true, ..full(view, filter) },
    }
}

fn full(view: &View, filter: Filter) -> Update {
    let state = &view.state;
    match filter {
        Filter::Server(server) => {
            let coded = state.index.erasure.on_server(server, SegmentId::default());
            let named: BTreeSet<_> = state.index.on_server(server).chain(coded).collect();
            let segments =
                named.into_iter().filter_map(|segment| state.segment(segment)).cloned().collect();
            let retired = state.retired_on(server).map(|key| retired_copy(&key)).collect();
            Update { segments, retired, ..Update::default() }
        }
        Filter::Volume(volume) => {
            let segments = state.segments_of(volume, 0).cloned().collect();
            Update { segments, ..Update::default() }
        }
    }
}

fn retired_copy(key: &crate::state::table::RetiredKey) -> rpc::RetiredCopy {
    let volume = key.segment.volume.0;
    let index = key.segment.index;
    rpc::RetiredCopy { volume, index, replica: key.replica.0 }
}

fn changed<'a>(view: &View, filter: Filter, changes: impl Iterator<Item = &'a Change>) -> Update {
    let mut update = Update::default();
    let concerns = |change: &&Change| match filter {
        Filter::Server(server) => change.servers.contains(&server),
        Filter::Volume(volume) => change.segment.volume == volume,
    };
    let touched: BTreeSet<_> = changes.filter(concerns).map(|change| change.segment).collect();
    for segment in touched {
        let record = view.state.segment(segment);
        let concerns = |record: &&Arc<SegmentRecord>| match filter {
            Filter::Server(server) => {
                record.copies().any(|member| member.server == server)
                    || record.coding.locations().any(|fragment| fragment.server == server)
            }
            Filter::Volume(volume) => segment.volume == volume,
        };
        if let Some(record) = record.filter(concerns) {
            update.segments.push(Arc::clone(record));
            continue;
        }
        update.gone.push(segment);
        if let Filter::Server(server) = filter {
            update
                .retired
                .extend(view.state.retired_copies(server, segment).map(|key| retired_copy(&key)));
        }
    }
    update
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use openraft::{impls::leader_id_std::LeaderId, vote::RaftLeaderId};

    use super::*;
    use crate::{
        raft::{LogId, feed::Feed},
        testing::{member, record, segment},
    };

    /// A view at `revision` in which each step put or removed one record.
    struct Steps {
        view: View,
        revision: u64,
    }

    impl Steps {
        fn new() -> Self {
            let view = View { feed: Feed::starting_after(Revision(10)), ..View::default() };
            Self { view, revision: 10 }
        }

        fn step(&mut self, change: impl FnOnce(&mut crate::state::ClusterState)) {
            change(&mut self.view.state);
            self.revision += 1;
            let leader = LeaderId::<u64, u64>::new(1, 1).to_committed();
            self.view.advance(LogId::new(leader, self.revision));
        }

        /// Whether a step wakes the watches of server 1, volume 1 and volume 2.
        fn woken_by(&mut self, change: impl FnOnce(&mut crate::state::ClusterState)) -> [bool; 3] {
            let filters = [
                Filter::Server(ServerId(1)),
                Filter::Volume(VolumeId(1)),
                Filter::Volume(VolumeId(2)),
            ];
            let watches = filters.map(|filter| self.view.subscribers.changed(filter.topic()));
            self.step(change);
            watches.map(|changed| changed.now_or_never().is_some())
        }

        fn put(&mut self, index: u32, servers: &[u64]) {
            let record = SegmentRecord { segment: segment(index), ..record(servers) };
            self.step(|state| state.put_segment(record));
        }

        /// (full, segments sent, segments gone) for server 1.
        fn update(&self, at: Option<u64>) -> (bool, Vec<u32>, Vec<u32>) {
            let update = next(&self.view, Filter::Server(ServerId(1)), at.map(Revision));
            let sent = update.segments.iter().map(|r| r.segment.index).collect();
            (update.full, sent, update.gone.iter().map(|s| s.index).collect())
        }
    }

    #[test]
    fn a_watcher_gets_the_changes_since_its_revision_or_a_full_listing() {
        let mut steps = Steps::new();
        steps.put(0, &[1, 2, 3]);
        steps.put(1, &[2, 3, 4]);
        steps.put(2, &[3, 1, 2]);
        assert_eq!(steps.update(None), (true, vec![0, 2], vec![]));
        assert_eq!(steps.update(Some(9)), (true, vec![0, 2], vec![]), "forgotten");
        assert_eq!(steps.update(Some(10)), (false, vec![0, 2], vec![]));
        assert_eq!(steps.update(Some(12)), (false, vec![2], vec![]));
        assert_eq!(steps.update(Some(13)), (false, vec![], vec![]));
        assert_eq!(steps.update(Some(99)), (false, vec![], vec![]), "ahead of this node");
        let ahead = next(&steps.view, Filter::Server(ServerId(1)), Some(Revision(99)));
        assert_eq!(ahead.revision, Revision(99));
    }

    #[test]
    fn a_watch_drops_a_segment_only_when_no_live_or_retired_replica_is_on_the_server() {
        let mut steps = Steps::new();
        steps.put(0, &[1, 2, 3]);
        let retired = SegmentRecord { retired: vec![member(1)], ..record(&[2, 3]) };
        steps.step(|state| state.put_segment(retired));
        assert_eq!(steps.update(Some(11)), (false, vec![0], vec![]));
        steps.put(0, &[2, 3]);
        assert_eq!(steps.update(Some(12)), (false, vec![], vec![0]));
        assert_eq!(steps.update(Some(11)), (false, vec![], vec![0]), "watches are level-triggered");
        steps.put(0, &[3, 2]);
        assert_eq!(steps.update(Some(13)), (false, vec![], vec![]));
        assert_eq!(steps.update(None), (true, vec![], vec![]));
        steps.put(0, &[3, 1]);
        assert_eq!(steps.update(Some(14)), (false, vec![0], vec![]), "it is named again");
    }

    #[test]
    fn replicas_of_a_purged_segment_are_sent_to_be_deleted() {
        use crate::state::{rows::RetiredRow, table::RetiredKey};
        let mut steps = Steps::new();
        steps.put(0, &[1, 2]);
        steps.step(|state| {
            let record = state.remove_segment(segment(0)).expect("placed");
            for member in record.copies() {
                let server = member.server;
                let replica = member.replica;
                let key = RetiredKey { server, segment: segment(0), replica };
                state.retired.insert(key, RetiredRow { retired_ms: 0 });
            }
        });
        for at in [Some(Revision(11)), None] {
            let update = next(&steps.view, Filter::Server(ServerId(1)), at);
            let replicas: Vec<_> = update.retired.iter().map(|member| member.replica).collect();
            assert_eq!(replicas, [1], "{at:?}");
        }
        let volume = next(&steps.view, Filter::Volume(VolumeId(1)), Some(Revision(11)));
        assert_eq!((volume.gone.len(), volume.retired.len()), (1, 0));
    }

    #[test]
    fn a_volumes_watch_reports_its_size_and_where_servers_listen_and_nothing_during_a_restore() {
        let mut world = crate::testing::World::new(2);
        let create = crate::state::command::Command::CreateVolume(crate::testing::volume("v", 2));
        world.run(create).expect("create");
        let mut view = View { state: world.state, ..View::default() };
        view.state.put_segment(record(&[1, 2]));
        let filter = Filter::Volume(VolumeId(1));
        let mut cursor = Cursor::default();
        let size = 64 * crate::testing::MIB;
        let update = cursor.next(&view, filter);
        assert_eq!((update.full, update.size_bytes, update.servers.len()), (true, size, 2));
        assert!(cursor.next(&view, filter).is_empty());
        assert!(cursor.greeting().is_some(), "a new receiver gets the current revision");
        view.state.volumes.get_mut(&VolumeId(1)).expect("volume").size_bytes = 2 * size;
        let update = cursor.next(&view, filter);
        assert_eq!((update.full, update.size_bytes, update.segments.len()), (false, 2 * size, 0));
        let replies = update.into_replies();
        assert_eq!((replies.len(), replies[0].size_bytes), (1, 2 * size));

        crate::state::apply::restore::begin(&mut view.state, 2, 0);
        let mut late = Cursor::default();
        assert!(late.next(&view, filter).into_replies().is_empty());
        assert!(late.greeting().is_none(), "nothing is sent during a restore");
    }

    #[test]
    fn a_long_watch_reply_is_split_and_its_last_part_has_the_revision() {
        let mut steps = Steps::new();
        for index in 0..=SEGMENTS_MAX as u32 {
            let record = SegmentRecord { segment: segment(index), ..record(&[1]) };
            steps.step(|state| state.put_segment(record));
        }
        let replies = next(&steps.view, Filter::Volume(VolumeId(1)), None).into_replies();
        let parts: Vec<_> =
            replies.iter().map(|r| (r.full, r.revision, r.segments.len())).collect();
        assert_eq!(parts, [(true, 0, SEGMENTS_MAX), (false, steps.revision, 1)]);
    }

    #[test]
    fn a_commit_wakes_only_the_watches_that_it_concerns() {
        use crate::state::{apply::restore, command::Command, limits::Limits};
        let mut steps = Steps::new();
        let mut world = crate::testing::World::new(2);
        world.run(Command::CreateVolume(crate::testing::volume("v", 2))).expect("create");
        steps.step(|state| *state = world.state);
        assert_eq!(steps.woken_by(|_| {}), [false; 3]);
        assert_eq!(steps.woken_by(|state| state.put_segment(record(&[1, 2]))), [true, true, false]);
        let resized = steps
            .woken_by(|state| state.volumes.get_mut(&VolumeId(1)).expect("volume").size_bytes *= 2);
        assert_eq!(resized, [false, true, false]);
        let limited = steps
            .woken_by(|state| state.policies.limits.rows.insert(VolumeId(2), Limits::default()));
        assert_eq!(limited, [false, false, true]);
        steps.step(|state| restore::begin(state, 2, 0));
        assert_eq!(steps.woken_by(|state| state.recovery.restore.clear()), [true; 3]);
    }
}
