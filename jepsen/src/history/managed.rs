//! What the operators of the management workload record.

use std::{collections::BTreeMap, fmt};

use super::{Event, Op, noted};

/// The value of an [`Op::Manage`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Managed {
    /// A command line that ran to its end, and its result.
    Ran(String),
    /// A command line that was ended by a signal.
    Interrupted(String),
    /// The kind of an operation that took effect.
    Done(String),
    /// A difference between the cluster and the model.
    Violation(String),
    /// The final checks have passed.
    Finished,
}

impl Managed {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (tag, rest) = text.split_once(": ").unwrap_or((text, ""));
        let rest = rest.to_owned();
        Some(match tag {
            "ran" => Self::Ran(rest),
            "interrupted" => Self::Interrupted(rest),
            "done" => Self::Done(rest),
            "violation" => Self::Violation(rest),
            "finished" => Self::Finished,
            _ => return None,
        })
    }

    /// Counts the operations that took effect by kind, and the interrupted commands as `interrupted`.
    pub fn counts(events: &[Event]) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for note in noted(events, Op::Manage, Self::read) {
            let kind = match note {
                Self::Done(kind) => kind,
                Self::Interrupted(_) => "interrupted".to_owned(),
                Self::Ran(_) | Self::Violation(_) | Self::Finished => continue,
            };
            *counts.entry(kind).or_default() += 1;
        }
        counts
    }
}

impl fmt::Display for Managed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ran(text) => write!(f, "ran: {text}"),
            Self::Interrupted(text) => write!(f, "interrupted: {text}"),
            Self::Done(kind) => write!(f, "done: {kind}"),
            Self::Violation(text) => write!(f, "violation: {text}"),
            Self::Finished => f.write_str("finished"),
        }
    }
}
