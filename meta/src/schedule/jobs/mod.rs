#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Describes every long operation in one form, whichever part of the state it comes from.

mod destinations;
mod list;
pub(crate) mod progress;
pub(crate) mod space;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, str::FromStr};

use tidewater_proto::{
    erasure::Usage,
    ids::{SegmentId, ServerId, VolumeId},
};

use self::space::Growth;
use crate::{
    fleet::Millis,
    schedule::Overview,
    state::{ClusterState, named::named, outcome::Rejected, size::Sizes},
};

/// The leader's knowledge, from which jobs are derived.
pub(crate) struct Sources<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) overview: &'a Overview,
    /// The latest report of each coded segment's primary.
    pub(crate) usage: &'a BTreeMap<SegmentId, Usage>,
    pub(crate) sizes: Sizes<'a>,
    pub(crate) now: Millis,
}

/// A job's kind and subject. A subject has at most one job of each kind, so the id needs no counter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobId {
    Rollback(VolumeId),
    Flatten(VolumeId),
    Restore(VolumeId),
    Standby(VolumeId),
    Encode(VolumeId),
    Thaw(VolumeId),
    Migration(u64),
    Drain(ServerId),
    DeviceDrain(ServerId, String),
    /// The repair of all segments that lack a replica.
    Rebuild,
}

impl JobId {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Rollback(_) => "rollback",
            Self::Flatten(_) => "flatten",
            Self::Restore(_) => "restore",
            Self::Standby(_) => "standby",
            Self::Encode(_) => "encode",
            Self::Thaw(_) => "thaw",
            Self::Migration(_) => "migration",
            Self::Drain(_) | Self::DeviceDrain(..) => "drain",
            Self::Rebuild => "rebuild",
        }
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind();
        match self {
            Self::Rollback(volume)
            | Self::Flatten(volume)
            | Self::Restore(volume)
            | Self::Standby(volume)
            | Self::Encode(volume)
            | Self::Thaw(volume) => write!(f, "{kind}-{volume}"),
            Self::Migration(id) => write!(f, "{kind}-{id}"),
            Self::Drain(server) => write!(f, "{kind}-{server}"),
            Self::DeviceDrain(server, device) => write!(f, "{kind}-{server}/{device}"),
            Self::Rebuild => f.write_str(kind),
        }
    }
}

impl FromStr for JobId {
    type Err = Rejected;

    fn from_str(text: &str) -> Result<Self, Rejected> {
        let parse = || {
            let (head, device) = text.split_once('/').map_or((text, None), |(h, d)| (h, Some(d)));
            let head = head.trim().to_ascii_lowercase();
            let (kind, subject) = head.split_once('-').unwrap_or((head.as_str(), ""));
            let number = |prefix| subject.strip_prefix(prefix)?.parse().ok();
            let volume = number("v").map(VolumeId);
            let server = number("s").map(ServerId);
            match (kind, device) {
                ("rollback", None) => volume.map(Self::Rollback),
                ("flatten", None) => volume.map(Self::Flatten),
                ("restore", None) => volume.map(Self::Restore),
                ("standby", None) => volume.map(Self::Standby),
                ("encode", None) => volume.map(Self::Encode),
                ("thaw", None) => volume.map(Self::Thaw),
                ("migration", None) => number("").map(Self::Migration),
                ("drain", None) => server.map(Self::Drain),
                ("drain", Some(device)) => Some(Self::DeviceDrain(server?, device.to_owned())),
                ("rebuild", None) if subject.is_empty() => Some(Self::Rebuild),
                _ => None,
            }
        };
        parse().ok_or_else(|| {
            let shown: String = text.chars().take(80).collect();
            Rejected::invalid(format!(
                "{shown:?} is not a job id; `tidewater job list` shows the ids"
            ))
        })
    }
}

named! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Status {
        Running = "running",
        /// A rebuild that is copying nothing, because it waits for a server.
        Waiting = "waiting",
        Paused = "paused",
        /// A rollback or a live restore whose client is gone. It waits for an operator.
        Interrupted = "interrupted",
        Cancelling = "cancelling",
        /// See [`progress::Tracker`].
        Stuck = "stuck",
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    pub(crate) id: JobId,
    pub(crate) subject: String,
    pub(crate) volume: Option<VolumeId>,
    pub(crate) status: Status,
    pub(crate) remaining: u64,
    /// At least `remaining`. The tracker raises it for jobs whose initial size is not recorded.
    pub(crate) total: u64,
    pub(crate) unit: &'static str,
    /// A change of this text counts as progress, like a change of `remaining`.
    pub(crate) detail: String,
    /// A known cause that can keep the job from advancing.
    pub(crate) obstacle: Option<String>,
    /// The job is waiting as planned, so a lack of progress means nothing.
    pub(crate) is_waiting: bool,
    /// The space that the job has yet to fill.
    pub(crate) reserved: Growth,
    pub(crate) started_ms: Option<u64>,
}
