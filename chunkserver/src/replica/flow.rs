//! Sending log entries to peers, with flow control.
//!
//! Members are sent entries immediately. Learners, and members that have refused entries, get a bounded
//! window so that catch-up overloads neither the shared link nor their server. A learner is sent data at the
//! clients' write rate, plus part of its backlog on each turn that the driver's rate limiter grants.
//!
//! Once a learner is nearly caught up, commits are throttled to its pace while it makes progress. Otherwise
//! sustained writes could keep it from ever catching up.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

use tidewater_proto::{
    entry::{Change, Entry},
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::FromPrimary,
};

use super::{
    Effect, Replica, Role, Time, Timing,
    catchup::OutgoingTransferHandler,
    replicated_log::ReplicatedLog,
    serving::{CAUGHT_UP_ENTRIES, Part, Peer, Serving},
};

/// Maximum unacknowledged bytes to a learner, or to a member during retransmission.
const FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Smaller window for a learner on a slow server, which may host many learners.
const SLOW_FLIGHT_BYTES_MAX: u64 = 256 << 10;
/// Bytes of the log that a learner is sent in one turn.
const TURN_BYTES: u64 = 1 << 20;
/// Fixed overhead counted per entry, in addition to its payload.
const ENTRY_BYTES: u64 = 256;
/// Maximum bytes of destaged entries retained for learners that have not acknowledged them.
const HELD_BYTES_MAX: u64 = 16 << 20;
/// A learner is nearly caught up when its committed backlog is at most this size.
const NEAR_BYTES: u64 = HELD_BYTES_MAX / 2;
/// How far commits may run ahead of a learner on a saturated link. Such a learner always lags by this much, and a chunk
/// image is sent only after all committed entries, so the limit must be smaller than the send window. Each image, and
/// the end of the transfer, queues behind this much data.
const SATURATED_LAG_BYTES: u64 = 3 << 20;

/// Payload size of an entry, as an estimate of its journal size.
pub(crate) fn entry_bytes<P>(entry: &Entry<P>) -> u64 {
    match &entry.change {
        Change::Write { extent, .. } => extent.len(),
        Change::Activate
        | Change::Zero { .. }
        | Change::Code { .. }
        | Change::Inherit { .. }
        | Change::Copy { .. } => 0,
    }
}

/// Size of an entry for flow control, in bytes.
fn weight<P>(entry: &Entry<P>) -> u64 {
    entry_bytes(entry) + ENTRY_BYTES
}

/// Flow-control state for a peer that is catching up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    /// Sequences and sizes of unacknowledged entries, oldest first.
    flight: VecDeque<(Sequence, u64)>,
    flight_bytes: u64,
    /// Bytes of backlog that may be sent before the next turn.
    credit: u64,
    /// A turn has been requested from the rate limiter.
    turn: bool,
    /// The learner is nearly caught up, so commits must stay within the log retained for it.
    pub(super) near: bool,
    /// While the learner blocks commits: its acknowledged sequence, and when the wait began.
    awaited: Option<(Sequence, Time)>,
    /// The learner has stopped accepting entries after this sequence, so progress on its link does not count.
    stalled_at: Option<Sequence>,
    /// When a saturated link last made progress while the learner was waiting for entries on that link.
    pub(super) starved_at: Time,
}

impl Flow {
    /// Removes acknowledged entries from the window.
    pub(super) fn received(&mut self, upto: Sequence) {
        self.stalled_at.take_if(|at| *at < upto);
        while let Some((_, weight)) = self.flight.pop_front_if(|(sent, _)| *sent <= upto) {
            self.flight_bytes -= weight;
        }
    }

    /// Resets the window, because in-flight entries may have been lost.
    pub(super) fn broken(&mut self) {
        self.flight.clear();
        self.flight_bytes = 0;
        self.near = false;
        self.awaited = None;
    }

    /// Resets the window for a retransmission, without extending the time that commits wait for the learner.
    pub(super) fn again(&mut self) {
        let near = self.near;
        let awaited = self.awaited;
        self.broken();
        self.near = near;
        self.awaited = awaited;
    }

    /// Like [`again`](Self::again), and lets the entries that were in flight be resent without a turn.
    pub(super) fn again_at_once(&mut self) {
        self.credit += self.flight_bytes;
        self.again();
    }

