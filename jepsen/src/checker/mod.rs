//! History checkers: pure functions from events to verdicts.
//!
//! | checker | claim of `docs/internals/invariants.md` |
//! | --- | --- |
//! | [`linear`] | INV-LIN: each register is linearizable |
//! | [`durable`] | INV-ACK: the final reads find every acknowledged write, or a later one |
//! | [`flushed`] | INV-ACK with durability `flush`: flushed writes are never lost |
//! | [`owned`] | INV-LIN for single-owner registers that are zeroed repeatedly |
//! | [`fence`] | INV-FENCE: a fenced attachment's writes never take effect |
//! | [`committed`] | INV-ACK: an application on a file system keeps every committed entry |
//! | [`stored`] | INV-ACK: data directories are intact unless a fault damaged them |
//! | [`led`] | INV-EPOCH: each epoch has one primary, which stops before a newer one serves |
//! | [`logged`] | INV-LOG: members hold the same committed entries |
//! | [`alike`] | INV-LOG: members hold the same bytes |
//! | [`agreed`] | INV-META: meta nodes at the same log index have the same state |
//! | [`bounded`] | INV-BOUND: no process exceeds the memory limit |
//! | [`modelled`] | management commands do what a model predicts, and leave nothing behind |
//! | [`reported`] | health names the volume and the server of a request that has waited for 10 s |
//! | `resumed` | I/O resumes within 15 s of the start and the end of a lasting fault, and attaches within 15 s of its end |
//! | `diagnosed` | health names the cause of a sick host's lasting fault, and blames no sound link |
//! | `steady` | INV-LOAD: load alone changes no replica set |
//! | [`progress`] | nothing is stuck: operations end, and the cluster heals |
//!
//! An inconclusive check never counts as valid. A malformed history, an abandoned search or a run without
//! final reads yields [`CheckVerdict::Unknown`].

mod agreement;
mod bounded;
mod committed;
mod diagnosed;
mod durable;
mod fence;
mod flushed;
mod indeterminate;
mod linear;
mod log_agreement;
mod modelled;
mod owned;
mod progress;
mod reported;
mod resumed;
mod search;
mod shrink;
mod single_primary;
mod steady;
mod stored;
#[cfg(test)]
mod tests;

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

pub use agreement::{agreed, alike};
pub use bounded::bounded;
pub use committed::committed;
pub use durable::durable;
pub use fence::fence;
pub use flushed::flushed;
pub use linear::linear;
pub use log_agreement::logged;
pub use modelled::modelled;
pub use owned::owned;
pub use progress::progress;
pub use reported::reported;
pub use single_primary::led;
pub use stored::stored;

use crate::history::{Event, Kind, Malformed, Op, Operation};

/// The result of a checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckVerdict {
    /// The claim holds in this history.
    Valid,
    /// The claim is violated in these ways.
    Invalid(Vec<Violation>),
    /// The check was inconclusive.
    Unknown(Undecided),
}

/// Why there is no verdict.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undecided {
    /// The history is malformed.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Too many orders of the operations are possible.
    #[error("register {block}: too many possible orderings to search")]
    TooMany {
        /// Register.
        block: u64,
    },
    /// The run ended before the final reads.
    #[error("the run has no final reads")]
    NoFinalReads,
    /// A written register has no final read.
    #[error("register {block} has no final read")]
    NotRead {
        /// Register.
        block: u64,
    },
    /// A single-owner register had concurrent operations.
    #[error("register {block} had concurrent operations but must have a single owner")]
    Shared {
        /// Register.
        block: u64,
    },
    /// There is nothing to judge.
    #[error("no operation of this kind was completed")]
    Nothing,
}

/// A violated claim and its evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The kind of violation.
    pub claim: Claim,
    /// The affected register, if any.
    pub block: Option<u64>,
    /// A small set of operations that suffices to show the violation.
    pub witness: Vec<Operation>,
    /// Observations of servers or of the run that show the violation.
    pub notes: Vec<String>,
}

impl Violation {
    /// A violation shown by client operations.
    fn seen(claim: Claim, block: Option<u64>, witness: Vec<Operation>) -> Self {
        Self { claim, block, witness, notes: Vec::new() }
    }

    /// A violation shown by the harness's observations.
    fn noted(claim: Claim, notes: impl IntoIterator<Item = impl ToString>) -> Self {
        let notes = notes.into_iter().map(|note| note.to_string()).collect();
        Self { claim, block: None, witness: Vec::new(), notes }
    }
}

