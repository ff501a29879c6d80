//! File operations on the backing directory, with faults applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use rustix::{
    fs::{FallocateFlags, Mode, OFlags, Stat},
    io::Errno,
};

use super::{
    Access, Class, Effect, Keep, Lost,
    class::device_of,
    deferred::When,
    namespace::Names,
    rule::Rules,
    tree::Tree,
    unsynced::{SECTOR, Unsynced},
};

/// The distance in bytes by which a misdirected write misses its offset.
const MISDIRECTED_BYTES: u64 = 4096;

/// An open file.
#[derive(Debug)]
struct Handle {
    file: File,
    inode: u64,
    class: Class,
    device: Option<u8>,
}

/// The stages of a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// Nothing more becomes durable, and replies to changes are held.
    Fading,
    /// Every change fails, so that killed processes can exit.
    Off,
}

/// All state of a mounted disk. The FUSE thread and the fault injector share it under one lock.
#[derive(Debug)]
pub(super) struct DiskState {
    pub(super) tree: Tree,
    pub(super) rules: Rules,
    pub(super) random: StdRng,
    names: Names,
    handles: BTreeMap<u64, Handle>,
    next_handle: u64,
    unsynced: BTreeMap<u64, Unsynced>,
    /// Corrupted (inode, sector) pairs that have not been overwritten.
    corrupted: BTreeSet<(u64, u64)>,
    /// Number of reads that covered a corrupt sector.
    corrupt_reads: u64,
    /// The space that deletions have freed while the file system is full.
    freed_bytes: u64,
    pub(super) power: Power,
    /// When the throttled writes so far will have finished.
    busy_until: Instant,
}

/// The sync that `O_DSYNC` adds to a write, and any fault that applies to it.
#[derive(Clone, Copy)]
struct Durability {
    wanted: bool,
    effect: Option<Effect>,
}

/// An operation's result and when to reply with it.
type Timed<T> = (io::Result<T>, When);

impl DiskState {
    pub(super) fn new(root: &OwnedFd, trash: OwnedFd, seed: u64) -> io::Result<Self> {
        Ok(Self {
            tree: Tree::new(root.try_clone()?),
            names: Names::new(root.try_clone()?, trash),
            rules: Rules::default(),
            random: StdRng::seed_from_u64(seed),
            handles: BTreeMap::new(),
            next_handle: 1,
            unsynced: BTreeMap::new(),
            corrupted: BTreeSet::new(),
            corrupt_reads: 0,
            freed_bytes: 0,
            power: Power::On,
            busy_until: Instant::now(),
        })
    }

    fn judge(&mut self, access: Access, class: Class) -> Option<Effect> {
        self.rules.judge(access, class, &mut self.random)
    }

    /// The free space, if a rule has filled the file system.
    pub(super) fn space_left(&mut self) -> Option<u64> {
        let left = self.judge(Access::Grow, Class::Other).map(|_| self.freed_bytes);
        self.freed_bytes = left.unwrap_or(0);
        left
    }

    fn free(&mut self, bytes: u64) {
        self.freed_bytes = self.space_left().map_or(0, |left| left + bytes);
    }

    /// How much of a range is not allocated yet. Assumes that the file's allocated blocks are at its start.
    fn growth(&self, handle: u64, offset: u64, len: u64) -> io::Result<u64> {
        let allocated = self.handle(handle)?.file.metadata()?.blocks() * 512;
        Ok((offset + len).saturating_sub(allocated).min(len))
    }

    /// Deducts `needed` bytes from the free space.
    fn consume(&mut self, needed: u64) -> io::Result<()> {
        if needed > 0
            && let Some(left) = self.space_left()
        {
            self.freed_bytes = left.checked_sub(needed).ok_or(Errno::NOSPC)?;
        }
        Ok(())
    }

    /// When to reply to a change, given its fault and the power state.
    fn when(&self, effect: Option<Effect>) -> When {
        match effect {
            _ if self.power == Power::Fading => When::Held,
            _ if self.power == Power::Off => When::Never,
            Some(Effect::Hang) => When::Held,
            Some(Effect::Delay(time)) => When::After(time),
            _ => When::Now,
        }
    }

    // ---------- names ----------