    /// Marks a turn as requested. Returns false if one already was.
    pub(super) fn wants_turn(&mut self) -> bool {
        !std::mem::replace(&mut self.turn, true)
    }

    /// Allows one turn's share of the backlog to be sent.
    pub(super) fn credit_turn(&mut self) {
        self.credit += TURN_BYTES;
    }

    /// Clears the turn request. Returns whether there was one.
    pub(super) fn take_turn(&mut self) -> bool {
        std::mem::take(&mut self.turn)
    }

    fn sent<P>(&mut self, entry: &Entry<P>) {
        let weight = weight(entry);
        self.flight.push_back((entry.position.sequence, weight));
        self.flight_bytes += weight;
        self.credit = self.credit.saturating_sub(weight);
    }
}

impl Peer {
    /// Whether the peer's send window is full.
    fn is_full(&self) -> bool {
        self.flow.flight_bytes >= if self.aside { SLOW_FLIGHT_BYTES_MAX } else { FLIGHT_BYTES_MAX }
    }

    /// Highest sequence that the learner has acknowledged. Later entries may need to be resent.
    pub(super) fn acknowledged(&self) -> Sequence {
        let first = self.flow.flight.front();
        first.map_or(self.sent, |(first, _)| Sequence(first.0.saturating_sub(1)))
    }

    /// Marks the learner as stalled until it acknowledges another entry.
    pub(super) fn stall(&mut self) {
        self.flow.stalled_at = Some(self.acknowledged());
    }

    /// Counts a stored image as progress. Entries queue behind images, so on a slow link the writer would otherwise
    /// overtake the learner, and restart its transfer for ever.
    pub(super) fn image_stored(&mut self) {
        if !self.is_stalled() {
            self.flow.awaited = None;
        }
    }

    fn is_stalled(&self) -> bool {
        self.flow.stalled_at == Some(self.acknowledged())
    }

    /// Records the progress of a saturated link. That progress does not extend the timeout of a learner that refuses
    /// entries, or that has yet to persist the entries it has received.
    pub(super) fn saturated(&mut self, progress_at: Time) {
        self.link_progress_at = progress_at;
        if !self.is_stalled() && self.received <= self.durable {
            self.flow.starved_at = progress_at;
        }
    }
}