/// Kinds of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// No order of the operations explains what they saw.
    NotLinearizable,
    /// An acknowledged write is not there in the end, and nothing later took its place.
    LostWrite,
    /// A read returned a value that was never written.
    Invented,
    /// A write took effect, or was acknowledged, after its attachment was fenced.
    WriteAfterFence,
    /// An operation never completed, exceeded its time limit, or failed on a healthy cluster.
    Stuck,
    /// The cluster did not regain full redundancy in time after the last fault.
    NotHealed,
    /// Meta nodes have different states after applying the same entries.
    StatesDiffer,
    /// The application's data on the volume is corrupt.
    Damaged,
    /// A data directory is corrupt although no fault damaged it.
    BadStore,
    /// Two processes served a segment in one epoch, or one did in an epoch that was over.
    TwoPrimaries,
    /// A member lacks a committed entry, or has another one in its place.
    LogsDiffer,
    /// Members of a segment hold different data after writes have stopped.
    CopiesDiffer,
    /// A process exceeded the memory limit.
    TooLarge,
    /// A management operation had the wrong effect, got stuck or left something behind.
    ModelDiffers,
    /// A request waited for 10 s, and health did not report it.
    Unreported,
    /// Health missed the cause of a lasting fault, or blamed a sound part.
    Misdiagnosed,
    /// Load alone removed a replica or a primary.
    Evicted,
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotLinearizable => "no order of the operations explains what they saw",
            Self::LostWrite => "an acknowledged write is lost",
            Self::Invented => "a read returned a value that was never written",
            Self::WriteAfterFence => "a write landed after its attachment was fenced off",
            Self::Stuck => "an operation is stuck",
            Self::NotHealed => "the cluster did not regain full redundancy in time",
            Self::StatesDiffer => "meta nodes differ",
            Self::Damaged => "the application's data on the volume is corrupt",
            Self::BadStore => "a data directory is corrupt although no fault damaged it",
            Self::TwoPrimaries => "a segment had two primaries at a time",
            Self::LogsDiffer => "the logs of a segment's members differ",
            Self::CopiesDiffer => "the replicas of a segment hold different data",
            Self::ModelDiffers => "the cluster differs from the model of its management",
            Self::Unreported => "health did not report a stuck request",
            Self::Misdiagnosed => "health did not name the real cause of a fault",
            Self::Evicted => "INV-LOAD: load alone changed a replica set",
            Self::TooLarge => "a process exceeded the memory limit",
        })
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.block {
            Some(block) => write!(f, "register {block}: {}", self.claim)?,
            None => write!(f, "{}", self.claim)?,
        }
        self.witness.iter().try_for_each(|operation| write!(f, "\n  {operation}"))?;
        self.notes.iter().try_for_each(|note| write!(f, "\n  {note}"))
    }
}

impl fmt::Display for CheckVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Valid => f.write_str("valid"),
            Self::Unknown(why) => write!(f, "unknown: {why}"),
            Self::Invalid(found) => {
                write!(f, "INVALID")?;
                found.iter().try_for_each(|violation| write!(f, "\n{violation}"))
            }
        }
    }
}

impl From<Malformed> for CheckVerdict {
    fn from(malformed: Malformed) -> Self {
        Self::Unknown(malformed.into())
    }
}

impl CheckVerdict {
    /// Returns `Valid` if `found` is empty, and otherwise `Invalid`.
    fn of(found: Vec<Violation>) -> Self {
        if found.is_empty() { Self::Valid } else { Self::Invalid(found) }
    }

    /// The worst of several: invalid, then unknown, then valid.
    pub fn worst<'a>(verdicts: impl IntoIterator<Item = &'a Self>) -> Rank {
        verdicts.into_iter().map(Self::rank).max().unwrap_or(Rank::Unknown)
    }

    /// The verdict without its evidence.
    pub fn rank(&self) -> Rank {
        match self {
            Self::Valid => Rank::Valid,
            Self::Unknown(_) => Rank::Unknown,
            Self::Invalid(_) => Rank::Invalid,
        }
    }
}

/// A verdict without its reasons, better ones first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rank {
    /// The claim holds.
    Valid,
    /// The check was inconclusive.
    Unknown,
    /// The claim is violated.
    Invalid,
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Unknown => "unknown",
            Self::Invalid => "INVALID",
        })
    }
}

/// The names under which [`judge`] gives verdicts. Those of [`reported`], `resumed`, `diagnosed` and `steady` are
/// part of `progress`.
pub const CHECKERS: [&str; 14] = [
    "linearizable",
    "durable",
    "flushed",
    "committed",
    "owned",
    "fenced",
    "progress",
    "agreed",
    "stored",
    "led",
    "logged",
    "alike",
    "bounded",
    "modelled",
];

/// Every checker's verdict, by name. `longest` is how long an operation may take.
pub fn judge(events: &[Event], longest: Duration) -> Vec<(&'static str, CheckVerdict)> {
    // With `flush` durability, unflushed writes need not be linearizable across a crash.
    let has = |op| events.iter().any(|event| event.op == op);
    let mut verdicts = if has(Op::Flush) {
        vec![("flushed", flushed(events))]
    } else if has(Op::Audit) {
        vec![("committed", committed(events))]
    } else if has(Op::Zero) || has(Op::Discard) {
        vec![("owned", owned(events))]
    } else {
        vec![("linearizable", linear(events)), ("durable", durable(events))]
    };
    let merge = |first, second| match (first, second) {
        (CheckVerdict::Invalid(first), CheckVerdict::Invalid(second)) => {
            CheckVerdict::Invalid([first, second].concat())
        }
        (verdict, CheckVerdict::Valid) | (_, verdict) => verdict,
    };
    let further = [
        reported(events),
        resumed::resumed(events),
        diagnosed::diagnosed(events),
        steady::steady(events),
    ];
    let liveness = further.into_iter().fold(progress(events, longest), merge);
    verdicts.push(("progress", liveness));
    if has(Op::State) {
        verdicts.push(("agreed", agreed(events)));
    }
    if has(Op::Manage) {
        verdicts.push(("modelled", modelled(events)));
    }
    // Omit server checks that had no input, such as only damaged directories or a single replica.
    let of_servers = [
        ("stored", stored(events)),
        ("led", led(events)),
        ("logged", logged(events)),
        ("alike", alike(events)),
        ("bounded", bounded(events)),
    ];
    let is_known =
        |(_, verdict): &(_, CheckVerdict)| *verdict != CheckVerdict::Unknown(Undecided::Nothing);
    verdicts.extend(of_servers.into_iter().filter(is_known));
    // The final reads always use one attachment. The fence check needs at least two.
    if events.iter().filter(|event| event.op == Op::Attach && event.kind == Kind::Ok).count() > 1 {
        verdicts.push(("fenced", fence(events)));
    }
    verdicts
}
