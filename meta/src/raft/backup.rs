//! Metadata backups as single files.
//!
//! ```text
//! magic | snapshot metadata (JSON) | key | row | key | row | ... | XXH3 of everything before
//! ```
//!
//! Each field between the magic and the checksum starts with its length. Integers are little-endian.

use std::{io, time::Duration};

use openraft::async_runtime::watch::WatchReceiver as _;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Metrics, Raft, SnapshotMeta,
    store::{StoredRow, read_checkpoint},
};

const MAGIC: &[u8] = b"tidewater-metadata-backup-1\n";
/// openraft ignores a request for a snapshot while it builds another, so the request is repeated.
const TRIGGER_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the current snapshot includes everything applied before the call.
pub(crate) async fn snapshot_now(raft: &Raft) -> io::Result<()> {
    let applied = raft.metrics().borrow_watched().last_applied.map(|log_id| log_id.index);
    snapshot_through(raft, applied).await
}

async fn snapshot_through(raft: &Raft, index: Option<u64>) -> io::Result<()> {
    let is_taken = move |metrics: &Metrics| metrics.snapshot.map(|log_id| log_id.index) >= index;
    while !is_taken(&raft.metrics().borrow_watched()) {
        raft.trigger().snapshot().await.map_err(io::Error::other)?;
        drop(raft.wait(Some(TRIGGER_INTERVAL)).metrics(is_taken, "a snapshot").await);
    }
    Ok(())
}

/// Returns the contents of a backup file that includes the log up to `index`.
pub(crate) async fn create(raft: &Raft, index: u64) -> io::Result<Vec<u8>> {
    snapshot_through(raft, Some(index)).await?;
    let snapshot = raft.get_snapshot().await.map_err(io::Error::other)?;
    let snapshot = snapshot.ok_or_else(|| io::Error::other("there is no snapshot"))?;
    let read = move || encode(&snapshot.meta, &read_checkpoint(snapshot.snapshot.path())?);
    tokio::task::spawn_blocking(read).await?
}

fn encode(meta: &SnapshotMeta, rows: &[StoredRow]) -> io::Result<Vec<u8>> {
    let mut file = MAGIC.to_vec();
    let meta = serde_json::to_vec(meta)?;
    let fields = rows.iter().flat_map(|(key, row)| [&key[..], &row[..]]);
    for field in std::iter::once(&meta[..]).chain(fields) {
        file.extend((field.len() as u64).to_le_bytes());
        file.extend(field);
    }
    file.extend(xxh3_64(&file).to_le_bytes());
    Ok(file)
}

pub(super) fn decode(file: &[u8]) -> io::Result<(SnapshotMeta, Vec<StoredRow>)> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    if !file.starts_with(MAGIC) {
        return Err(invalid("not a file written by `tidewater cluster backup`"));
    }
    let damaged = || invalid("the file is truncated or corrupt");
    let (body, sum) = file.split_last_chunk().ok_or_else(damaged)?;
    let body = Some(body).filter(|body| xxh3_64(body) == u64::from_le_bytes(*sum));
    let mut rest = body.and_then(|body| body.strip_prefix(MAGIC)).ok_or_else(damaged)?;
    let meta = serde_json::from_slice(&take(&mut rest).ok_or_else(damaged)?)?;
    let mut rows = Vec::new();
    while !rest.is_empty() {
        rows.push(take(&mut rest).zip(take(&mut rest)).ok_or_else(damaged)?);
    }
    Ok((meta, rows))
}

fn take(rest: &mut &[u8]) -> Option<Box<[u8]>> {
    let (length, after) = rest.split_first_chunk()?;
    let (field, after) = after.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    *rest = after;
    Some(field.into())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_backup_round_trips_and_any_damage_is_refused(
            rows in vec((vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..40)), 0..8),
            place: prop::sample::Index,
            bit in 0..8_u8,
        ) {
            let rows: Vec<StoredRow> = rows.into_iter().map(|(k, v)| (k.into(), v.into())).collect();
            let meta = SnapshotMeta { last_log_id: None, last_membership: crate::raft::StoredMembership::default() };
            let mut file = encode(&meta, &rows).unwrap();
            prop_assert_eq!(decode(&file).unwrap(), (meta, rows));
            let place = place.index(file.len());
            prop_assert!(decode(&file[..place]).is_err());
            file[place] ^= 1 << bit;
            prop_assert!(decode(&file).is_err());
        }
    }
}
