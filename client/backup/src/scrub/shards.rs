//! Reads every object once per cycle. The first byte of its hash assigns an object to one of 256 shards, which fall due
//! one after another.
//!
//! A shard's turn depends only on the clock, so the reads stay evenly spread after a pause or a full verification.

use std::collections::HashSet;

use blake3::Hash;

use super::{
    damage,
    stamps::{self, CHECKS, DAY_MS, Stamps, Subject},
};
use crate::{
    Catalog, Error, ErrorKind, Repository, Watcher,
    repository::{OBJECTS, hash_at},
    store::Entry,
    suspects,
};

/// Leaves two of 30 days for the reads, or for a timer that runs daily.
pub(crate) const CYCLE_MS: u64 = 28 * DAY_MS;
const TURN_MS: u64 = CYCLE_MS / 256;
/// The extension of the file that announces a running check.
const RUNNING: &str = ".running";
/// The age at which an announcement counts as that of a killed process.
const STALE_MS: u64 = 30 * 60_000;

/// Whether the shard has had a turn since it was last read. No shard is read twice within a day.
pub(crate) fn is_due(shard: u8, checked_ms: Option<u64>, now_ms: u64) -> bool {
    let cycle =
        |time_ms: u64| time_ms.saturating_add(CYCLE_MS - u64::from(shard) * TURN_MS) / CYCLE_MS;
    checked_ms.is_none_or(|ms| cycle(ms) < cycle(now_ms) && now_ms - ms >= DAY_MS)
}

fn due(stamps: &Stamps, now_ms: u64) -> Vec<u8> {
    let start_ms = stamps.time_ms(&Subject::Start);
    let checked_ms = |shard| stamps.shard_verified_ms(shard).max(start_ms);
    let mut due: Vec<_> =
        (0..=u8::MAX).filter(|&shard| is_due(shard, checked_ms(shard), now_ms)).collect();
    // Checks that are always interrupted must still reach every shard.
    due.sort_by_key(|&shard| checked_ms(shard));
    due
}

/// What a check has found.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) damaged: HashSet<Hash>,
    /// False if the repository had no space for a mark or a stamp.
    pub(crate) is_recorded: bool,
}

impl Checked {
    /// Continues after a lack of space, because a full repository needs checks too. Returns whether the write succeeded.
    fn note(&mut self, written: Result<(), Error>) -> Result<bool, Error> {
        match written {
            Err(error) if error.kind == ErrorKind::NoSpace => {
                self.is_recorded = false;
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }
}

/// Reads the shards that are due, and marks their damaged objects. Refreshes `catalog` only if any are due.
pub(crate) async fn check_due(
    repository: &Repository,
    catalog: &mut Catalog,
    watch: Watcher<'_>,
) -> Result<Checked, Error> {
    let mut checked = Checked { damaged: HashSet::new(), is_recorded: true };
    let now_ms = crate::now_ms();
    let stamps = Stamps::list(repository, now_ms).await?;
    if due(&stamps, now_ms).is_empty() && !stamps.disagree_with_clock() {
        return Ok(checked);
    }
    let running = format!("{CHECKS}/{:016x}{RUNNING}", rand::random::<u64>());
    checked.note(repository.store.put(&running, Vec::new()).await)?;
    let result =
        Box::pin(check_announced(repository, catalog, &running, &mut checked, watch)).await;
    stamps::delete(repository, &[running]).await;
    result.map(|()| checked)
}

async fn check_announced(
    repository: &Repository,
    catalog: &mut Catalog,
    running: &str,
    checked: &mut Checked,
    watch: Watcher<'_>,
) -> Result<(), Error> {
    let files = repository.store.list(CHECKS).await?;
    // All hosts go by the store's clock, so that one with a wrong clock neither skips nor repeats reads.
    let own = files.iter().find(|file| file.path == running);
    let now_ms =
        own.and_then(|own| u64::try_from(own.modified_ms).ok()).unwrap_or_else(crate::now_ms);
    if is_preceded(repository, &files, running, now_ms).await {
        return Ok(());
    }
    let mut stamps = Stamps::parse(repository, &files, now_ms);
    if !stamps.has_cycle() {
        // The first cycle of an older repository is spread out like any other.
        checked.note(stamps.add(repository, Subject::Start).await)?;
    }
    let due = due(&stamps, now_ms);
    if due.is_empty() && !stamps.disagree_with_clock() {
        return Ok(());
    }

    repository.refresh(catalog).await?;
    stamps.delete_obsolete(repository, &catalog.backups).await;
    if due.is_empty() {
        return Ok(());
    }
    let mut damaged: HashSet<_> =
        catalog.damaged.iter().map(|(id, _)| suspects::of_manifest(id)).collect();
    let mut needed = vec![None; 256];
    for &shard in &due {
        needed[usize::from(shard)] = Some(HashSet::new());
    }
    damage::visit_indexes(repository, &catalog.backups, &|_| watch(0.0), |hash, index| {
        let Some(index) = index else {
            damaged.insert(hash);
            return;
        };
        for chunk in index.into_values() {
            if let Some(shard) = &mut needed[usize::from(chunk.as_bytes()[0])] {
                shard.insert(chunk);
            }
        }
    })
    .await?;

    for (done, &shard) in due.iter().enumerate() {
        let mut hashes = needed[usize::from(shard)].take().unwrap_or_default();
        // A later backup may reuse an object that none needs now.
        let stored = repository.store.list(&format!("{OBJECTS}/{shard:02x}")).await?;
        hashes.extend(stored.iter().filter_map(|file| hash_at(&file.path)));
        let watch = |part: f64| watch((done as f64 + part) / due.len() as f64);
        watch(0.0)?;
        damaged.extend(damage::among(repository, &hashes, &watch).await?);
        checked.damaged.extend(&damaged);
        // The stamp vouches for every object without a mark, so the marks come first.
        if checked.note(suspects::mark(repository, damaged.clone()).await)? {
            damaged.clear();
            checked.note(stamps.add(repository, Subject::Shard(shard)).await)?;
        }
        // If the announcement lapses, another process merely repeats some reads.
        repository.store.put(running, Vec::new()).await.ok();
    }
    Ok(())
}

/// Whether another process has announced a check earlier. Deletes the announcements of killed processes.
async fn is_preceded(repository: &Repository, files: &[Entry], own: &str, now_ms: u64) -> bool {
    let others = files.iter().filter(|file| file.path.ends_with(RUNNING) && file.path != own);
    let (current, stale): (Vec<_>, Vec<_>) =
        others.partition(|file| file.modified_ms.abs_diff(now_ms.cast_signed()) < STALE_MS);
    let stale: Vec<_> = stale.into_iter().map(|file| file.path.clone()).collect();
    stamps::delete(repository, &stale).await;
    current.iter().any(|file| (file.modified_ms, file.path.as_str()) < (now_ms.cast_signed(), own))
}
