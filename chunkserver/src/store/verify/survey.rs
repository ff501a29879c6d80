//! Determines each replica's state from the catalog and journals.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidewater_proto::{
    entry::Change,
    geometry::{CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, Sequence},
};

use super::{CopySeen, CopyState, Finding, Findings, JournalSeen, Report, StoreView};
use crate::store::{
    catalog::{
        Catalog as _,
        rows::{self, ReplicaRow},
    },
    disk::{Disk, DiskError, Mode},
    engine::{ReplayedLog, journal_from},
    journal::{
        Record, Unreadable,
        evicted::{EvictedLog, Found},
        file_name,
        format::tag,
        read_file,
        recover::{Recovery, Scan, recover, scan},
    },
};

/// All 512-byte sectors of a block.
const WHOLE_BLOCK: u8 = u8::MAX;
const SECTOR: usize = 512;

/// Row callback that receives the key, the value and the findings list.
pub(super) type EachRow<'a> = &'a mut dyn FnMut(&[u8], &[u8], &mut Findings);

/// Replica state gathered from the catalog and journals.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) device_names: BTreeMap<u16, String>,
    pub(super) rows: BTreeMap<ReplicaId, ReplicaRow>,
    /// Each replica's replayed log, without payloads.
    pub(super) found: BTreeMap<ReplicaId, ReplayedLog>,
    /// Per replica and block, a mask of the sectors that journal replay will rewrite.
    again: BTreeMap<ReplicaId, BTreeMap<u32, u8>>,
}

impl Survey {
    pub(super) fn take(view: &StoreView, report: &mut Report) -> Self {
        let findings = &mut report.findings;
        let device_names = view.device_names(findings);
        let rows = view.replica_rows(findings);
        let mut survey = Self { device_names, rows, ..Self::default() };
        for shard in 0..view.marker.shards as usize {
            survey.shard(view, shard, report);
        }
        report.copies.sort_by_key(|stored| stored.replica);
        survey
    }

    /// Reads a shard's journal and classifies its replicas.
    fn shard(&mut self, view: &StoreView, shard: usize, report: &mut Report) {
        let shards = view.marker.shards as usize;
        let mut rows = self.rows.clone();
        rows.retain(|_, row| row.segment.shard(shards) == shard);
        let recovery = view.journal(shard, &rows, &mut report.findings);
        report.journals.push(seen(view, shard, &recovery));
        let mut found: BTreeMap<ReplicaId, ReplayedLog> = BTreeMap::new();
        for (&id, row) in &rows {
            let Some(log) = EvictedLog::of(&view.marker, id, row) else { continue };
            let evicted = log.read(&*view.journal).unwrap_or_else(|error| {
                report.findings.add(Finding::Journal { file: log.name.clone(), error });
                Found::default()
            });
            let records = evicted.records.into_iter().map(without_payload).collect();
            found.insert(id, ReplayedLog::of_evicted(Found { records, ..evicted }, &rows));
        }
        for (_, record, row) in recovery.records(&rows) {
            found.entry(record.replica()).or_default().add(record, row);
        }
        for (id, row) in &rows {
            let mut found = found.remove(id).unwrap_or_default();
            found.keep_own(row);
            let mut copy = conclude(*id, row, &found, &recovery);
            match copy.state {
                CopyState::Incomplete => {
                    report.findings.add(Finding::Incomplete { replica: *id, segment: row.segment });
                }
                CopyState::Lost => {
                    report.findings.add(Finding::Lost { replica: *id, segment: row.segment });
                }
                CopyState::Whole | CopyState::Filling => {}
            }
            if copy.is_fragment() && copy.state == CopyState::Whole {
                copy.state = super::fragments::state(view, *id, &mut report.findings);
            }
            let limit = if row.copying.is_some() { Sequence(u64::MAX) } else { copy.commit };
            self.again
                .insert(*id, written_again(&found, limit, &pending_copies(view, *id, &found)));
            self.found.insert(*id, found);
            report.copies.push(copy);
        }
    }

    /// Whether the next start writes a block of a segment anew from the journal.
    pub(super) fn is_written_again(&self, replica: ReplicaId, block: u32) -> bool {
        let sectors = self.again.get(&replica).and_then(|blocks| blocks.get(&block));
        sectors == Some(&WHOLE_BLOCK)
    }
}

