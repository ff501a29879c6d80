//! Memory that the front end shares: the guest's, and the log of the pages that a migration must send again.
//!
//! The guest can change any byte at any time, so every value is copied once and then checked.

use std::{
    fs::File,
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU16, Ordering},
    },
    time::Duration,
};

use rustix::fs::{SealFlags, fcntl_get_seals};
use tokio::time::Instant;
use vm_memory::{AtomicInteger, FileOffset, MmapRegion, VolatileMemory as _, VolatileSlice};

use super::{fault::Fault, sys};

/// The most memory regions that QEMU uses.
pub(super) const REGIONS_MAX: usize = 512;
/// QEMU replaces a region with several messages while requests run, so a removed region stays usable for this long.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);
/// A multiple of the base page size on every supported architecture.
const MAP_ALIGN_BYTES: u64 = 64 << 10;
/// Guest memory per bit of the log.
const LOG_PAGE_BYTES: u64 = 4096;

/// Fails if `file` can be truncated, after which an access to its mapping would kill the gateway with SIGBUS.
pub(super) fn require_seal(file: &OwnedFd) -> Result<(), Fault> {
    let is_sealed = fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK));
    if is_sealed { Ok(()) } else { Err(Fault::Unsealed) }
}

/// A range of a shared file. It keeps its mapping alive.
#[derive(Clone)]
pub(super) struct Area {
    mapping: Arc<MmapRegion>,
    start: usize,
    len: usize,
}

impl Area {
    pub(super) fn map(file: OwnedFd, offset: u64, len: u64) -> Result<Self, Fault> {
        let file = File::from(file);
        let metadata = file.metadata()?;
        // An access beyond the end of the file would raise SIGBUS.
        let end = offset.checked_add(len).filter(|&end| end <= metadata.len() && len > 0);
        // On hugetlbfs, the block size is the page size.
        let align = metadata.blksize().max(MAP_ALIGN_BYTES);
        let first = offset - offset % align;
        let end = end.ok_or(Fault::Layout)?;
        let size = (end.next_multiple_of(align) - first) as usize;
        let mapping = MmapRegion::from_file(FileOffset::new(file, first), size);
        let mapping = Arc::new(mapping.map_err(io::Error::other)?);
        sys::exclude_from_core_dumps(&mapping)?;
        Ok(Self { mapping, start: (offset - first) as usize, len: len as usize })
    }

    /// The position of a range in the mapping.
    fn position(&self, at: usize, len: usize) -> Result<usize, Fault> {
        if at <= self.len && len <= self.len - at {
            Ok(self.start + at)
        } else {
            Err(Fault::Layout)
        }
    }

    pub(super) fn part(&self, at: usize, len: usize) -> Result<Self, Fault> {
        Ok(Self { mapping: Arc::clone(&self.mapping), start: self.position(at, len)?, len })
    }

    pub(super) fn slice(&self, at: usize, len: usize) -> Result<VolatileSlice<'_>, Fault> {
        self.mapping.get_slice(self.position(at, len)?, len).map_err(|_| Fault::Layout)
    }

    pub(super) fn atomic<T: AtomicInteger>(&self, at: usize) -> Result<&T, Fault> {
        self.mapping.get_atomic_ref(self.position(at, size_of::<T>())?).map_err(|_| Fault::Layout)
    }

    /// Reads a little-endian word, before any later read.
    pub(super) fn load(&self, at: usize) -> Result<u16, Fault> {
        Ok(u16::from_le(self.atomic::<AtomicU16>(at)?.load(Ordering::Acquire)))
    }

    /// Writes a little-endian word, after every earlier write.
    pub(super) fn store(&self, at: usize, value: u16) -> Result<(), Fault> {
        self.atomic::<AtomicU16>(at)?.store(value.to_le(), Ordering::Release);
        Ok(())
    }
}

struct Region {
    /// Descriptors use guest addresses.
    guest_address: u64,
    /// Messages use the addresses of the front end's process.
    user_address: u64,
    area: Area,
    removed_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Memory {
    /// A later region hides an earlier one.
    regions: Vec<Region>,
    pub(super) log: Option<Area>,
    pub(super) is_logging: bool,
}

impl Memory {
    pub(super) fn add(
        &mut self,
        guest_address: u64,
        user_address: u64,
        area: Area,
    ) -> Result<(), Fault> {
        if self.regions.len() >= 2 * REGIONS_MAX {
            self.regions.retain(|region| region.removed_at.is_none());
        }
        if self.regions.len() >= 2 * REGIONS_MAX
            || guest_address.checked_add(area.len as u64).is_none()
        {
            return Err(Fault::Message("too many or too large memory regions"));
        }
        self.regions.push(Region { guest_address, user_address, area, removed_at: None });
        Ok(())
    }

