//! Observations of servers, stored in the history as parseable text.

use std::fmt;

use super::{Event, Op, Value};

/// Parses the text of every `op` event with `read`.
pub fn noted<T>(
    events: &[Event],
    op: Op,
    read: impl Fn(&str) -> Option<T>,
) -> impl Iterator<Item = T> {
    events.iter().filter(move |event| event.op == op).filter_map(move |event| match &event.value {
        Value::Text(text) => read(text),
        Value::None | Value::One(_) | Value::Many(_) => None,
    })
}

/// Extracts exactly `N` decimal numbers from `text`.
fn numbers<const N: usize>(text: &str) -> Option<[u64; N]> {
    let parts = text.split(|c: char| !c.is_ascii_digit()).filter(|part| !part.is_empty());
    parts.map(|part| part.parse().ok()).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// A meta node's state hash at a log index; the value of an [`Op::State`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateOf {
    /// The node.
    pub node: String,
    /// The last entry applied.
    pub index: u64,
    /// Hash of the state.
    pub hash: String,
}

impl StateOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (node, rest) = text.split_once(" at ")?;
        let (index, hash) = rest.split_once(": ")?;
        Some(Self { node: node.to_owned(), index: index.parse().ok()?, hash: hash.to_owned() })
    }
}

impl fmt::Display for StateOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.node, self.index, self.hash)
    }
}

/// The result of verifying a stopped server's data directory; the value of an [`Op::Store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreOf {
    /// The server.
    pub server: String,
    /// Whether a fault corrupted the directory, in which case findings are allowed.
    pub damaged: bool,
    /// Number of findings.
    pub findings: u64,
    /// Text of the first few findings.
    pub first: String,
}

/// Suffix on the server name if a fault corrupted its disk.
const DAMAGED: &str = " (damaged by a fault)";

impl StoreOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (server, rest) = text.split_once(": ")?;
        let (findings, first) = rest.split_once(" findings")?;
        let whole = server.strip_suffix(DAMAGED);
        Some(Self {
            server: whole.unwrap_or(server).to_owned(),
            damaged: whole.is_some(),
            findings: findings.parse().ok()?,
            first: first.strip_prefix(": ").unwrap_or_default().to_owned(),
        })
    }
}

impl fmt::Display for StoreOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let damaged = if self.damaged { DAMAGED } else { "" };
        write!(f, "{}{damaged}: {} findings", self.server, self.findings)?;
        if self.first.is_empty() { Ok(()) } else { write!(f, ": {}", self.first) }
    }
}

/// A member's on-disk log positions after shutdown; the value of an [`Op::Log`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOf {
    /// The segment.
    pub segment: String,
    /// The server's id.
    pub server: u64,
    /// Epoch and sequence of the entry up to which everything is in the slots.
    pub base: (u64, u64),
    /// Epoch and sequence of the last entry.
    pub last: (u64, u64),
    /// Highest sequence that this disk says is committed.
    pub committed: u64,
}

impl LogOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (segment, rest) = text.split_once(' ')?;
        let [server, base_epoch, base, last_epoch, last, committed] = numbers(rest)?;
        let base = (base_epoch, base);
        let last = (last_epoch, last);
        Some(Self { segment: segment.to_owned(), server, base, last, committed })
    }
}

impl fmt::Display for LogOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { segment, server, base, last, committed } = self;
        write!(f, "{segment} at s{server}: in slots to e{}#{}, ", base.0, base.1)?;
        write!(f, "ends at e{}#{}, committed to #{committed}", last.0, last.1)
    }
}

/// A hash of a segment as read from its primary; the value of an [`Op::Content`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContentOf {
    /// The segment.
    pub segment: String,
    /// Id of the member's server.
    pub server: u64,
    /// Hash of all its bytes.
    pub sum: u64,
}

impl ContentOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (segment, rest) = text.split_once(' ')?;
        let [server, sum] = numbers(rest)?;
        Some(Self { segment: segment.to_owned(), server, sum })
    }
}

impl fmt::Display for ContentOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at s{}: {}", self.segment, self.server, self.sum)
    }
}

/// A primary that probes observed serving an epoch; the value of an [`Op::Reign`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenureOf {
    /// The segment.
    pub segment: String,
    /// The epoch.
    pub epoch: u64,
    /// The server's id, and the run of its process.
    pub by: (u64, u64),
    /// When the first answer had come, nanoseconds since the run began.
    pub answered: u64,
    /// Send time of the last probe that was answered.
    pub asked: u64,
}

impl TenureOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (segment, rest) = text.split_once(' ')?;
        let [epoch, server, run, answered, asked] = numbers(rest)?;
        Some(Self { segment: segment.to_owned(), epoch, by: (server, run), answered, asked })
    }
}

impl fmt::Display for TenureOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { segment, epoch, by: (server, run), answered, asked } = self;
        write!(f, "{segment} e{epoch} by s{server} in run {run}: answered at {answered}, ")?;
        write!(f, "last asked at {asked}")
    }
}

