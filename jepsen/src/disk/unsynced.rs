//! Tracks the data of one file that a power cut may lose.
//!
//! Writes reach the backing file immediately, and each sector's old contents are kept until a sync. A power
//! cut chooses the old or new contents per sector.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt as _};

use rand::{Rng as _, rngs::StdRng};

use super::Keep;

/// Size of an atomic disk write, in bytes.
pub(super) const SECTOR: u64 = 512;

/// A sector's durable contents. `None` means zeroes or past the end of the file.
type Old = Option<Box<[u8; SECTOR as usize]>>;

/// Numbers of unsynced sectors lost and kept in a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fate {
    pub(super) lost: u64,
    pub(super) kept: u64,
}

/// Changes of a file since it was last synced.
#[derive(Debug)]
pub(super) struct Unsynced {
    file: File,
    /// Durable length of the file.
    len: u64,
    old: BTreeMap<u64, Old>,
    /// Sectors dropped by a failed sync. They become durable only if rewritten and synced again.
    given_up: BTreeMap<u64, Old>,
}

impl Unsynced {
    /// Starts tracking a file whose current contents are durable.
    pub(super) fn of(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let (old, given_up) = Default::default();
        Ok(Self { file, len, old, given_up })
    }

    /// A file that is not on the disk yet.
    pub(super) fn fresh(file: File) -> Self {
        let (old, given_up) = Default::default();
        Self { file, len: 0, old, given_up }
    }

    /// Saves the old contents of a range that is about to be overwritten or truncated.
    pub(super) fn before(&mut self, offset: u64, len: u64) -> io::Result<()> {
        for sector in sectors(offset, len) {
            if let Some(old) = self.given_up.remove(&sector) {
                self.old.insert(sector, old);
            } else if !self.old.contains_key(&sector) {
                let old = self.read(sector)?;
                self.old.insert(sector, old);
            }
        }
        Ok(())
    }

    /// Saves the contents that truncating to `len` would remove.
    pub(super) fn before_truncate(&mut self, len: u64) -> io::Result<()> {
        let now = self.file.metadata()?.len();
        // Data past the durable length need not be saved.
        let end = now.min(self.len.next_multiple_of(SECTOR));
        if len < end { self.before(len, end - len) } else { Ok(()) }
    }

    fn read(&self, sector: u64) -> io::Result<Old> {
        let at = sector * SECTOR;
        if at >= self.len {
            return Ok(None);
        }
        let mut bytes = Box::new([0; SECTOR as usize]);
        let mut filled = 0;
        while filled < bytes.len() {
            match self.file.read_at(&mut bytes[filled..], at + filled as u64)? {
                0 => break,
                some => filled += some,
            }
        }
        Ok(bytes.iter().any(|&byte| byte != 0).then_some(bytes))
    }

    /// Marks the pending writes and the length as durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.old.clear();
        self.len = self.file.metadata()?.len();
        Ok(())
    }

    /// Marks one write as durable, including any growth of the file.
    pub(super) fn sync_range(&mut self, offset: u64, len: u64) {
        for sector in sectors(offset, len) {
            self.old.remove(&sector);
        }
        self.len = self.len.max(offset + len);
    }

    /// Records a failed sync, after which later syncs skip the dirty sectors.
    pub(super) fn give_up(&mut self) {
        let mut old = std::mem::take(&mut self.old);
        old.append(&mut self.given_up);
        self.given_up = old;
    }

    /// Whether the file has no unsynced changes.
    pub(super) fn is_durable(&self) -> io::Result<bool> {
        let same_len = self.file.metadata()?.len() == self.len;
        Ok(same_len && self.old.is_empty() && self.given_up.is_empty())
    }

    /// Applies a power cut, reverting sectors according to `keep`.
    pub(super) fn cut(mut self, keep: Keep, random: &mut StdRng) -> io::Result<Fate> {
        self.give_up();
        let written = self.file.metadata()?.len();
        let mut fate = Fate::default();
        for (sector, old) in std::mem::take(&mut self.given_up) {
            if keep.draw(random) {
                fate.kept += 1;
                continue;
            }
            fate.lost += 1;
            let bytes = old.as_deref().unwrap_or(&[0; SECTOR as usize]);
            self.file.write_all_at(bytes, sector * SECTOR)?;
        }
        // The length persists independently of the data, so a file may end in unwritten zeroes.
        let len = if keep.draw(random) { written } else { self.len };
        self.file.set_len(len)?;
        Ok(fate)
    }
}

