//! Finds out on which side of a partition a volume's clients are. The leader asks them to probe servers, in the replies to
//! their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    rpc,
};

use super::clients::Link;
use crate::{
    fleet::Millis,
    state::{
        ClusterState,
        rows::{AttachMode, AttachState, AttachmentRow},
    },
};

/// How long a decision waits for an answer: a period of the heartbeats, a probe that times out, and a margin.
const ANSWER_TIMEOUT: Millis = 4_000;
/// How long an answer stays valid, and how long the leader waits before repeating an unanswered question.
const ANSWER_TTL: Millis = 30_000;
/// Orders per session and heartbeat.
const ORDERS_MAX: usize = 16;

/// Whether a volume's clients can reach a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Reached,
    /// No client has answered.
    Unknown,
    /// At least one client has failed to reach it.
    Unreached,
}

/// One question to the sessions that decide a volume's side.
#[derive(Clone, Debug, Default)]
struct Poll {
    asked_at: Millis,
    /// Whether each session that has answered reached the server.
    votes: BTreeMap<SessionId, bool>,
    /// When the last session answered or the time ran out, and the sessions that could answer then.
    closed: Option<(Millis, Vec<SessionId>)>,
}

impl Poll {
    fn misses(&self) -> usize {
        self.votes.values().filter(|&&is_reached| !is_reached).count()
    }

    /// Closes the poll once it is complete. Returns false if its result is no longer valid.
    fn review(&mut self, voters: Vec<SessionId>, now: Millis) -> bool {
        self.votes.retain(|session, _| voters.binary_search(session).is_ok());
        if let Some((closed_at, earlier)) = &self.closed {
            // A volume that has passed to other clients may have changed sides.
            let has_moved =
                !voters.is_empty() && voters.iter().all(|id| earlier.binary_search(id).is_err());
            return now < closed_at + ANSWER_TTL && !has_moved;
        }
        // Wait for all votes, because a failed probe takes longer than a successful one, so early answers report success.
        if self.votes.len() == voters.len() || now >= self.asked_at + ANSWER_TIMEOUT {
            self.closed = Some((now, voters));
        }
        true
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Sides {
    polls: BTreeMap<Link, Poll>,
    /// The sessions that decide each volume's side, in ascending order. Empty while all paths between servers work.
    deciders: BTreeMap<VolumeId, Vec<SessionId>>,
}

/// The destination of a handover is no writer until the lock has moved.
fn is_writer(row: &AttachmentRow) -> bool {
    row.mode != AttachMode::ReadOnly && row.snapshot == 0 && !row.is_incoming()
}

/// The volumes whose side of a partition this session decides: its own volume and that volume's ancestors. Excludes a
/// volume that this session only reads while another session writes to it.
fn decided_by<'a>(
    state: &'a ClusterState,
    row: &'a AttachmentRow,
) -> impl Iterator<Item = VolumeId> {
    let ancestors = state.snapshots.ancestors(row.volume).map(|key| key.volume);
    std::iter::once(row.volume).chain(ancestors).filter(move |&volume| {
        volume == row.volume && is_writer(row) || !state.attachments_of(volume).any(is_writer)
    })
}

impl Sides {
    /// The answer about `link`, or `None` if a decision should ask for one and wait.
    pub(crate) fn reach(&self, state: &ClusterState, link: Link) -> Option<Reach> {
        if let Some(poll) = self.result(link) {
            return Some(match poll.misses() {
                0 if poll.votes.is_empty() => Reach::Unknown,
                0 => Reach::Reached,
                _ => Reach::Unreached,
            });
        }
        let (volume, _) = link;
        let has_clients = state.attachments_of(volume).next().is_some()
            || state.snapshots.of(volume).next().is_some();
        (!has_clients).then_some(Reach::Unknown)
    }

    /// The number of deciding sessions that cannot reach the server.
    pub(crate) fn misses(&self, link: Link) -> usize {
        self.result(link).map_or(0, Poll::misses)
    }

    fn result(&self, link: Link) -> Option<&Poll> {
        self.polls.get(&link).filter(|poll| poll.closed.is_some())
    }

    /// The attachments that decide the volume's side, as of the last review.
    pub(crate) fn deciders<'a>(
        &'a self,
        state: &'a ClusterState,
        volume: VolumeId,
    ) -> impl Iterator<Item = &'a AttachmentRow> {
        let sessions = self.deciders.get(&volume).into_iter().flatten();
        sessions.filter_map(move |session| state.attachments.get(session))
    }

    pub(crate) fn ask(&mut self, link: Link, now: Millis) {
        self.polls.entry(link).or_insert_with(|| Poll { asked_at: now, ..Poll::default() });
    }

    /// Takes the answers in a client's heartbeat, and returns the orders for its reply.
    pub(crate) fn exchange(
        &mut self,
        state: &ClusterState,
        request: &rpc::SessionHeartbeats,
    ) -> Vec<rpc::SessionProbeOrder> {
        let sessions: BTreeSet<_> = request.sessions.iter().copied().map(SessionId).collect();
        let rows = sessions.iter().filter_map(|session| state.attachments.get(session));
        for result in &request.probed {
            let session = SessionId(result.session);
            let link = (VolumeId(result.volume), ServerId(result.server));
            let row = state.attachments.get(&session).filter(|_| sessions.contains(&session));
            if row.is_some_and(|row| decided_by(state, row).any(|volume| volume == link.0))
                && let Some(poll) = self.polls.get_mut(&link)
            {
                *poll.votes.entry(session).or_insert(true) &= result.reached;
            }
        }
        if self.polls.is_empty() {
            return Vec::new();
        }
        rows.flat_map(|row| self.orders_for(state, row)).collect()
    }

    fn orders_for(&self, state: &ClusterState, row: &AttachmentRow) -> Vec<rpc::SessionProbeOrder> {
        let polls = decided_by(state, row).flat_map(|volume| {
            self.polls.range((volume, ServerId(0))..=(volume, ServerId(u64::MAX)))
        });
        let open = polls
            .filter(|(_, poll)| poll.closed.is_none() && !poll.votes.contains_key(&row.session));
        let order = |(&(volume, server), _): (&Link, &Poll)| {
            let server = Some((&state.servers.get(&server)?.address).into());
            Some(rpc::SessionProbeOrder { session: row.session.0, volume: volume.0, server })
        };
        open.filter_map(order).take(ORDERS_MAX).collect()
    }

    /// Closes the polls that are complete or overdue, and forgets old answers.
    pub(crate) fn review(&mut self, state: &ClusterState, has_faults: bool, now: Millis) {
        self.deciders.clear();
        if !has_faults {
            // No answer is needed now. Keep the open polls anyway, because the fault of a lossy path comes and goes.
            self.polls
                .retain(|_, poll| poll.closed.is_none() && now < poll.asked_at + ANSWER_TIMEOUT);
            return;
        }
        for row in state.attachments.values() {
            for volume in decided_by(state, row) {
                self.deciders.entry(volume).or_default().push(row.session);
            }
        }
        let mut polls = std::mem::take(&mut self.polls);
        polls.retain(|&(volume, _), poll| {
            // A client sends no heartbeats until its attach returns, which may need the decision.
            let voters = self.deciders(state, volume).filter(|r| r.state != AttachState::Fencing);
            poll.review(voters.map(|row| row.session).collect(), now)
        });
        self.polls = polls;
    }
}
