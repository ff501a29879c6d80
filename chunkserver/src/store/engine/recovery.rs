//! Rebuilds a shard's replicas from the catalog and the journal.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS},
    ids::{Epoch, ReplicaId, Sequence, Token},
};

use super::{
    Accounts, Contents, Damaged, Destaging, Holds, Journal, Mapped, Moves, Reads, Recovered,
    Replica, ShardStore, Ticket, abandoned,
    chunk_index::CHUNKS,
    reservations::{Reservations, Target},
    retention::{self, Retention},
};
use crate::store::{
    catalog::{
        Batch, Catalog, CatalogError, Deferred,
        index::{self, Mapping},
        rows::{self, Place, ReplicaRow},
    },
    destage::{Mixed, read_best_effort},
    device::DeviceError,
    directory::{OpenError, Store},
    disk::{DiskFile, Mode},
    executor::{Inbox, WorkerPool},
    journal::{
        Record, Shape, Unreadable,
        evicted::{EvictedLog, Found},
        file_name,
        format::tag,
        read_file,
        recover::{Damage, Recovery, recover, scan},
        writer::Writer,
    },
};

/// The slot of a payload that is outside the journal, and its first block there.
type InSlot = Option<(Place, u8)>;

/// One replica's log as replayed from the journal.
#[derive(Debug, Default)]
pub(in crate::store) struct ReplayedLog {
    /// Entries above the checkpoint, each with its slot if the payload is outside the journal.
    pub(in crate::store) entries: Vec<(Entry<Payload>, InSlot)>,
    commit: Sequence,
    pub(in crate::store) promise: (Epoch, Token),
    /// Index of the first entry found without its predecessors.
    orphan: Option<usize>,
    /// The evicted log that the replica's row names is missing or corrupt.
    lacks_evicted: bool,
    /// The latest run of consecutive entries: starting pass, first sequence and last sequence.
    run: Option<(u64, Sequence, Sequence)>,
}

impl ShardStore {
    /// Opens all shards concurrently.
    pub(crate) fn open_all(
        store: &Arc<Store>,
        shards: usize,
    ) -> Result<Vec<(Self, Vec<Recovered>)>, OpenError> {
        let shards: Vec<usize> = (0..shards).collect();
        store
            .execution
            .concurrently(&shards, |&shard| Self::open(store, shard))
            .into_iter()
            .collect()
    }

