//! Checks the catalog rows that only fragments have.

use tidewater_proto::{erasure::FragmentDescription, ids::ReplicaId};

use super::{CopyState, Finding, Findings, StoreView};
use crate::store::catalog::{
    Catalog as _,
    rows::{checks_key, fragment_key},
};

/// Returns the condition of a fragment that the store has not abandoned.
pub(super) fn state(view: &StoreView, id: ReplicaId, findings: &mut Findings) -> CopyState {
    let row = |key: &[u8]| view.catalog.get(key).ok().flatten();
    let key = fragment_key(id);
    let Some(description) = row(&key).and_then(|row| FragmentDescription::from_bytes(&row).ok())
    else {
        findings.add(Finding::Row { key });
        return CopyState::Incomplete;
    };
    let FragmentDescription { scheme, column, chunks, hash, .. } = description;
    if hash.is_none() {
        return CopyState::Filling;
    }
    let parity_pieces = if column < scheme.data { 0 } else { scheme.stripes(chunks.len()) };
    let mut keys = (0..parity_pieces).map(|stripe| checks_key(id, stripe));
    let Some(key) = keys.find(|key| row(key).is_none()) else { return CopyState::Whole };
    findings.add(Finding::Row { key });
    CopyState::Incomplete
}
