//! Checks the catalog's references to slots.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::ReplicaId;

use super::{ChunkName, DeviceSeen, Finding, Findings, Report, StoreView, survey::Survey};
use crate::store::{
    catalog::rows::{self, ChunkRow, Owner, Place},
    device::{DeviceOpenError, SlotFile},
};

/// The first chunk that refers to a slot, and the slot's reference count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) chunk: ChunkName,
    pub(super) owner: Owner,
    /// Number of rows that use this as their own slot.
    pub(super) rows: u32,
    /// Whether the slot is used as a mixed slot.
    pub(super) mixed: bool,
}

impl Holder {
    pub(super) fn is_used(&self) -> bool {
        self.rows > 0 || self.mixed
    }
}

const NOBODY: Holder = Holder {
    chunk: ChunkName { replica: ReplicaId(0), chunk: 0 },
    owner: Owner::Volume,
    rows: 0,
    mixed: false,
};

/// A device whose slots can be read.
#[derive(Debug)]
pub(super) struct SlotsOf {
    pub(super) name: String,
    pub(super) file: SlotFile,
    /// By slot.
    pub(super) holders: Vec<Holder>,
}

/// All devices that can be read.
#[derive(Debug, Default)]
pub(super) struct SlotTable {
    pub(super) devices: BTreeMap<u16, SlotsOf>,
}

impl SlotTable {
    /// Counts the references to each slot and compares them with the stored counts.
    pub(super) fn take(view: &StoreView, survey: &Survey, report: &mut Report) -> Self {
        let mut table = Self::default();
        let mut unreadable = BTreeMap::new();
        for (&id, name) in &survey.device_names {
            match SlotsOf::open(view, id, name) {
                Ok(slots) => drop(table.devices.insert(id, slots)),
                Err(error) => drop(unreadable.insert(id, error)),
            }
        }
        let wanted = table.count(view, survey, report);
        for (device, error) in unreadable {
            // A device without chunks may legitimately have been removed.
            if wanted.contains(&device) {
                let device = survey.device_names[&device].clone();
                report.findings.add(Finding::Device { device, error });
            }
        }
        table.compare(view, &mut report.findings);
        report.devices = table.seen(survey);
        table
    }

    /// The holder of a slot, if there is such a slot.
    pub(super) fn holder(&self, place: Place) -> Option<&Holder> {
        self.devices.get(&place.device)?.holders.get(place.slot as usize)
    }

    /// Counts the rows that name each slot. Returns the devices that are named and cannot be read.
    fn count(&mut self, view: &StoreView, survey: &Survey, report: &mut Report) -> BTreeSet<u16> {
        let mut wanted = BTreeSet::new();
        let copies: BTreeMap<_, _> =
            report.copies.iter().enumerate().map(|(i, copy)| (copy.replica, i)).collect();
        let copy_reports = &mut report.copies;
        chunks(view, &mut report.findings, true, &mut |chunk, owner, row, findings| {
            match copies.get(&chunk.replica) {
                Some(&i) => copy_reports[i].chunks += u64::from(row.place.is_some()),
                None => findings.add(Finding::NoCopy { chunk }),
            }
            let Some(Place { device, slot }) = row.place else { return };
            let Some(slots) = self.devices.get_mut(&device) else {
                if survey.device_names.contains_key(&device) {
                    wanted.insert(device);
                } else {
                    findings.add(Finding::NoDevice { chunk, device });
                }
                return;
            };
            match slots.holders.get_mut(slot as usize) {
                Some(holder) if holder.rows > 0 => holder.rows += 1,
                Some(holder) => *holder = Holder { chunk, owner, rows: 1, ..*holder },
                None => findings.add(slots.no_slot(chunk, slot)),
            }
            for (_, spot) in &row.away {
                match slots.holders.get_mut(spot.slot as usize) {
                    Some(holder) => holder.mixed = true,
                    None => findings.add(slots.no_slot(chunk, spot.slot)),
                }
            }
        });
        wanted
    }

    fn compare(&self, view: &StoreView, findings: &mut Findings) {
        chunks(view, findings, false, &mut |chunk, _, row, findings| {
            let Some(place) = row.place else { return };
            let Some(holder) = self.holder(place) else { return };
            if holder.rows != row.references {
                let device = self.devices[&place.device].name.clone();
                let slot = place.slot;
                let counted = row.references;
                let found = holder.rows;
                findings.add(Finding::References { chunk, device, slot, counted, found });
            }
        });
    }

    fn seen(&self, survey: &Survey) -> Vec<DeviceSeen> {
        let seen = |(id, name): (&u16, &String)| {
            let slots = self.devices.get(id);
            let used = slots.map_or(0, |s| s.holders.iter().filter(|h| h.is_used()).count() as u32);
            DeviceSeen { name: name.clone(), slots: slots.map_or(0, |s| s.file.slots), used }
        };
        survey.device_names.iter().map(seen).collect()
    }
}

impl SlotsOf {
    fn no_slot(&self, chunk: ChunkName, slot: u32) -> Finding {
        Finding::NoSlot { chunk, device: self.name.clone(), slot, slots: self.file.slots }
    }

    fn open(view: &StoreView, id: u16, name: &str) -> Result<Self, DeviceOpenError> {
        let missing = || DeviceOpenError::Missing { device: name.to_string() };
        let disk = view.devices.get(name).ok_or_else(missing)?;
        let file = SlotFile::open(&**disk, name, id, view.marker.store)?;
        let holders = vec![NOBODY; file.slots as usize];
        Ok(Self { name: name.to_string(), file, holders })
    }
}

type EachChunk<'a> = &'a mut dyn FnMut(ChunkName, Owner, ChunkRow, &mut Findings);

/// Calls `each` with the rows of chunks; malformed ones are a finding if `reports_malformed`.
fn chunks(view: &StoreView, findings: &mut Findings, reports_malformed: bool, each: EachChunk<'_>) {
    view.scan(rows::CHUNK_PREFIX, findings, &mut |key, row, findings| match (
        rows::parse_chunk_key(key),
        ChunkRow::decode(row),
    ) {
        (Ok((replica, chunk, owner)), Ok(row)) if row.owner == owner => {
            each(ChunkName { replica, chunk }, owner, row, findings);
        }
        _ if reports_malformed => findings.add(Finding::Row { key: key.to_vec() }),
        _ => {}
    });
}