fn conclude(id: ReplicaId, row: &ReplicaRow, found: &ReplayedLog, journal: &Recovery) -> CopySeen {
    let (epoch, token) = row.promised.max(found.promise);
    let state = match row.copying {
        _ if row.lost => CopyState::Lost,
        _ if found.misses_some(row) || journal.hurts(id, row) => CopyState::Incomplete,
        Some(_) => CopyState::Filling,
        None => CopyState::Whole,
    };
    let applied = row.applied.sessions.iter().map(|session| session.session);
    let appended = found.entries.iter().filter_map(|(entry, _)| Some(entry.op?.session));
    CopySeen {
        replica: id,
        segment: row.segment,
        epoch,
        token,
        base: row.base,
        last: found.entries.last().map_or(row.base, |(entry, _)| entry.position),
        commit: found.commit_point(row),
        state,
        session: applied.chain(appended).max().unwrap_or_default(),
        chunks: 0,
        bad_blocks: 0,
    }
}

/// By source: the first copy that the next start takes from the source's stored blocks.
fn pending_copies(
    view: &StoreView,
    replica: ReplicaId,
    found: &ReplayedLog,
) -> BTreeMap<u32, Sequence> {
    let last_change = |chunk| {
        let row =
            view.catalog.get(&rows::chunk_key(replica, chunk, rows::Owner::Volume)).ok()??;
        Some(rows::ChunkRow::decode(&row).ok()?.changed)
    };
    let mut copies = BTreeMap::new();
    let mut changed_later = BTreeSet::new();
    for (entry, _) in found.entries.iter().rev() {
        let sequence = entry.position.sequence;
        if let Change::Copy { from, to } = entry.change
            && !changed_later.contains(&to)
            && last_change(to) < Some(sequence)
        {
            copies.insert(from, sequence);
        }
        changed_later.extend(entry.change.extent().into_iter().flat_map(Extent::chunks));
    }
    copies
}

/// Sectors that entries up to `limit` write, except those that one of `copies` still needs. A round may have been
/// writing their blocks in place.
fn written_again(
    found: &ReplayedLog,
    limit: Sequence,
    copies: &BTreeMap<u32, Sequence>,
) -> BTreeMap<u32, u8> {
    let mut blocks: BTreeMap<u32, u8> = BTreeMap::new();
    for (entry, _) in &found.entries {
        let Change::Write { extent, .. } = &entry.change else { continue };
        if entry.position.sequence > limit {
            break;
        }
        for piece in extent.pieces() {
            let chunk = piece.block / CHUNK_BLOCKS as u32;
            if copies.get(&chunk).is_some_and(|&copied| copied < entry.position.sequence) {
                continue;
            }
            let first = piece.within / SECTOR;
            let last = (piece.within + piece.data.len()).div_ceil(SECTOR);
            let sectors = (first..last).fold(0, |mask, sector| mask | 1 << sector);
            *blocks.entry(piece.block).or_default() |= sectors;
        }
    }
    blocks
}

fn seen(view: &StoreView, shard: usize, recovery: &Recovery) -> JournalSeen {
    let file = |pass| view.journal_file(shard, pass);
    let next = &recovery.next;
    JournalSeen {
        shard,
        batches: recovery.batches.len() as u64,
        last: recovery.batches.last().map_or(0, |batch| batch.number),
        torn: recovery.torn.then(|| (file(next.pass), next.offset)),
    }
}

impl StoreView {
    /// Names of the devices by their numbers.
    pub(super) fn device_names(&self, findings: &mut Findings) -> BTreeMap<u16, String> {
        let mut names = BTreeMap::new();
        self.scan(rows::DEVICE_PREFIX, findings, &mut |key, row, findings| match (
            rows::parse_device_key(key),
            std::str::from_utf8(row),
        ) {
            (Ok(id), Ok(name)) => drop(names.insert(id, name.to_string())),
            _ => findings.add(Finding::Row { key: key.to_vec() }),
        });
        names
    }

    fn replica_rows(&self, findings: &mut Findings) -> BTreeMap<ReplicaId, ReplicaRow> {
        let mut replicas = BTreeMap::new();
        self.scan(rows::REPLICA_PREFIX, findings, &mut |key, row, findings| match (
            rows::parse_replica_key(key),
            ReplicaRow::decode(row),
        ) {
            (Ok(id), Ok(row)) => drop(replicas.insert(id, row)),
            _ => findings.add(Finding::Row { key: key.to_vec() }),
        });
        replicas
    }

