#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates the space that a job takes, and admits it only if that space is neither used nor reserved.

use std::collections::BTreeMap;

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId},
    reason::Reason,
    record::SegmentRecord,
    rpc,
};

use super::{Job, Sources};
use crate::{
    schedule::{
        erasure::{placement::Pool, reports::references, status::largest_base},
        migration::request::usable_bytes,
        roster,
    },
    state::{
        apply::erasure::default_scheme,
        domains::check_scheme,
        outcome::Rejected,
        rows::{ServerRow, VolumeRow},
    },
};

/// A segment frees its fragments only once all its chunks are replicated. This many fragments per server are assumed
/// to belong to unfinished segments when a thaw needs the most space.
const FRAGMENTS_IN_USE: usize = 8;

/// Bytes by server.
pub(crate) type Growth = BTreeMap<ServerId, u64>;

/// The space that a job needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) growth: Growth,
    /// Bytes that fit on none of the servers that could take them.
    pub(super) excess: u64,
}

impl From<Growth> for Demand {
    fn from(growth: Growth) -> Self {
        Self { growth, excess: 0 }
    }
}

pub(super) fn add(sum: &mut Growth, more: impl IntoIterator<Item = (ServerId, u64)>) {
    for (server, bytes) in more {
        let sum = sum.entry(server).or_default();
        *sum = sum.saturating_add(bytes);
    }
}

/// `bytes` times `part / whole`, rounded down.
pub(super) fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))) as u64
}

/// The sum of the jobs' reservations.
pub(crate) fn reserved<'a>(jobs: impl IntoIterator<Item = &'a Job>) -> Growth {
    let mut sum = Growth::new();
    add(&mut sum, jobs.into_iter().flat_map(|job| job.reserved.clone()));
    sum
}

fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

impl Sources<'_> {
    fn available(&self, row: &ServerRow, reserved: &Growth) -> u64 {
        let reserved = reserved.get(&row.id).copied().unwrap_or_default();
        usable_bytes(row, self.overview).saturating_sub(reserved)
    }

    pub(crate) fn used_bytes(&self, row: &ServerRow) -> u64 {
        let working = roster::devices(row, self.overview).iter().filter(|device| !device.failed);
        working.map(|device| device.used_bytes).fold(0, u64::saturating_add)
    }

    /// Fails unless `demand` fits beside the reservations of other jobs. `kind` names the job in the error.
    pub(crate) fn admit(
        &self,
        kind: &str,
        demand: &Demand,
        others: &Growth,
    ) -> Result<(), Rejected> {
        let advice = |reserved: u64| match reserved {
            0 => "free some space or add capacity".to_owned(),
            _ => format!(
                "other jobs have reserved {} MiB, so wait for them (`tidewater job list`), or add capacity",
                mib(reserved)
            ),
        };
        if demand.excess > 0 {
            return Err(Rejected::conflict(format!(
                "not enough space: the {kind} needs {} MiB more than its possible destinations have available; {}",
                mib(demand.excess),
                advice(others.values().sum())
            )).because(Reason::NotEnoughSpace));
        }
        for (server, &needed) in &demand.growth {
            let available =
                self.state.servers.get(server).map_or(0, |row| self.available(row, others));
            if needed > available {
                return Err(Rejected::conflict(format!(
                    "not enough space on {server}: the {kind} needs {} MiB and {} MiB are available; {}",
                    mib(needed),
                    available >> 20,
                    advice(others.get(server).copied().unwrap_or_default())
                )).because(Reason::NotEnoughSpace));
            }
        }
        Ok(())
    }

    /// Fails unless one base of `volume` fits. Each base frees more than it takes, so the others then fit too. An
    /// encode is a way out of a full cluster, and may therefore use the headroom that other jobs leave.
    pub(crate) fn admit_encode(&self, volume: &VolumeRow, others: &Growth) -> Result<(), Rejected> {
        let state = self.state;
        let replicas = volume.replicas;
        let policy = state.erasure.policies.get(&volume.id);
        let scheme = policy.map_or_else(|| default_scheme(replicas), |policy| policy.scheme);
        check_scheme(state, scheme, replicas)?;
        let servers = self.candidates(others);
        let chunks = largest_base(state, self.sizes, volume);
        let placed = Pool::idle(state, &servers).place(scheme, replicas, chunks);
        if placed.is_some() || state.index.placed(volume.id) == 0 {
            return Ok(());
        }
        Err(Rejected::conflict(format!(
            "not enough space: encoding as {scheme} needs {} MiB on each of {} servers; free some \
             space, add capacity, or wait for other jobs (`tidewater job list`)",
            mib(u64::from(scheme.stripes(chunks)) * CHUNK_BYTES),
            scheme.width()
        ))
        .because(Reason::NotEnoughSpace))
    }

    /// The demand of a job that adds chunks to segments of `volume`.
    pub(crate) fn write_demand(
        &self,
        volume: &VolumeRow,
        segments: &[rpc::SegmentGrowth],
        others: &Growth,
    ) -> Demand {
        let mut placed = Growth::new();
        let mut unplaced = Vec::new();
        for &rpc::SegmentGrowth { index, chunks } in segments {
            let chunks = u64::from(chunks);
            if let Some(record) = self.state.segment(SegmentId { volume: volume.id, index }) {
                // A coded chunk that is overwritten becomes a replicated one.
                let bytes = (chunks + chunks.min(self.coded_chunks(record))) * CHUNK_BYTES;
                add(&mut placed, record.members.iter().map(|member| (member.server, bytes)));
            } else {
                unplaced.push(chunks * CHUNK_BYTES);
            }
        }
        self.with_new_segments(volume, placed, &unplaced, others)
    }

    /// The number of chunks that refer to a base of the segment.
    pub(super) fn coded_chunks(&self, record: &SegmentRecord) -> u64 {
        let usage = self.usage.get(&record.segment);
        let bases = record.coding.bases.iter();
        bases.map(|b| u64::from(usage.map_or(b.chunks.len(), |usage| references(usage, b)))).sum()
    }

    /// The most space that thawing these segments takes at any time.
    pub(crate) fn thaw_growth<'r>(
        &self,
        records: impl Iterator<Item = &'r SegmentRecord>,
    ) -> Growth {
        let mut growth = Growth::new();
        let mut fragments = BTreeMap::<_, Vec<u64>>::new();
        for record in records {
            let bytes = self.coded_chunks(record) * CHUNK_BYTES;
            add(&mut growth, record.members.iter().map(|member| (member.server, bytes)));
            for base in &record.coding.bases {
                for fragment in &base.fragments {
                    let bytes = u64::from(base.stripes()) * CHUNK_BYTES;
                    fragments.entry(fragment.server).or_default().push(bytes);
                }
            }
        }
        for (server, mut sizes) in fragments {
            sizes.sort_unstable();
            let freed: u64 = sizes.iter().rev().skip(FRAGMENTS_IN_USE).sum();
            growth.entry(server).and_modify(|bytes| *bytes = bytes.saturating_sub(freed));
        }
        growth
    }
}