    /// Opens a shard's storage and returns the recovered replicas.
    pub fn open(store: &Arc<Store>, shard: usize) -> Result<(Self, Vec<Recovered>), OpenError> {
        // The catalog is read before the journal, because its checkpoints decide which records still matter.
        let (mut rows, mut given_up) = replica_rows(store, shard)?;
        abandoned::reinstate_fragments(store, &mut rows)?;
        let files = journal_files(store, shard)?;
        let tag = tag(store.marker.store, shard);
        let noted = journal_from(&*store.catalog, shard)?;
        let journal = read_journal(&files, store.shape, tag, &rows, noted)?;

        let mut retention = Retention::new(store.shape, &journal.next);
        let mut found: BTreeMap<ReplicaId, ReplayedLog> = BTreeMap::new();
        for (&id, row) in &rows {
            if let Some(log) = EvictedLog::of(&store.marker, id, row) {
                found.insert(id, ReplayedLog::of_evicted(log.read(&*store.journal)?, &rows));
            }
        }
        for batch in &journal.batches {
            // If the damage could affect any replica, nothing in the journal is retained.
            if journal.damage != Damage::All {
                retention.found(batch);
            }
        }
        // All records are replayed before any replica is rebuilt, because a later record can replace an earlier entry.
        for (batch, record, row) in journal.records(&rows) {
            let found = found.entry(record.replica()).or_default();
            found.add(record, row);
            found.follow(record, batch.pass);
        }
        let mut replicas = BTreeMap::new();
        let mut reserved = Reservations::default();
        let mut left = abandoned::salvageable(store, (&files, tag), &rows)?;
        let mut mixed = Mixed::new(Arc::clone(reserved.extents()));
        let mut recovered = Vec::with_capacity(rows.len());
        for (id, row) in rows {
            let mut found = found.remove(&id).unwrap_or_default();
            found.keep_own(&row);
            let damaged = found.misses_some(&row) || journal.hurts(id, &row);
            let run = found.run;
            let (replica, copy) =
                revive(store, id, row, found, damaged, (&mut reserved, &mut mixed))?;
            let last = copy.entries.last().filter(|_| !copy.damaged);
            let last = last.map_or(copy.base, |entry| entry.position);
            retention.forget_above(id, last.sequence);
            // Release the originals of re-appended entries, or every restart would append them once more.
            if let Some((pass, first, _)) = run.filter(|(.., end)| *end == last.sequence) {
                retention.release_duplicates(id, (pass, first));
            }
            // An abandoned replica must not pin journal space while it awaits deletion.
            if copy.damaged {
                given_up.insert(id);
                if copy.left.is_some() {
                    left.insert(id, (replica, copy.clone()));
                }
            } else {
                replicas.insert(id, replica);
                for entry in &copy.entries {
                    let in_slot = reserved.target(id, entry.position).is_some();
                    retention.tails.push(id, entry.clone(), retention::entry_bytes(entry, in_slot));
                }
            }
            recovered.push(copy);
        }
        let (released, from) =
            retention.release(&replicas).unwrap_or((0, retention.first_needed()));
        let news = (noted != Some(from)).then(|| rows::journal_row(shard, from));
        let orphaned = given_up.iter().map(|&id| Ok((id, stored_chunks(store, id)?)));
        let orphaned = orphaned.collect::<Result<_, CatalogError>>()?;
        // The findings are stored before the writer starts, because it may overwrite the part of the journal that shows them.
        note_opened(store, &recovered, news.into_iter().collect())?;
        let damaged = Damaged::new(given_up, left, journal.next.number);
        let deferred = Arc::<Deferred>::default();
        let writer =
            Writer::new(Arc::clone(store), files, tag, journal.next, released, deferred.clone());
        // A mixed slot is known to be unused only after every replica has claimed its blocks.
        mixed.finish_recovery(store);
        let mixed = (mixed, Arc::clone(reserved.extents()));
        let contents = Contents::new(store, replicas.into());
        let accounts = Accounts::new(store, shard, reserved, orphaned);
        let inbox = Inbox::new();
        for device in store.devices() {
            device.scheduler().register(shard, inbox.notifier());
        }
        let start_workers = || {
            let name = format!("journal-{shard}");
            let urgent = Arc::clone(&writer.urgent);
            let promptness = Arc::clone(&writer.promptness);
            let writer = WorkerPool::share(store.execution, &name, writer, &inbox)?;
            let journal = Journal::new(retention, writer, urgent, promptness, inbox.clone());
            let destaging = Destaging::start(store, shard, mixed, deferred.clone(), &inbox)?;
            let reads = Reads::start(&contents, shard, deferred, &inbox)?;
            let moves = Moves::start(store, shard, &inbox)?;
            Ok(Self {
                contents,
                damaged,
                holds: Holds::default(),
                accounts,
                journal,
                destaging,
                reads,
                moves,
                inbox,
                polled: [].into(),
            })
        };
        let mut opened = start_workers().map_err(OpenError::Thread)?;
        // Space is published before the first request, so that no other shard promises the slots of recovered entries.
        opened.accounts.publish_recovered(&mut opened.contents, &opened.destaging, &recovered);
        Ok((opened, recovered))
    }
}

impl ReplayedLog {
    /// Replays an evicted log, which precedes all records that the journal has for its replica.
    pub(in crate::store) fn of_evicted(
        found: Found,
        rows: &BTreeMap<ReplicaId, ReplicaRow>,
    ) -> Self {
        let mut log = Self { lacks_evicted: !found.is_complete, ..Self::default() };
        for record in found.records.into_iter().filter(|record| Self::needs(record, rows)) {
            log.add(&record, &rows[&record.replica()]);
        }
        log
    }

