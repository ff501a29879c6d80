//! The retry state machine for one request to one segment. It performs no I/O; time and randomness arrive as
//! events and arguments.
//!
//! Every attempt carries the same operation id, so servers apply the request at most once. While the primary
//! is unchanged, the machine prefers waiting for a late reply, since resending would add load to an
//! overloaded server.
//!
//! ```text
//!             ┌────────── newer route ───────────┐
//!             ▼                                  │
//! Locating ─► Trying ── lost, timeout, refused ─► Locating ── same route ─► Pausing ─► Trying
//!             │  │ └── fenced ─► CheckingToken ── raised ─► Trying
//!             │  └── busy ─► Pausing ─► Trying      │
//! Placing ────┘                                     └── detached ─► Finished
//! ```
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::rc::Rc;

use tidewater_proto::{
    ids::{Epoch, ServerId, Token},
    numeric::Backoff,
    peer::Refusal,
    record::Route,
};

use crate::error::{Kind, Outcome};

/// First pause of a backoff.
pub(crate) const PAUSE_MIN_MS: u64 = 5;
/// Longest pause of a backoff.
pub(crate) const PAUSE_MAX_MS: u64 = 200;
/// Maximum redirects followed without backoff. More suggest that the servers disagree.
const HOPS_MAX: u32 = 4;
/// Number of timeouts before resending to the same primary. Doubles after each resend.
const LATE_MAX: u32 = 4;
/// Backoffs without a newer route after which lookups go to the meta leader, since a follower may be
/// partitioned.
const STALE_MAX: u32 = 3;
/// Unanswered attempts that trigger a lookup at the meta leader. This happens once per route, so that a slow
/// server does not cause repeated leader lookups.
const UNHEARD: u32 = 2;
/// Number of `Busy` replies between route refreshes. A busy server may not know that it has been replaced.
const BUSY_MAX: u32 = 4;

/// The category of a request, which determines how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Class {
    /// Reads: no effect, and a segment that does not exist is a hole.
    Read,
    /// Writes and compares: the segment is placed if it does not exist.
    Write,
    /// Zeroes and discards: nothing to do where there is no segment.
    Zero,
    /// Flushes.
    Flush,
}

impl Class {
    /// Returns whether the request needs an operation number for deduplication. Reads and flushes have none,
    /// because an outstanding number can block later operations.
    pub fn is_numbered(self) -> bool {
        matches!(self, Self::Write | Self::Zero)
    }
}

/// An input to [`Retry::step`], usually the result of the previous [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The server completed the request. This includes a compare-and-write mismatch.
    Answered,
    /// The server answered a read with bytes that do not match their checksums.
    Damaged,
    /// The server refused.
    Refused(Refusal),
    /// The connection failed; `sent` if the request may have reached the server.
    ConnectionLost {
        /// Whether the request was handed to the connection.
        sent: bool,
    },
    /// The attempt timed out, but its reply may still arrive.
    TryTimedOut,
    /// A lookup or placement returned this route.
    Routed(Rc<Route>),
    /// A map lookup found no such segment; only final if the lookup had to be fresh.
    Absent,
    /// No meta node gave an answer.
    MapUnavailable,
    /// Meta refused to place the segment: no server has room.
    Unplaceable,
    /// Meta does not know the volume.
    NoVolume,
    /// A pause is over.
    Paused,
    /// The session holds a token at least as high as the servers ask for.
    TokenRaised,
    /// The session's attachment is gone.
    Detached,
    /// The operation's deadline has passed.
    Expired,
}

/// The driver's next step. Every action except `Finish` is answered by exactly one [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send the request to this server with this epoch and the session's current token.
    Send {
        /// Destination server.
        server: ServerId,
        /// Epoch to put in the request.
        epoch: Epoch,
    },
    /// Keep waiting for the reply to the last attempt.
    Wait,
    /// Look up the segment's route.
    RefreshMap {
        /// Whether the lookup must be linearizable.
        fresh: bool,
    },
    /// Ask the metadata cluster to place the segment.
    Place,
    /// Find out whether the attachment has been given this token or a newer one.
    CheckToken(Token),
    /// Back off, then report [`Event::Paused`].
    Pause {
        /// Delay in milliseconds.
        ms: u64,
    },
    /// Complete the request with this result.
    Finish(End),
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The server's reply is the result.
    Answered,
    /// The segment is not placed, so reads return zeroes and zeroing is a no-op.
    Hole,
    /// The request failed.
    Failed {
        /// The cause of the failure.
        kind: Kind,
        /// Whether the request may have taken effect.
        outcome: Outcome,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Locating,
    Placing,
    Trying,
    CheckingToken(Token),
    Pausing(Next),
    Finished(End),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Send,
    Locate,
    Place,
    CheckToken(Token),
}

/// The target of the last attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asked {
    Primary,
    /// A secondary, tried in case the cached route is stale.
    Another,
    /// A secondary that knew no newer route. The primary is tried next, regardless of the rotation.
    PrimaryNext,
}