    /// Removes the region at `guest_address`, or all regions.
    pub(super) fn remove(&mut self, guest_address: Option<u64>) {
        for region in &mut self.regions {
            if guest_address.is_none_or(|address| address == region.guest_address) {
                region.removed_at.get_or_insert_with(Instant::now);
            }
        }
    }

    pub(super) fn unmap_removed(&mut self) {
        self.regions
            .retain(|region| region.removed_at.is_none_or(|at| at.elapsed() < REMOVAL_DELAY));
    }

    /// Returns the area that contains `address`, and the position of `address` in that area.
    fn find(&self, address: u64, base: impl Fn(&Region) -> u64) -> Result<(&Area, usize), Fault> {
        for region in self.regions.iter().rev() {
            let at = address.wrapping_sub(base(region)) as usize;
            if at < region.area.len {
                return Ok((&region.area, at));
            }
        }
        Err(Fault::Unmapped(address))
    }

    pub(super) fn user_area(&self, user_address: u64, len: usize) -> Result<Area, Fault> {
        let (area, at) = self.find(user_address, |region| region.user_address)?;
        area.part(at, len)
    }

    /// The longest prefix of a range of guest addresses that lies in one region.
    fn prefix(&self, address: u64, len: usize) -> Result<VolatileSlice<'_>, Fault> {
        let (area, at) = self.find(address, |region| region.guest_address)?;
        area.slice(at, len.min(area.len - at))
    }

    /// Fails unless the entire range is in shared memory.
    pub(super) fn check(&self, mut address: u64, mut len: usize) -> Result<(), Fault> {
        while len > 0 {
            let mapped = self.prefix(address, len)?.len();
            address += mapped as u64;
            len -= mapped;
        }
        Ok(())
    }

    pub(super) fn read(&self, mut address: u64, mut into: &mut [u8]) -> Result<(), Fault> {
        while !into.is_empty() {
            let copied = self.prefix(address, into.len())?.copy_to(into);
            address += copied as u64;
            into = &mut into[copied..];
        }
        Ok(())
    }

    pub(super) fn write(&self, mut address: u64, mut data: &[u8]) -> Result<(), Fault> {
        while !data.is_empty() {
            let target = self.prefix(address, data.len())?;
            target.copy_from(data);
            self.mark_dirty(address, target.len())?;
            address += target.len() as u64;
            data = &data[target.len()..];
        }
        Ok(())
    }

    /// Whether a write now would go unrecorded. On a reconnection during a migration, the log arrives after the rings.
    pub(super) fn awaits_log(&self) -> bool {
        self.is_logging && self.log.is_none()
    }

    /// When a connection breaks, QEMU discards its log without reading the last marks. A device that starts during a
    /// migration cannot know those pages, so it marks all of them.
    pub(super) fn set_log(&mut self, log: Area) -> Result<(), Fault> {
        let may_have_lost_marks = self.awaits_log();
        self.log = Some(log);
        if may_have_lost_marks {
            for region in self.regions.iter().filter(|region| region.removed_at.is_none()) {
                self.mark_dirty(region.guest_address, region.area.len)?;
            }
        }
        Ok(())
    }

    /// Call this after the write. Otherwise QEMU could clear the mark and send the page before it has changed.
    pub(super) fn mark_dirty(&self, address: u64, len: usize) -> Result<(), Fault> {
        if !self.is_logging {
            return Ok(());
        }
        let log = self.log.as_ref().ok_or(Fault::Message("logging is on without a log"))?;
        let end = address.saturating_add(len as u64).div_ceil(LOG_PAGE_BYTES);
        let mut page = address / LOG_PAGE_BYTES;
        while page < end {
            let count = (8 - page % 8).min(end - page);
            let bits = (u8::MAX >> (8 - count)) << (page % 8);
            log.atomic::<AtomicU8>(page as usize / 8)?.fetch_or(bits, Ordering::Release);
            page += count;
        }
        Ok(())
    }
}