    /// Whether recovery needs the record.
    pub(in crate::store) fn needs(record: &Record, rows: &BTreeMap<ReplicaId, ReplicaRow>) -> bool {
        match record {
            Record::Entry { replica, segment, entry, .. } => {
                // An entry above the checkpoint but from an older epoch has been superseded.
                rows.get(replica).is_some_and(|row| {
                    let at = entry.position;
                    let checkpoint = row.base;
                    let above = at.sequence > checkpoint.sequence && at.epoch >= checkpoint.epoch;
                    above && *segment == row.segment
                })
            }
            Record::Promise { replica, segment, .. } => {
                rows.get(replica).is_some_and(|row| row.segment == *segment)
            }
        }
    }

    /// Whether durable entries are missing. A gap is normal during a transfer, whose stream starts further
    /// ahead.
    pub(in crate::store) fn misses_some(&self, row: &ReplicaRow) -> bool {
        self.lacks_evicted || self.orphan.is_some() && row.copying.is_none()
    }

    /// Drops the entries received after an unfinished transfer started.
    pub(in crate::store) fn keep_own(&mut self, row: &ReplicaRow) {
        if let Some(have) = row.copying {
            self.entries.retain(|(entry, _)| entry.position.sequence <= have);
        }
    }

    /// The highest commit point known.
    pub(in crate::store) fn commit_point(&self, row: &ReplicaRow) -> Sequence {
        let known = self.commit.max(row.commit).max(row.base.sequence);
        row.copying.map_or(known, |have| have.max(row.base.sequence))
    }

    pub(in crate::store) fn add(&mut self, record: &Record, row: &ReplicaRow) {
        match record {
            Record::Promise { epoch, token, .. } => {
                self.promise = self.promise.max((*epoch, *token));
            }
            Record::Entry { entry, commit, slot, block, .. } => {
                self.commit = self.commit.max(*commit);
                self.add_entry(entry, slot.map(|slot| (slot, *block)), row);
            }
        }
    }

    /// Extends or restarts the current run of consecutive entries.
    fn follow(&mut self, record: &Record, pass: u64) {
        let Record::Entry { entry, .. } = record else { return };
        let at = entry.position.sequence;
        self.run = match self.run {
            Some((pass, first, last)) if last.next() == at => Some((pass, first, at)),
            _ => Some((pass, at, at)),
        };
    }

    /// Adds an entry, truncating any conflicting suffix. Duplicates are ignored; they arise when entries are
    /// re-appended to free the oldest file. Once that file is reused, the remaining originals appear as
    /// orphans until a later record restarts the log at or below them.
    fn add_entry(&mut self, entry: &Entry<Payload>, slot: InSlot, row: &ReplicaRow) {
        let sequence = entry.position.sequence;
        let Some(index) = sequence.0.checked_sub(row.base.sequence.0 + 1) else { return };
        let index = index as usize;
        self.orphan = self.orphan.filter(|&orphan| index > orphan);
        if self.entries.get(index).is_some_and(|(held, _)| held.position == entry.position) {
            return;
        }
        if index > self.entries.len() {
            self.orphan.get_or_insert(index);
            return;
        }
        self.entries.truncate(index);
        // Epochs never decrease in a log, so the entry's own predecessor is missing.
        if self.entries.last().is_some_and(|(last, _)| last.position.epoch > entry.position.epoch) {
            self.orphan = Some(index);
            return;
        }
        self.entries.push((entry.clone(), slot));
    }
}

