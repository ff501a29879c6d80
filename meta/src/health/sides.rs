#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds out on which side of a partition a volume's clients are. The leader asks them to probe servers, in the replies to
//! their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    rpc,
};

use super::{clients::Link, detector::Millis};
use crate::state::{
    State,
    rows::{AttachMode, AttachmentRow},
};

/// How long a decision waits for an answer: a period of the heartbeats, a probe that times out, and a margin.
const ANSWER_TIMEOUT: Millis = 4_000;
/// How long an answer is used, or a question that got none is not repeated.
const ANSWER_TTL: Millis = 30_000;
/// How long a volume counts as having a client of an earlier release, after that client's last heartbeat.
const OLDER_CLIENT_TTL: Millis = 6_000;
/// Orders per session and heartbeat.
const ORDERS_MAX: usize = 16;

/// Whether a volume's clients can reach a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Reached,
    /// No client has answered.
    Unknown,
    Unreached,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Sides {
    /// Since when each question has been open.
    questions: BTreeMap<Link, Millis>,
    answers: BTreeMap<Link, (Reach, Millis)>,
    /// The volumes with a client that takes no orders, and its last heartbeat.
    older_clients: BTreeMap<VolumeId, Millis>,
}

fn is_writer(row: &AttachmentRow) -> bool {
    row.mode != AttachMode::ReadOnly && row.snapshot == 0
}

/// The volumes whose side the session decides: its own and its ancestors, except those that only it reads while
/// another session writes.
fn decided_by<'a>(state: &'a State, row: &'a AttachmentRow) -> impl Iterator<Item = VolumeId> {
    let ancestors = state.snapshots.ancestors(row.volume).map(|key| key.volume);
    std::iter::once(row.volume).chain(ancestors).filter(move |&volume| {
        volume == row.volume && is_writer(row) || !state.attachments_of(volume).any(is_writer)
    })
}

impl Sides {
    /// The answer about `link`, or `None` if a decision should ask for one and wait.
    pub(crate) fn reach(&self, state: &State, link: Link) -> Option<Reach> {
        if let Some(&(reach, _)) = self.answers.get(&link) {
            return Some(reach);
        }
        let (volume, _) = link;
        let has_clients = state.attachments_of(volume).next().is_some()
            || state.snapshots.of(volume).next().is_some();
        (!has_clients || self.older_clients.contains_key(&volume)).then_some(Reach::Unknown)
    }

    pub(crate) fn ask(&mut self, link: Link, now: Millis) {
        if !self.answers.contains_key(&link) {
            self.questions.entry(link).or_insert(now);
        }
    }

    /// Takes the answers in a client's heartbeat, and returns the orders for its reply.
    pub(crate) fn exchange(
        &mut self,
        state: &State,
        request: &rpc::SessionHeartbeats,
        now: Millis,
    ) -> Vec<rpc::SessionProbeOrder> {
        let sessions: BTreeSet<_> = request.sessions.iter().copied().map(SessionId).collect();
        let rows = sessions.iter().filter_map(|session| state.attachments.get(session));
        if !request.takes_probe_orders {
            self.older_clients
                .extend(rows.flat_map(|row| decided_by(state, row)).map(|v| (v, now)));
            return Vec::new();
        }
        for result in &request.probed {
            let session = SessionId(result.session);
            let link = (VolumeId(result.volume), ServerId(result.server));
            let row = state.attachments.get(&session).filter(|_| sessions.contains(&session));
            if row.is_some_and(|row| decided_by(state, row).any(|volume| volume == link.0)) {
                self.answer(link, result.reached, now);
            }
        }
        if self.questions.is_empty() {
            return Vec::new();
        }
        rows.flat_map(|row| self.orders_for(state, row)).collect()
    }

    /// Where several clients answer, one that cannot reach the server decides.
    fn answer(&mut self, link: Link, is_reached: bool, now: Millis) {
        let reach = if is_reached { Reach::Reached } else { Reach::Unreached };
        let was_asked = self.questions.remove(&link).is_some();
        let replaces = |&(known, _): &(Reach, Millis)| known != Reach::Unreached;
        if was_asked || self.answers.get(&link).is_some_and(replaces) {
            self.answers.insert(link, (reach, now));
        }
    }

    fn orders_for(&self, state: &State, row: &AttachmentRow) -> Vec<rpc::SessionProbeOrder> {
        let open = decided_by(state, row).flat_map(|volume| {
            self.questions.range((volume, ServerId(0))..=(volume, ServerId(u64::MAX)))
        });
        let order = |(&(volume, server), _): (&Link, &Millis)| {
            let server = Some((&state.servers.get(&server)?.address).into());
            Some(rpc::SessionProbeOrder { session: row.session.0, volume: volume.0, server })
        };
        open.filter_map(order).take(ORDERS_MAX).collect()
    }

    /// Gives up on old questions, and forgets old answers. Without a fault between servers, no answer is needed.
    pub(crate) fn review(&mut self, has_faults: bool, now: Millis) {
        self.older_clients.retain(|_, at| now < *at + OLDER_CLIENT_TTL);
        self.answers.retain(|_, (_, at)| has_faults && now < *at + ANSWER_TTL);
        let overdue = self.questions.extract_if(.., |_, since| now >= *since + ANSWER_TIMEOUT);
        self.answers.extend(overdue.map(|(link, _)| (link, (Reach::Unknown, now))));
    }
}