/// Sends a serving primary's entries and probes to its peers. It only reads the log.
pub(super) struct FlowHandler<'a, P> {
    pub(super) serving: &'a mut Serving<P>,
    pub(super) log: &'a ReplicatedLog<P>,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> FlowHandler<'_, P> {
    fn transfer_handler(&mut self) -> OutgoingTransferHandler<'_, P> {
        OutgoingTransferHandler { serving: self.serving, log: self.log, out: self.out }
    }

    /// Sends every peer the entries it was not sent yet.
    pub(super) fn push_all(&mut self) {
        for index in 0.. {
            let Some(&peer) = self.serving.peers.keys().nth(index) else { return };
            self.push(peer);
        }
    }

    /// Sends a newly sequenced entry, and gives learners send credit of the same size.
    pub(super) fn push_new(&mut self) {
        let weight = self.log.entries.get(self.log.entries.last().sequence).map_or(0, weight);
        for peer in self.serving.peers.values_mut().filter(|p| matches!(p.part, Part::Follows)) {
            peer.flow.credit += weight;
        }
        self.push_all();
    }

    /// Sends a peer its unsent entries, as far as flow control allows.
    pub(super) fn push(&mut self, to: ReplicaId) {
        let last = self.log.entries.last().sequence;
        let commit = self.log.commit;
        let adding = self.serving.adding == Some(to);
        let Some(peer) = self.serving.peers.get_mut(&to) else { return };
        let (upto, advertised, limited, copy) = match &mut peer.part {
            Part::Member => (last, commit, peer.refused.is_some(), CopyId::NONE),
            Part::Follows => (last, commit, !adding, CopyId::NONE),
            // Send only committed entries during a transfer, because a chunk image cannot be rolled back.
            Part::Copies(copy) if copy.begun() => {
                let reach = copy.reach(commit);
                (reach, reach, true, copy.id())
            }
            Part::Copies(_) | Part::Probed => return,
        };
        let Some(mut previous) = self.log.entries.position(peer.sent) else {
            // The log no longer has the next entry. This happens only to learners; members have all committed
            // entries.
            self.probe_again(to);
            return;
        };
        let paced = limited && matches!(peer.part, Part::Follows);
        let full = peer.refused.is_some_and(|refused| refused.again);
        let mut must_restart = false;
        for entry in self.log.entries.above(peer.sent).take_while(|e| e.position.sequence <= upto) {
            let waits = peer.is_full() || full && !peer.flow.flight.is_empty();
            if limited && waits || paced && peer.flow.credit == 0 {
                break;
            }
            let entry = match &peer.part {
                Part::Copies(_) if matches!(entry.change, Change::Copy { .. }) => {
                    must_restart = true;
                    break;
                }
                Part::Copies(copy) => copy.as_sent(entry),
                Part::Member | Part::Follows | Part::Probed => entry.clone(),
            };
            // A learner that is being promoted has no window, but the log must retain what it has not acknowledged.
            if limited || adding {
                peer.flow.sent(&entry);
            }
            let position = entry.position;
            peer.sent = position.sequence;
            let message = FromPrimary::Append { previous, entry, commit: advertised, copy };
            self.out.push(self.log.message(to, message));
            previous = position;
        }
        if must_restart {
            self.transfer_handler().restart(to);
        } else if peer.sent == upto {
            // A caught-up peer does not accumulate credit.
            peer.flow.credit = 0;
        } else if paced && !peer.is_full() && peer.flow.wants_turn() {
            self.out.push(Effect::AwaitTurn { learner: to });
        }
    }

    /// Sends every peer its expected log position and the commit point, which also detects lost entries.
    pub(super) fn probe(&mut self, now: Time) {
        let end = self.log.entries.last();
        let commit = self.log.commit;
        self.serving.probed_at = now;
        self.serving.announced = commit;
        let mut beyond = Vec::new();
        let mut probes: Vec<(ReplicaId, Position, Sequence, CopyId)> = Vec::new();
        for (&peer, known) in &mut self.serving.peers {
            known.asked.get_or_insert(now);
            // A peer that is still being sent the log is asked only about the entries sent so far. Naming the end of the log
            // would always produce a mismatch.
            let (advertised, copy) = match &known.part {
                Part::Member if known.refused.is_some() => (commit, CopyId::NONE),
                Part::Member | Part::Probed => {
                    probes.push((peer, end, commit, CopyId::NONE));
                    continue;
                }
                Part::Follows => (commit, CopyId::NONE),
                Part::Copies(copy) if copy.begun() => (copy.cap(), copy.id()),
                Part::Copies(_) => continue,
            };
            match self.log.entries.position(known.sent) {
                Some(sent) => probes.push((peer, sent, advertised, copy)),
                None => beyond.push(peer),
            }
        }
        for (peer, last, commit, copy) in probes {
            self.out.push(self.log.message(peer, FromPrimary::Commit { last, commit, copy }));
        }
        // The log no longer reaches back to these learners' positions.
        for learner in beyond {
            self.probe_again(learner);
        }
    }

    /// Requests the log position of every learner whose state is unknown.
    pub(super) fn probe_learners(&mut self) {
        let last = self.log.entries.last();
        let commit = self.log.commit;
        let probed = self.serving.peers.iter().filter(|(_, p)| matches!(p.part, Part::Probed));
        for (&learner, _) in probed {
            let probe = FromPrimary::Commit { last, commit, copy: CopyId::NONE };
            self.out.push(self.log.message(learner, probe));
        }
    }

    /// Probes a learner again after the entries it needs were dropped from the log.
    fn probe_again(&mut self, learner: ReplicaId) {
        if let Some(peer) = self.serving.peers.get_mut(&learner).filter(|p| p.part != Part::Member)
        {
            peer.part = Part::Probed;
            self.probe_learners();
        }
    }

    /// Marks the learners that are nearly caught up.
    pub(super) fn mark_near_learners(&mut self) {
        let commit = self.log.commit;
        let far = |p: &&mut Peer| p.part.streams() && !p.aside && !p.flow.near && !p.is_stalled();
        for peer in self.serving.peers.values_mut().filter(far) {
            let from = peer.acknowledged();
            let lacks = self.log.entries.above(from).take_while(|e| e.position.sequence <= commit);
            let known = self.log.entries.position(from).is_some();
            peer.flow.near = known && lacks.map(weight).sum::<u64>() <= NEAR_BYTES;
        }
    }
}