/// State of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    class: Class,
    phase: Phase,
    route: Option<Rc<Route>>,
    /// Requests sent.
    tries: u32,
    /// Pauses since the last sign of progress.
    pauses: u32,
    /// Unanswered attempts since the route last changed.
    unheard: u32,
    hops: u32,
    /// Position in the rotation through the route's servers, used while map lookups fail.
    turn: usize,
    asked: Asked,
    /// Target of the outstanding attempt. `late` counts its timeouts; it is resent at `late_max`.
    out: Option<(ServerId, Epoch)>,
    late: u32,
    late_max: u32,
    /// The last failure came at once, so sending again at once would be a busy loop.
    must_pause: bool,
    /// An earlier try may have taken effect.
    maybe_applied: bool,
    waits_for_space: bool,
}

impl Retry {
    /// Creates the state for a new request from the cached route, if any, and returns the first action.
    pub fn new(class: Class, route: Option<Rc<Route>>) -> (Self, Action) {
        let mut retry = Self {
            class,
            phase: Phase::Locating,
            route,
            tries: 0,
            pauses: 0,
            unheard: 0,
            hops: 0,
            turn: 0,
            asked: Asked::Primary,
            out: None,
            late: 0,
            late_max: LATE_MAX,
            must_pause: false,
            maybe_applied: false,
            waits_for_space: false,
        };
        let first = retry.send_or_find();
        (retry, first)
    }

    /// Makes the request back off and try again when the cluster has no space, instead of failing.
    pub(crate) fn wait_for_space(&mut self) {
        self.waits_for_space = true;
    }

    pub(crate) fn waits_for_space(&self) -> bool {
        self.waits_for_space
    }

    /// Requests sent so far.
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// Handles an event and returns the next action. Any event is accepted in any phase. `jitter` is a random
    /// number that spreads the backoff delays.
    pub fn step(&mut self, event: Event, jitter: u64) -> Action {
        if let Phase::Finished(end) = self.phase {
            return Action::Finish(end);
        }
        let ends_try = matches!(
            event,
            Event::Answered | Event::Damaged | Event::Refused(_) | Event::ConnectionLost { .. }
        );
        if ends_try {
            self.out = None;
        }
        match event {
            Event::Answered => self.finish(End::Answered),
            Event::Damaged => self.on_damage(),
            Event::Refused(refusal) => self.on_refusal(refusal, jitter),
            Event::ConnectionLost { sent } => {
                self.maybe_applied |= sent;
                self.unheard += u32::from(sent);
                self.must_pause = true;
                self.locate()
            }
            Event::TryTimedOut => {
                self.maybe_applied = true;
                self.unheard += 1;
                self.late += 1;
                self.locate()
            }
            Event::Routed(route) => self.on_route(route, jitter),
            Event::Absent => self.on_absent(jitter),
            Event::MapUnavailable => self.on_no_map(jitter),
            Event::Unplaceable if self.waits_for_space => self.pause(Next::Place, jitter),
            Event::Unplaceable => self.fail(Kind::NoSpace),
            Event::NoVolume => self.fail(Kind::NoVolume),
            Event::Paused => self.on_paused(),
            Event::TokenRaised => self.send_or_find(),
            Event::Detached => self.fail(Kind::Fenced),
            Event::Expired => {
                self.maybe_applied |= self.phase == Phase::Trying;
                self.fail(Kind::TimedOut)
            }
        }
    }

    fn finish(&mut self, end: End) -> Action {
        self.phase = Phase::Finished(end);
        Action::Finish(end)
    }

    /// Fails the request, reporting `NotApplied` only if no attempt can have taken effect.
    fn fail(&mut self, kind: Kind) -> Action {
        let changes = matches!(self.class, Class::Write | Class::Zero);
        let outcome = match (changes && self.maybe_applied, self.class, kind) {
            (true, _, _) | (false, Class::Flush, Kind::Lost) => Outcome::Unknown,
            (false, _, _) => Outcome::NotApplied,
        };
        self.finish(End::Failed { kind, outcome })
    }

    fn on_refusal(&mut self, refusal: Refusal, jitter: u64) -> Action {
        match refusal {
            Refusal::WrongEpoch(route) => self.on_wrong_epoch(Rc::new(route), jitter),
            Refusal::NotPrimary => self.on_no_news(jitter),
            Refusal::Busy => {
                let look = self.pauses % BUSY_MAX == BUSY_MAX - 1;
                self.pause(if look { Next::Locate } else { Next::Send }, jitter)
            }
            Refusal::Fenced(token) => self.check_token(token),
            Refusal::Old => self.fail(Kind::Forgotten),
            Refusal::BadSum => self.on_damage(),
            Refusal::Invalid => self.fail(Kind::Refused),
            Refusal::NoSpace if self.waits_for_space => self.pause(Next::Send, jitter),
            Refusal::NoSpace => self.fail(Kind::NoSpace),
            Refusal::Corrupt => self.fail(Kind::Corrupt),
            Refusal::Lost => {
                self.maybe_applied = true;
                self.fail(Kind::Lost)
            }
            Refusal::Failed => {
                self.maybe_applied = true;
                self.must_pause = true;
                self.locate()
            }
        }
    }