pub(super) fn revive(
    store: &Store,
    id: ReplicaId,
    row: ReplicaRow,
    found: ReplayedLog,
    damaged: bool,
    (reserved, mixed): (&mut Reservations, &mut Mixed),
) -> Result<(Replica, Recovered), OpenError> {
    let mut replica = Replica::new(&row);
    let mut places = Vec::new();
    let mut malformed = false;
    // The chunk rows come first, because they show which slots of the journal's entries a round has already adopted.
    store.catalog.scan(&index::prefix(id), &mut |key, row| {
        let (Ok((_, chunk @ 0..CHUNKS, _)), Some(row)) =
            (rows::parse_chunk_key(key), Mapping::decode(row))
        else {
            tracing::error!(replica = %id, key = %key.escape_ascii(), "a row of the catalog is malformed");
            malformed = true;
            return Ok(());
        };
        let device = row.place.map(|place| place.device);
        places.extend(row.place);
        mixed.found(id, chunk, &row);
        let changed = row.changed;
        let data = row.place.is_some();
        replica.chunks.insert(chunk, Mapped { changed, data, device });
        Ok(())
    })?;
    replica.promised = row.promised.max(found.promise);
    let mut entries = Vec::with_capacity(found.entries.len());
    let gone = damaged || row.lost || malformed;
    let is_there = !malformed && places.iter().all(|place| store.is_in_service(place.device));
    // The primary replaces lost journal entries by sending every chunk changed after this sequence.
    let left = if row.lost { row.left } else { Some(row.whole_upto()) }.filter(|_| is_there);
    let mut corrupted = false;
    let commit = found.commit_point(&row);
    for (mut entry, slot) in found.entries {
        // An abandoned replica's reserved slots may have been reallocated.
        if let Some((place, block)) = slot.filter(|_| !gone) {
            let first = usize::from(block);
            let blocks = first..first + entry.change.extent().map_or(0, |e| e.blocks().len());
            if blocks.end > CHUNK_BLOCKS {
                corrupted = true;
            } else if blocks.len() < CHUNK_BLOCKS {
                let pin = mixed.found_pin(store, place, blocks);
                reserved.add(id, entry.position, Target::Extent(pin), Ticket(0));
            } else if !places.contains(&place) {
                if store.device(place.device).is_some_and(|device| device.slots().take(place.slot))
                {
                    reserved.add(id, entry.position, Target::Chunk(place), Ticket(0));
                } else {
                    corrupted = true;
                }
            }
            corrupted |= !fetch(store, (place, block), &mut entry)?;
        }
        entries.push(entry);
    }
    let recovered = Recovered {
        replica: id,
        segment: row.segment,
        epoch: replica.promised.0,
        token: replica.promised.1,
        base: row.base,
        applied: row.applied,
        entries,
        commit,
        copying: row.copying,
        lacks: row.lacks,
        damaged: gone || corrupted,
        left: left.filter(|_| gone || corrupted),
    };
    Ok((replica, recovered))
}

/// Loads an entry's payload from its slot. Returns false if the payload is unreadable or corrupt, and fails
/// if the entire device is, because that may pass.
pub(super) fn fetch(
    store: &Store,
    (place, block): (Place, u8),
    entry: &mut Entry<Payload>,
) -> Result<bool, OpenError> {
    let Change::Write { extent, data } = &mut entry.change else { return Ok(false) };
    let Some(device) = store.device(place.device) else { return Ok(false) };
    let mut bytes = AlignedBuf::zeroed(extent.blocks().len() * BLOCK_BYTES as usize);
    if let Err(
        DeviceError::Unreadable { source, .. } | DeviceError::Failed { source: Some(source), .. },
    ) = read_best_effort(device, place.slot, u64::from(block) * BLOCK_BYTES, &mut bytes)
    {
        return Err(source.into());
    }
    data.data = bytes.freeze();
    Ok(data.verify(*extent).is_ok())
}

/// Counts a replica's chunks on working devices.
fn stored_chunks(store: &Store, replica: ReplicaId) -> Result<u64, CatalogError> {
    let in_service = |place: rows::Place| store.is_in_service(place.device);
    let mut stored = 0;
    store.catalog.scan(&index::prefix(replica), &mut |_, row| {
        let place = Mapping::decode(row).and_then(|row| row.place);
        stored += u64::from(place.is_some_and(in_service));
        Ok(())
    })?;
    Ok(stored)
}

/// Returns the shard's replica rows, and the ids of all malformed rows, whose shard cannot be determined.
fn replica_rows(
    store: &Store,
    shard: usize,
) -> Result<(BTreeMap<ReplicaId, ReplicaRow>, BTreeSet<ReplicaId>), CatalogError> {
    let mut replicas = BTreeMap::new();
    let mut malformed = BTreeSet::new();
    store.catalog.scan(rows::REPLICA_PREFIX, &mut |key, row| {
        let replica = rows::parse_replica_key(key)?;
        if let Ok(row) = ReplicaRow::decode(row) {
            if row.segment.shard(store.config.shards) == shard {
                replicas.insert(replica, row);
            }
        } else {
            tracing::error!(%replica, "abandoning replica with a malformed catalog row");
            malformed.insert(replica);
        }
        Ok(())
    })?;
    Ok((replicas, malformed))
}