/// The most memory that a process has had, over all its runs; the value of an [`Op::Memory`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryOf {
    /// Name of the process.
    pub server: String,
    /// Resident, KiB.
    pub kib: u64,
}

impl MemoryOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (server, kib) = text.strip_suffix(" KiB")?.split_once(": ")?;
        Some(Self { server: server.to_owned(), kib: kib.parse().ok()? })
    }
}

impl fmt::Display for MemoryOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} KiB", self.server, self.kib)
    }
}

/// Running totals of a sampled amount of coded data, and thus lower bounds; the value of an [`Op::Coded`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CodedOf {
    /// Sum of the increases, in MiB.
    pub coded_mib: u64,
    /// Sum of the decreases, in MiB, whether a write or an order caused them.
    pub thawed_mib: u64,
}

impl CodedOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (coded, thawed) = text.strip_suffix(" MiB thawed")?.split_once(" MiB coded, ")?;
        Some(Self { coded_mib: coded.parse().ok()?, thawed_mib: thawed.parse().ok()? })
    }

    /// The totals at the end of a history.
    pub fn last(events: &[Event]) -> Self {
        noted(events, Op::Coded, Self::read).last().unwrap_or_default()
    }

    /// Adds a sample of the data that is coded now. Returns whether the totals changed.
    pub(crate) fn observe(&mut self, mib: u64) -> bool {
        let before = self.coded_mib - self.thawed_mib;
        self.coded_mib += mib.saturating_sub(before);
        self.thawed_mib += before.saturating_sub(mib);
        mib != before
    }
}

impl fmt::Display for CodedOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB coded, {} MiB thawed", self.coded_mib, self.thawed_mib)
    }
}

/// Running totals of the planner's decisions that were carried out; a value of an [`Op::State`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecisionsOf {
    /// Decisions that handed over primaries.
    pub handovers: usize,
    /// Decisions that started a migration.
    pub copies: usize,
}

impl DecisionsOf {
    /// Parses the [`Display`](fmt::Display) form. Returns `None` for any other text.
    pub fn read(text: &str) -> Option<Self> {
        let (handovers, copies) = text.strip_suffix(" copies")?.split_once(" handovers, ")?;
        Some(Self { handovers: handovers.parse().ok()?, copies: copies.parse().ok()? })
    }

    /// The totals at the end of a history.
    pub fn last(events: &[Event]) -> Self {
        noted(events, Op::State, Self::read).last().unwrap_or_default()
    }
}

impl fmt::Display for DecisionsOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} handovers, {} copies", self.handovers, self.copies)
    }
}

/// The running total of a sampled metric, and thus a lower bound; a value of an [`Op::State`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectReadsOf {
    /// Reads that clients made directly from the chunkservers' devices.
    pub reads: u64,
}

impl DirectReadsOf {
    /// The total at the end of a history.
    pub fn last(events: &[Event]) -> Self {
        let read = |text: &str| text.strip_suffix(" direct reads")?.parse().ok();
        Self { reads: noted(events, Op::State, read).last().unwrap_or_default() }
    }
}

impl fmt::Display for DirectReadsOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} direct reads", self.reads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_observations_round_trip() {
        let state = StateOf { node: "meta-1".to_owned(), index: 7, hash: "ab: c".to_owned() };
        assert_eq!(StateOf::read(&state.to_string()), Some(state));
        for (damaged, findings, first) in [(false, 0, ""), (true, 2, "BLOCK_CHECKSUM: 3 findings")]
        {
            let server = "chunkserver-1".to_owned();
            let first = first.to_owned();
            let store = StoreOf { server, damaged, findings, first };
            assert_eq!(StoreOf::read(&store.to_string()), Some(store));
        }
        assert_eq!(StoreOf::read("chunkserver-1: nothing"), None);
        let segment = || "v1.12".to_owned();
        let base = (3, 10);
        let last = (4, 120);
        let log = LogOf { segment: segment(), server: 2, base, last, committed: 118 };
        assert_eq!(LogOf::read(&log.to_string()), Some(log));
        let content = ContentOf { segment: segment(), server: 2, sum: u64::MAX };
        assert_eq!(ContentOf::read(&content.to_string()), Some(content));
        let by = (2, u64::MAX);
        let tenure = TenureOf { segment: segment(), epoch: 5, by, answered: 7, asked: 9 };
        assert_eq!(TenureOf::read(&tenure.to_string()), Some(tenure));
        assert_eq!(TenureOf::read("v1.12 e5 by s2"), None);
        let memory = MemoryOf { server: "chunkserver-1".to_owned(), kib: 9 };
        assert_eq!(MemoryOf::read(&memory.to_string()), Some(memory));
        let decisions = DecisionsOf { handovers: 3, copies: 2 };
        assert_eq!(DecisionsOf::read(&decisions.to_string()), Some(decisions));
        assert_eq!(StateOf::read(&decisions.to_string()), None);
    }
}