/// Highest sequence that can commit without leaving a nearly caught-up learner behind. Ignores learners
/// that have no space or have made no progress for the silence timeout.
pub(super) fn commit_limit<P>(
    log: &ReplicatedLog<P>,
    serving: &mut Serving<P>,
    timing: &Timing,
    now: Time,
) -> Sequence {
    let mut limit = Sequence(u64::MAX);
    let waited_for = |p: &&mut Peer| p.part.streams() && p.flow.near && !p.room.is_low();
    for peer in serving.peers.values_mut().filter(waited_for) {
        let from = peer.acknowledged();
        let mut bytes = 0;
        let is_saturated = peer.is_saturated(timing, now);
        let bytes_max = if is_saturated { SATURATED_LAG_BYTES } else { HELD_BYTES_MAX };
        // Small entries get a minimum weight, so that the learner stays within the entry count required for promotion.
        let is_promoted_next = is_saturated && matches!(peer.part, Part::Follows);
        let weight_min = if is_promoted_next { 2 * bytes_max / CAUGHT_UP_ENTRIES } else { 0 };
        let reached = log.entries.above(from).take_while(|entry| {
            bytes += weight(entry).max(weight_min);
            bytes <= bytes_max
        });
        let reach = reached.last().map_or(from, |entry| entry.position.sequence);
        let flow = &mut peer.flow;
        if bytes <= bytes_max {
            flow.awaited = None;
            continue;
        }
        let awaited = flow.awaited.filter(|(at, _)| *at == from);
        let (_, since) = *flow.awaited.insert(awaited.unwrap_or((from, now)));
        if timing.unanswered(since, flow.starved_at, now) < timing.silence {
            limit = limit.min(reach);
        } else {
            flow.near = false;
            flow.awaited = None;
            peer.stall();
        }
    }
    limit
}

/// Drops the destaged entries up to `checkpoint`, retaining up to [`HELD_BYTES_MAX`] for learners.
pub(super) fn destaged<P>(
    log: &mut ReplicatedLog<P>,
    serving: Option<&Serving<P>>,
    checkpoint: Position,
) {
    // Ignore a destage round that began before an incoming transfer reset the log to a lower position.
    if checkpoint.sequence > log.commit {
        return;
    }
    log.destaged = log.destaged.max(checkpoint);
    let held = serving.map_or(log.destaged, |serving| held_from(log, serving));
    let from = held.sequence;
    let upto = log.destaged.sequence;
    let entries = log.entries.above(from).take_while(|e| e.position.sequence <= upto);
    let bytes: u64 = entries.map(weight).sum();
    log.entries.advance_start(if bytes > HELD_BYTES_MAX { log.destaged } else { held });
}

/// Drops retained entries that learners have now acknowledged.
pub(super) fn trim_log<P>(log: &mut ReplicatedLog<P>, serving: &Serving<P>) {
    if log.entries.start() < log.destaged {
        let held = held_from(log, serving);
        log.entries.advance_start(held);
    }
}

/// Position from which the log is retained: the destaged point or the slowest learner's acknowledgement,
/// whichever is lower.
fn held_from<P>(log: &ReplicatedLog<P>, serving: &Serving<P>) -> Position {
    let learners = serving.peers.values().filter(|p| p.part.streams() && !p.aside);
    let acknowledged = learners.filter_map(|p| log.entries.position(p.acknowledged()));
    acknowledged.chain([log.destaged]).min_by_key(|at| at.sequence).unwrap_or(log.destaged)
}

impl<P: Clone> Replica<P> {
    /// Bytes that `learner`'s next turn would send, if it is catching up from the log.
    pub fn turn_bytes(&self, learner: ReplicaId) -> Option<u64> {
        let Role::Serving(s) = &self.role else { return None };
        let peer = s.peers.get(&learner).filter(|peer| matches!(peer.part, Part::Follows))?;
        let add = |sum, entry| Some(sum + weight(entry)).filter(|&sum| sum < TURN_BYTES);
        Some(self.log.entries.above(peer.sent).try_fold(0, add).unwrap_or(TURN_BYTES))
    }

    /// The chunk that `learner`'s next turn would read, if it is receiving a transfer.
    pub(crate) fn turn_chunk(&self, learner: ReplicaId) -> Option<u32> {
        let Role::Serving(s) = &self.role else { return None };
        let Part::Copies(copy) = &s.peers.get(&learner)?.part else { return None };
        copy.peek()
    }
}