    /// Corruption in transit is a fault of the path, like a lost connection. The leader may move the primary because of it.
    fn on_damage(&mut self) -> Action {
        self.must_pause = true;
        self.locate()
    }

    /// Follows a redirect (protocol rule 10). Its route may be newer than any reachable meta node's.
    fn on_wrong_epoch(&mut self, route: Rc<Route>, jitter: u64) -> Action {
        self.hops += 1;
        if self.adopt(route) && self.hops <= HOPS_MAX {
            return self.send_or_find();
        }
        self.on_no_news(jitter)
    }

    /// Handles a refusal without a newer route. If a secondary was tried because meta was unavailable,
    /// retries the primary directly: another failing lookup would take longer than most primaries need to
    /// recover.
    fn on_no_news(&mut self, jitter: u64) -> Action {
        if self.asked == Asked::Another {
            self.asked = Asked::PrimaryNext;
            return self.pause(Next::Send, jitter);
        }
        self.must_pause = true;
        self.locate()
    }

    fn on_route(&mut self, route: Rc<Route>, jitter: u64) -> Action {
        self.turn = 0;
        if self.adopt(route) || !self.must_pause {
            self.hops = 0;
            return self.send_or_find();
        }
        self.pause(Next::Send, jitter)
    }

    fn on_absent(&mut self, jitter: u64) -> Action {
        if self.route.is_some() {
            // The segment is known to exist, so the lookup was stale.
            return self.pause(Next::Send, jitter);
        }
        match self.class {
            Class::Read | Class::Zero | Class::Flush => self.finish(End::Hole),
            Class::Write => self.place(),
        }
    }

    fn on_no_map(&mut self, jitter: u64) -> Action {
        let next = match self.phase {
            Phase::CheckingToken(token) => Next::CheckToken(token),
            Phase::Placing => Next::Place,
            Phase::Locating | Phase::Trying | Phase::Pausing(_) | Phase::Finished(_) => {
                if self.route.is_some() {
                    // Any server of the set knows its newest epoch, or will soon.
                    self.turn += 1;
                    Next::Send
                } else {
                    Next::Locate
                }
            }
        };
        self.pause(next, jitter)
    }

    fn on_paused(&mut self) -> Action {
        match self.phase {
            Phase::Pausing(Next::Locate) => self.locate(),
            Phase::Pausing(Next::Place) => self.place(),
            Phase::Pausing(Next::CheckToken(token)) => self.check_token(token),
            Phase::Pausing(Next::Send)
            | Phase::Locating
            | Phase::Placing
            | Phase::Trying
            | Phase::CheckingToken(_)
            | Phase::Finished(_) => self.send_or_find(),
        }
    }

    /// Adopts `route` if it is newer, and returns whether it was. An epoch has only one primary, so comparing
    /// epochs suffices.
    fn adopt(&mut self, route: Rc<Route>) -> bool {
        let newer = self.route.as_ref().is_none_or(|known| route.epoch > known.epoch);
        if newer {
            self.route = Some(route);
            self.turn = 0;
            self.pauses = 0;
            self.unheard = 0;
        }
        newer
    }

    fn send_or_find(&mut self) -> Action {
        let Some(route) = &self.route else {
            return if self.class == Class::Write { self.place() } else { self.locate() };
        };
        let primary = route.servers.iter().position(|&s| s == route.primary).unwrap_or(0);
        let turn = if self.asked == Asked::PrimaryNext { 0 } else { self.turn };
        let turned = (primary + turn) % route.servers.len().max(1);
        let server = route.servers.get(turned).copied().unwrap_or(route.primary);
        let epoch = route.epoch;
        self.asked = if server == route.primary { Asked::Primary } else { Asked::Another };
        self.must_pause = false;
        self.phase = Phase::Trying;
        if self.out == Some((server, epoch)) {
            if self.late < self.late_max {
                return Action::Wait;
            }
            self.late_max = self.late_max.saturating_mul(2);
        }
        self.out = Some((server, epoch));
        self.late = 0;
        self.tries += 1;
        Action::Send { server, epoch }
    }

    fn locate(&mut self) -> Action {
        self.phase = Phase::Locating;
        let stale = self.pauses >= STALE_MAX || self.unheard == UNHEARD;
        let fresh = self.route.is_none() || stale;
        Action::RefreshMap { fresh }
    }

    fn place(&mut self) -> Action {
        self.phase = Phase::Placing;
        Action::Place
    }

    fn check_token(&mut self, token: Token) -> Action {
        self.phase = Phase::CheckingToken(token);
        Action::CheckToken(token)
    }

    fn pause(&mut self, next: Next, jitter: u64) -> Action {
        self.phase = Phase::Pausing(next);
        let longest = Backoff::new(PAUSE_MIN_MS, PAUSE_MAX_MS).nth(self.pauses);
        self.pauses = self.pauses.saturating_add(1);
        let shortest = longest / 2;
        Action::Pause { ms: shortest + jitter % (longest - shortest + 1) }
    }
}

#[cfg(test)]
mod tests;