/// Opens a shard's journal files. Missing files are created in reverse order, so file 0 implies a complete
/// retention.
fn journal_files(store: &Store, shard: usize) -> Result<Vec<Arc<dyn DiskFile>>, OpenError> {
    let Shape { files, file_bytes } = store.shape;
    let names = store.journal.list()?;
    let exists = |file: u64| names.contains(&file_name(shard, file as usize));
    let open = |file: u64| store.journal.open(&file_name(shard, file as usize), Mode::Durable);

    let mut is_other = exists(files) || exists(0) && !exists(files - 1);
    for file in (0..files).filter(|&file| exists(file)) {
        is_other |= open(file)?.bytes()? != file_bytes;
    }
    if is_other {
        return Err(OpenError::JournalSize { shard });
    }
    for file in (0..files).rev().filter(|&file| !exists(file)) {
        store.journal.create(&file_name(shard, file as usize), file_bytes)?;
    }
    Ok((0..files).map(open).collect::<Result<_, _>>()?)
}

/// Number of the first batch of a journal that recovery needs, if it has been noted.
pub(in crate::store) fn journal_from(
    catalog: &dyn Catalog,
    shard: usize,
) -> Result<Option<u64>, CatalogError> {
    let row = catalog.get(&rows::journal_key(shard))?;
    Ok(row.map(|row| rows::decode_journal(&row)).transpose()?)
}

/// Commits `batch` along with the state of damaged replicas, before the evidence in the journal is
/// overwritten.
fn note_opened(store: &Store, copies: &[Recovered], mut batch: Batch) -> Result<(), CatalogError> {
    for stored in copies.iter().filter(|stored| stored.damaged) {
        let key = rows::replica_key(stored.replica);
        let row = store.catalog.get(&key)?.and_then(|row| ReplicaRow::decode(&row).ok());
        let Some(row) = row else { continue };
        let promised = row.promised.max((stored.epoch, stored.token));
        let commit = row.commit.max(stored.commit);
        let left = stored.left;
        let copying = row.copying.filter(|_| left.is_none());
        let noted = ReplicaRow { lost: true, left, copying, promised, commit, ..row.clone() };
        if noted != row {
            batch.push((key, Some(noted.encode())));
        }
    }
    if batch.is_empty() { Ok(()) } else { store.catalog.write(batch) }
}

/// Reads a journal. An unreadable tail is an error, because it may hold acknowledged writes.
pub(super) fn read_journal(
    files: &[Arc<dyn DiskFile>],
    shape: Shape,
    tag: u64,
    rows: &BTreeMap<ReplicaId, ReplicaRow>,
    from: Option<u64>,
) -> Result<Recovery, OpenError> {
    let mut keep = |record: Record| ReplayedLog::needs(&record, rows).then(|| detach(record));
    let mut scans = Vec::with_capacity(files.len());
    let mut unreadable = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let (bytes, blocks) = read_file(&**file)?;
        scans.push(scan(&bytes, tag, &mut keep));
        unreadable.extend(blocks.map(|blocks| (index, blocks)));
    }
    let found = recover(scans, from);
    let hides = |(file, all): &(usize, Unreadable)| {
        all.blocks.iter().any(|&at| found.next.may_hide(shape, *file, at))
    };
    match unreadable.into_iter().find(hides) {
        Some((_, all)) => Err(all.error.into()),
        None => Ok(found),
    }
}

/// Copies the payload so that the record does not keep the file's buffer alive.
fn detach(mut record: Record) -> Record {
    if let Record::Entry { entry, .. } = &mut record
        && let Change::Write { data, .. } = &mut entry.change
    {
        data.data = Bytes::copy_from_slice(&data.data);
    }
    record
}
