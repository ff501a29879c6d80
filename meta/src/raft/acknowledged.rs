//! Detects a meta node whose data directory went back in time (INV-STALE).
//!
//! A node's *floor* is the highest log index that it has acknowledged and that is committed. Raft never truncates
//! such an entry, so an intact log never ends below its floor. The leader computes the floors and attaches them
//! to its messages. Every node stores them, so that they outlive the leader, and attaches them to its own
//! requests for votes.
//!
//! A node that finds itself below its floor may also have forgotten a vote. It marks its directory and stops.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    sync::Mutex,
};

use rocksdb::WriteBatch;
use tidewater_proto::reason::Reason;
use tonic::{Status, metadata::MetadataMap};

use super::store::{Store, StoreError};
use crate::sync::lock;

/// Metadata key for the floors, as `NODE=INDEX,...`. The first release ignores it.
const HEADER: &str = "tidewater-floors";
const KEY_FLOORS: &[u8] = b"floors";
/// A file whose presence keeps the node from starting.
const MARKER: &str = "stale";

/// The status with which a stale node answers.
pub(super) fn refusal() -> Status {
    let status = Status::failed_precondition("this node has lost acknowledged entries");
    Reason::LostEntries.attach_to(status)
}

/// Floors by node id.
pub(crate) type Floors = BTreeMap<u64, u64>;

/// The log positions that each node is known to have reached.
#[derive(Default)]
pub(crate) struct Acknowledged(Mutex<Known>);

#[derive(Default)]
struct Known {
    floors: Floors,
    /// The term in which this node last led, and the highest index that each peer acknowledged in it.
    matched: BTreeMap<u64, (u64, u64)>,
    /// Peers that were found stale and have not acknowledged anything since.
    stale: BTreeSet<u64>,
}

impl Known {
    fn matched(&self, node: u64, term: u64) -> Option<u64> {
        self.matched.get(&node).filter(|(led, _)| *led == term).map(|&(_, index)| index)
    }

    fn raise(&mut self, node: u64, index: u64) {
        let floor = self.floors.entry(node).or_default();
        *floor = index.max(*floor);
    }
}

impl Acknowledged {
    /// Records that `node` acknowledged the log up to `index` to this leader of `term`.
    pub(super) fn matched(&self, node: u64, term: u64, index: u64) {
        let mut known = lock(&self.0);
        let matched = known.matched.entry(node).or_default();
        *matched = (term, index).max(*matched);
        known.stale.remove(&node);
    }

    /// Raises the followers' floors once this leader of `term` has committed `index`.
    pub(super) fn committed(&self, term: u64, index: u64) {
        let mut known = lock(&self.0);
        for node in known.matched.keys().copied().collect::<Vec<_>>() {
            if let Some(matched) = known.matched(node, term) {
                known.raise(node, matched.min(index));
            }
        }
    }

    /// Whether `node` has acknowledged `index` to this leader of `term`.
    pub(super) fn has_matched(&self, node: u64, term: u64, index: u64) -> bool {
        lock(&self.0).matched(node, term) >= Some(index)
    }

    pub(super) fn mark_stale(&self, node: u64) {
        lock(&self.0).stale.insert(node);
    }

    /// The peers that have lost acknowledged entries.
    pub(crate) fn stale(&self) -> Vec<u64> {
        lock(&self.0).stale.iter().copied().collect()
    }

    pub(crate) fn floors(&self) -> Floors {
        lock(&self.0).floors.clone()
    }

    pub(crate) fn merge(&self, floors: &Floors) {
        let mut known = lock(&self.0);
        for (&node, &index) in floors {
            known.raise(node, index);
        }
    }

    pub(super) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        let mut known = lock(&self.0);
        known.floors.retain(|node, _| is_member(*node));
        known.matched.retain(|node, _| is_member(*node));
        known.stale.retain(|node| is_member(*node));
    }

    /// Attaches the floors to an outgoing message.
    pub(super) fn sign(&self, metadata: &mut MetadataMap) {
        let pairs: Vec<_> =
            self.floors().iter().map(|(node, index)| format!("{node}={index}")).collect();
        if let Ok(value) = pairs.join(",").parse() {
            metadata.insert(HEADER, value);
        }
    }

    /// Loads the stored floors.
    ///
    /// # Errors
    ///
    /// [`StoreError::RolledBack`] if an earlier run found the directory stale.
    pub(crate) fn load(&self, store: &Store) -> Result<(), StoreError> {
        check_marker(store.dir())?;
        self.merge(&store.meta(KEY_FLOORS)?.unwrap_or_default());
        Ok(())
    }
}

/// Stores the floors without a sync: older floors detect less, but are still correct.
pub(crate) fn save(store: &Store, floors: &Floors) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    store.put_meta(&mut batch, KEY_FLOORS, floors);
    store.write(batch)
}

/// The floors attached to an incoming message.
pub(super) fn floors_of(metadata: &MetadataMap) -> Floors {
    let text = metadata.get(HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let pair = |pair: &str| {
        let (node, index) = pair.split_once('=')?;
        Some((node.parse().ok()?, index.parse().ok()?))
    };
    text.split(',').filter_map(pair).collect()
}

/// Durably marks the directory as stale: its log once reached `floor` and now ends at `found`.
pub(super) fn write_marker(dir: &Path, floor: u64, found: u64) -> io::Result<()> {
    let mut file = File::create(dir.join(MARKER))?;
    file.write_all(format!("{floor} {found}\n").as_bytes())?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}

/// Fails if the directory is marked as stale.
pub(crate) fn check_marker(dir: &Path) -> Result<(), StoreError> {
    let path = dir.join(MARKER);
    match fs::read_to_string(&path) {
        Ok(text) => {
            let mut numbers = text.split_whitespace().map(|word| word.parse().unwrap_or_default());
            let durable = numbers.next().unwrap_or(0);
            let found = numbers.next().unwrap_or(0);
            Err(StoreError::RolledBack { dir: dir.to_owned(), durable, found })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(StoreError::Io { path, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floor_is_both_acknowledged_and_committed_in_one_term() {
        let known = Acknowledged::default();
        known.matched(2, 1, 9);
        known.matched(3, 1, 4);
        known.committed(1, 7);
        assert_eq!(known.floors(), Floors::from([(2, 7), (3, 4)]));
        // The leader of term 2 may have truncated entries 8 and 9 on node 2.
        known.matched(3, 3, 12);
        known.committed(3, 12);
        assert_eq!(known.floors(), Floors::from([(2, 7), (3, 12)]));
        assert!(!known.has_matched(2, 3, 1) && known.has_matched(3, 3, 12));

        let mut metadata = MetadataMap::new();
        assert_eq!(floors_of(&metadata), Floors::new());
        known.sign(&mut metadata);
        assert_eq!(floors_of(&metadata), known.floors());
    }
}