    /// Creates a file where there is none, and opens it.
    pub(super) fn create(
        &mut self,
        directory: u64,
        name: &OsStr,
        mode: u32,
        exclusive: bool,
    ) -> io::Result<(Stat, u64)> {
        let path = self.tree.path(directory, name)?;
        if let Some(Effect::Fail(errno)) = self.judge(Access::Write, Class::of(&path)) {
            return Err(io::Error::from_raw_os_error(errno));
        }
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
        let created =
            rustix::fs::openat(self.tree.fd(directory)?, name, flags, Mode::from_raw_mode(mode));
        let is_new = match created {
            Ok(_) => true,
            Err(Errno::EXIST) if !exclusive => false,
            Err(error) => return Err(error.into()),
        };
        let stat = self.tree.look_up(directory, name)?;
        if is_new {
            self.names.named(directory, stat.st_ino, path);
            self.unsynced.insert(stat.st_ino, Unsynced::fresh(self.tree.open(stat.st_ino)?));
        }
        Ok((stat, self.open(stat.st_ino)?))
    }

    pub(super) fn link(&mut self, inode: u64, directory: u64, name: &OsStr) -> io::Result<Stat> {
        let path = self.tree.path(directory, name)?;
        let from = self.tree.link(inode)?;
        let to = self.tree.fd(directory)?;
        rustix::fs::linkat(rustix::fs::CWD, from, to, name, rustix::fs::AtFlags::SYMLINK_FOLLOW)?;
        self.names.named(directory, inode, path);
        self.tree.look_up(directory, name)
    }

    pub(super) fn create_directory(
        &mut self,
        directory: u64,
        name: &OsStr,
        mode: u32,
    ) -> io::Result<Stat> {
        let path = self.tree.path(directory, name)?;
        self.names.create_directory(directory, path, Mode::from_raw_mode(mode))?;
        self.tree.look_up(directory, name)
    }

    pub(super) fn remove_directory(&mut self, directory: u64, name: &OsStr) -> io::Result<()> {
        let path = self.tree.path(directory, name)?;
        self.names.remove_directory(directory, path)
    }

    pub(super) fn remove(&mut self, directory: u64, name: &OsStr) -> io::Result<()> {
        let path = self.tree.path(directory, name)?;
        let inode = self.inode_of(directory, name)?;
        let stat = rustix::fs::statat(
            self.tree.fd(directory)?,
            name,
            rustix::fs::AtFlags::SYMLINK_NOFOLLOW,
        )?;
        self.free(stat.st_blocks as u64 * 512);
        self.names.remove(directory, inode, path)
    }

    pub(super) fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> io::Result<()> {
        let inode = self.inode_of(from.0, from.1)?;
        let before = self.tree.path(from.0, from.1)?;
        let now = self.tree.path(to.0, to.1)?;
        self.names.rename([from.0, to.0], inode, before.clone(), now.clone())?;
        self.tree.renamed(&before, &now);
        Ok(())
    }

    fn inode_of(&self, directory: u64, name: &OsStr) -> io::Result<u64> {
        let flags = rustix::fs::AtFlags::SYMLINK_NOFOLLOW;
        Ok(rustix::fs::statat(self.tree.fd(directory)?, name, flags)?.st_ino)
    }

    // ---------- open files ----------

    pub(super) fn open(&mut self, inode: u64) -> io::Result<u64> {
        let path = &self.tree.node(inode)?.path;
        let class = Class::of(path);
        let device = device_of(path);
        let file = self.tree.open(inode)?;
        let handle = self.next_handle;
        self.next_handle += 1;
        self.handles.insert(handle, Handle { file, inode, class, device });
        Ok(handle)
    }

    pub(super) fn close(&mut self, handle: u64) {
        self.handles.remove(&handle);
    }

    fn handle(&self, handle: u64) -> io::Result<&Handle> {
        self.handles.get(&handle).ok_or_else(|| Errno::BADF.into())
    }

    /// Returns the file's unsynced changes, starting to track them if needed.
    fn unsynced(&mut self, inode: u64) -> io::Result<&mut Unsynced> {
        use std::collections::btree_map::Entry;
        match self.unsynced.entry(inode) {
            Entry::Occupied(there) => Ok(there.into_mut()),
            Entry::Vacant(vacant) => Ok(vacant.insert(Unsynced::of(self.tree.open(inode)?)?)),
        }
    }