    /// Calls `each` with the rows under a prefix, as far as they can be read.
    pub(super) fn scan(&self, prefix: &[u8], findings: &mut Findings, each: EachRow<'_>) {
        let scanned = self.catalog.scan(prefix, &mut |key, row| {
            each(key, row, findings);
            Ok(())
        });
        if let Err(error) = scanned {
            findings.add(Finding::Catalog(error));
        }
    }

    /// A shard's journal, put together as recovery does.
    fn journal(
        &self,
        shard: usize,
        rows: &BTreeMap<ReplicaId, ReplicaRow>,
        findings: &mut Findings,
    ) -> Recovery {
        let from = journal_from(&self.catalog, shard).unwrap_or_else(|error| {
            findings.add(Finding::Catalog(error));
            None
        });
        let tag = tag(self.marker.store, shard);
        let mut keep =
            |record: Record| ReplayedLog::needs(&record, rows).then(|| without_payload(record));
        let files = self.journal_files(shard, !rows.is_empty(), findings);
        let read = |file: Option<Bytes>| file.map_or(Scan::default(), |f| scan(&f, tag, &mut keep));
        let recovery = recover(files.map(read).collect(), from);
        for gap in &recovery.gaps {
            let file = self.journal_file(shard, gap.pass);
            let offset = gap.offset;
            let first = gap.first;
            let last = gap.last;
            findings.add(Finding::Gap { file, offset, first, last });
        }
        recovery
    }

    /// Reads each journal file in turn, yielding `None` if it is unreadable. A shard with replicas must have
    /// at least one.
    fn journal_files<'a>(
        &'a self,
        shard: usize,
        used: bool,
        findings: &'a mut Findings,
    ) -> impl Iterator<Item = Option<Bytes>> + 'a {
        let names = self.journal.list().unwrap_or_else(|error| {
            findings.add(Finding::Journal { file: "journal".to_string(), error });
            Vec::new()
        });
        let names: BTreeSet<String> = names.into_iter().collect();
        let files = count_files(shard, &names).max(usize::from(used));
        (0..files).map(move |file| {
            let file = file_name(shard, file);
            if !names.contains(&file) {
                findings.add(Finding::NoJournal { file });
                return None;
            }
            let (bytes, error) = match read(&*self.journal, &file) {
                Ok((bytes, unreadable)) => (Some(bytes), unreadable.map(|all| all.error)),
                Err(error) => (None, Some(error)),
            };
            if let Some(error) = error {
                findings.add(Finding::Journal { file, error });
            }
            bytes
        })
    }

    /// Name of the file of a pass.
    fn journal_file(&self, shard: usize, pass: u64) -> String {
        let names = self.journal.list().unwrap_or_default().into_iter().collect();
        let files = count_files(shard, &names).max(1);
        file_name(shard, (pass % files as u64) as usize)
    }
}

/// How many files a journal has, counting those that are missing below the last.
fn count_files(shard: usize, names: &BTreeSet<String>) -> usize {
    let first = file_name(shard, 0);
    let prefix = first.strip_suffix('0').expect("it ends with the file's number");
    let numbers = names.iter().filter_map(|name| name.strip_prefix(prefix)?.parse().ok());
    numbers.max().map_or(0, |last: usize| last + 1)
}

fn read(disk: &dyn Disk, name: &str) -> Result<(Bytes, Option<Unreadable>), DiskError> {
    read_file(&*disk.open(name, Mode::Direct)?)
}

/// Drops a record's payload to save memory, keeping the checksums of a payload stored in a slot. Blocks
/// of a version table or a block index are kept.
fn without_payload(mut record: Record) -> Record {
    if let Record::Entry { entry, slot, .. } = &mut record
        && let Change::Write { extent, data } = &mut entry.change
    {
        let is_list = super::versions::is_list(extent.chunks().start);
        data.data = if is_list { Bytes::copy_from_slice(&data.data) } else { Bytes::new() };
        if slot.is_none() {
            data.sums = Bytes::new();
        }
    }
    record
}