impl Keep {
    fn draw(self, random: &mut StdRng) -> bool {
        match self {
            Self::None => false,
            Self::Half => random.random(),
            Self::All => true,
        }
    }
}

fn sectors(offset: u64, len: u64) -> std::ops::Range<u64> {
    offset / SECTOR..(offset + len).div_ceil(SECTOR)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn file(sectors: &[u8]) -> File {
        let file = tempfile::tempfile().expect("a file");
        for (at, byte) in (0..).zip(sectors) {
            file.write_all_at(&[*byte; SECTOR as usize], at * SECTOR).expect("written");
        }
        file
    }

    fn write(unsynced: &mut Unsynced, sector: u64, byte: u8) {
        let offset = sector * SECTOR;
        let bytes = [byte; SECTOR as usize];
        unsynced.before(offset, SECTOR).expect("kept");
        unsynced.file.write_all_at(&bytes, offset).expect("written");
    }

    fn content(file: &File) -> Vec<u8> {
        let len = file.metadata().expect("a length").len();
        let byte = |at| {
            let mut bytes = [0; SECTOR as usize];
            file.read_exact_at(&mut bytes, at * SECTOR).expect("read");
            assert!(bytes.iter().all(|byte| *byte == bytes[0]), "sectors are whole");
            bytes[0]
        };
        (0..len / SECTOR).map(byte).collect()
    }

    /// Applies `change` to a file with sectors 1, 2, 3, cuts the power and returns the contents.
    fn after(keep: Keep, change: impl FnOnce(&mut Unsynced)) -> Vec<u8> {
        let file = file(&[1, 2, 3]);
        let copy = file.try_clone().expect("a handle");
        let mut unsynced = Unsynced::of(file).expect("a length");
        change(&mut unsynced);
        unsynced.cut(keep, &mut StdRng::seed_from_u64(5)).expect("cut");
        content(&copy)
    }

    #[test]
    fn a_power_loss_reverts_only_unsynced_writes() {
        let change = |file: &mut Unsynced| {
            write(file, 0, 7);
            file.sync().expect("synced");
            write(file, 1, 8);
            write(file, 3, 9);
        };
        assert_eq!(after(Keep::None, change), [7, 2, 3]);
        assert_eq!(after(Keep::All, change), [7, 8, 3, 9]);
    }

    #[test]
    fn a_power_loss_that_keeps_half_of_the_unsynced_data_tears_a_write() {
        let kept = after(Keep::Half, |file| (0..64).for_each(|sector| write(file, sector, 9)));
        let new = kept.iter().map(|byte| usize::from(*byte == 9)).sum::<usize>();
        assert!((16..48).contains(&new), "{kept:?}");
    }

    #[test]
    fn a_range_sync_persists_only_its_own_range() {
        let kept = after(Keep::None, |file| {
            write(file, 0, 7);
            write(file, 3, 9);
            file.sync_range(3 * SECTOR, SECTOR);
        });
        assert_eq!(kept, [1, 2, 3, 9]);
    }

    #[test]
    fn a_power_loss_reverts_an_unsynced_truncation() {
        let cut_off = |file: &mut Unsynced| {
            file.before_truncate(SECTOR).expect("kept");
            file.file.set_len(SECTOR).expect("cut off");
        };
        assert_eq!(after(Keep::None, cut_off), [1, 2, 3]);
        let synced = |file: &mut Unsynced| {
            cut_off(file);
            file.sync().expect("synced");
        };
        assert_eq!(after(Keep::None, synced), [1]);
    }

    #[test]
    fn a_sync_after_a_failed_one_does_not_make_its_writes_durable() {
        let kept = after(Keep::None, |file| {
            write(file, 0, 7);
            write(file, 1, 8);
            file.give_up();
            write(file, 1, 9);
            file.sync().expect("synced");
        });
        assert_eq!(kept, [1, 9, 3], "what was written again is durable");
    }
}