    pub(super) fn read(&mut self, handle: u64, offset: u64, len: u32) -> Timed<Vec<u8>> {
        let effect = match self.handle(handle) {
            Ok(at) => {
                let class = at.class;
                let device = at.device;
                self.judge(Access::Read, class)
                    .or_else(|| self.judge(Access::ReadDevice(device?), class))
            }
            Err(error) => return (Err(error), When::Now),
        };
        let when = match effect {
            Some(Effect::Hang) => When::Held,
            Some(Effect::Delay(time)) => When::After(time),
            _ => When::Now,
        };
        if let Some(Effect::Fail(errno)) = effect {
            return (Err(io::Error::from_raw_os_error(errno)), when);
        }
        (self.read_bytes(handle, offset, len, effect == Some(Effect::Flip)), when)
    }

    fn read_bytes(
        &mut self,
        handle: u64,
        offset: u64,
        len: u32,
        flip: bool,
    ) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        let at = self.handle(handle)?;
        let inode = at.inode;
        let mut filled = 0;
        while filled < bytes.len() {
            match at.file.read_at(&mut bytes[filled..], offset + filled as u64)? {
                0 => break,
                some => filled += some,
            }
        }
        bytes.truncate(filled);
        let sectors = offset / SECTOR..(offset + filled as u64).div_ceil(SECTOR);
        let corrupt = self.corrupted.range((inode, sectors.start)..(inode, sectors.end)).count();
        self.corrupt_reads += u64::from(corrupt > 0);
        if flip && !bytes.is_empty() {
            let at = self.random.random_range(0..bytes.len());
            bytes[at] ^= 1 << self.random.random_range(0..8);
        }
        Ok(bytes)
    }

    pub(super) fn write(
        &mut self,
        handle: u64,
        offset: u64,
        data: &[u8],
        durable: bool,
    ) -> Timed<u32> {
        let (class, device) = match self.handle(handle) {
            Ok(at) => (at.class, at.device),
            Err(error) => return (Err(error), When::Now),
        };
        let effect = self
            .judge(Access::Write, class)
            .or_else(|| self.judge(Access::WriteDevice(device?), class));
        let effect = effect.map(|effect| self.throttle(effect, data.len()));
        let sync = if durable { self.judge(Access::Sync, class) } else { None };
        let when = match self.when(effect) {
            When::Now => self.when(sync),
            other => other,
        };
        let done = self.write_bytes(
            handle,
            offset,
            data,
            effect,
            Durability { wanted: durable, effect: sync },
        );
        (done.map(|()| data.len() as u32), when)
    }

    /// Turns a throttle into the delay of one write, which queues behind the earlier ones.
    fn throttle(&mut self, effect: Effect, bytes: usize) -> Effect {
        let Effect::Throttle(bytes_per_second) = effect else { return effect };
        let now = Instant::now();
        let needed = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        self.busy_until = self.busy_until.max(now) + needed;
        Effect::Delay(self.busy_until - now)
    }

    fn write_bytes(
        &mut self,
        handle: u64,
        offset: u64,
        data: &[u8],
        effect: Option<Effect>,
        sync: Durability,
    ) -> io::Result<()> {
        let (inode, class) = self.handle(handle).map(|at| (at.inode, at.class))?;
        let (offset, data) = match effect {
            Some(Effect::Fail(errno)) => return Err(io::Error::from_raw_os_error(errno)),
            Some(Effect::Lose) => return Ok(()),
            Some(Effect::Tear) => {
                (offset, &data[..data.len() / 2 / SECTOR as usize * SECTOR as usize])
            }
            Some(Effect::Misdirect) => (offset + MISDIRECTED_BYTES, data),
            _ => (offset, data),
        };
        let len = data.len() as u64;
        let growth = self.growth(handle, offset, len)?;
        let is_copied = growth < len && self.judge(Access::Overwrite, class).is_some();
        self.consume(if is_copied { len } else { growth })?;
        self.unsynced(inode)?.before(offset, len)?;
        self.handle(handle)?.file.write_all_at(data, offset)?;
        let whole = offset.div_ceil(SECTOR)..(offset + len) / SECTOR;
        self.corrupted.retain(|(of, sector)| *of != inode || !whole.contains(sector));
        match sync.effect {
            Some(Effect::Fail(errno)) => Err(io::Error::from_raw_os_error(errno)),
            Some(Effect::Lie) => Ok(()),
            _ if !sync.wanted || self.power != Power::On => Ok(()),
            _ => {
                self.unsynced(inode)?.sync_range(offset, len);
                self.forget_durable(inode)?;
                self.names.sync(inode)
            }
        }
    }

    pub(super) fn sync(&mut self, handle: u64) -> Timed<()> {
        let (inode, class) = match self.handle(handle) {
            Ok(at) => (at.inode, at.class),
            Err(error) => return (Err(error), When::Now),
        };
        let effect = self.judge(Access::Sync, class);
        (self.sync_file(inode, effect), self.when(effect))
    }

    fn sync_file(&mut self, inode: u64, effect: Option<Effect>) -> io::Result<()> {
        match effect {
            Some(Effect::Fail(errno)) => {
                if let Some(unsynced) = self.unsynced.get_mut(&inode) {
                    unsynced.give_up();
                }
                return Err(io::Error::from_raw_os_error(errno));
            }
            Some(Effect::Lie) => return Ok(()),
            _ if self.power != Power::On => return Ok(()),
            _ => {}
        }
        if let Some(unsynced) = self.unsynced.get_mut(&inode) {
            unsynced.sync()?;
        }
        self.forget_durable(inode)?;
        self.names.sync(inode)
    }

    fn forget_durable(&mut self, inode: u64) -> io::Result<()> {
        if self.unsynced.get(&inode).map(Unsynced::is_durable).transpose()? == Some(true) {
            self.unsynced.remove(&inode);
        }
        Ok(())
    }

    pub(super) fn sync_directory(&mut self, inode: u64) -> Timed<()> {
        let class = match self.tree.node(inode) {
            Ok(node) => Class::of(&node.path),
            Err(error) => return (Err(error), When::Now),
        };
        let effect = self.judge(Access::Sync, class);
        let done = match effect {
            Some(Effect::Fail(errno)) => Err(io::Error::from_raw_os_error(errno)),
            Some(Effect::Lie) => Ok(()),
            _ if self.power != Power::On => Ok(()),
            _ => self.names.sync(inode),
        };
        (done, self.when(effect))
    }

    pub(super) fn truncate(&mut self, inode: u64, len: u64) -> io::Result<()> {
        let file = self.tree.open(inode)?;
        self.unsynced(inode)?.before_truncate(len)?;
        self.free((file.metadata()?.blocks() * 512).saturating_sub(len));
        file.set_len(len)
    }

    /// Implements `fallocate`. Only plain allocation is supported.
    pub(super) fn allocate(
        &mut self,
        handle: u64,
        offset: u64,
        len: u64,
        mode: i32,
    ) -> io::Result<()> {
        let flags = FallocateFlags::from_bits_retain(mode.cast_unsigned());
        if !(flags - FallocateFlags::KEEP_SIZE).is_empty() {
            return Err(Errno::OPNOTSUPP.into());
        }
        let (inode, class) = self.handle(handle).map(|at| (at.inode, at.class))?;
        if let Some(Effect::Fail(errno)) = self.judge(Access::Write, class) {
            return Err(io::Error::from_raw_os_error(errno));
        }
        self.consume(self.growth(handle, offset, len)?)?;
        // Record the durable length before the file grows.
        self.unsynced(inode)?;
        let file = self.handle(handle)?.file.as_fd();
        Ok(rustix::fs::fallocate(file, flags, offset, len)?)
    }

    // ---------- faults ----------

    /// Drops unsynced changes according to `keep` and restores the power.
    pub(super) fn cut(&mut self, keep: Keep) -> io::Result<Lost> {
        let mut lost = Lost::default();
        for unsynced in std::mem::take(&mut self.unsynced).into_values() {
            let fate = unsynced.cut(keep, &mut self.random)?;
            lost.sectors += fate.lost;
            lost.kept += fate.kept;
        }
        lost.names = self.names.cut(keep, &mut self.random)?;
        self.power = Power::On;
        Ok(lost)
    }

    /// Marks a sector as corrupt, so that reads of it are counted.
    pub(super) fn mark_corrupt(&mut self, inode: u64, sector: u64) {
        self.corrupted.insert((inode, sector));
    }

    pub(super) fn corrupt_reads(&self) -> u64 {
        self.corrupt_reads
    }
}
