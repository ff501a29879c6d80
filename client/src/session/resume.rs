//! The file with which one process continues the attachment of another; see [`Open::resumable`](crate::Open::resumable).
//!
//! The file holds little-endian 64-bit words. The first three are the attachment's random key and the number of the
//! latest attach request, or zeroes before the first attach has succeeded. Each further three are the segment, epoch and
//! sequence of writes that await a flush, or zeroes.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt as _, sync::Arc};

use tidewater_proto::ids::{Epoch, Position, Sequence};

use crate::open::Intent;

const ROW_BYTES: usize = 24;

type Row = [u64; 3];

#[derive(Debug)]
pub(super) struct ResumeFile {
    file: Arc<File>,
    header: Row,
    /// The row and the sequence of each segment and epoch with unflushed writes.
    rows: BTreeMap<(u32, Epoch), (u64, Sequence)>,
    free: Vec<u64>,
}

impl ResumeFile {
    /// Reads the file, and takes the next request number.
    pub(super) fn open(file: Arc<File>) -> io::Result<Self> {
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let rows = bytes.as_chunks::<8>().0.as_chunks::<3>().0;
        let mut rows = rows.iter().map(|row| row.map(u64::from_le_bytes));
        let header = match rows.next() {
            Some([high, low, number]) if number > 0 => [high, low, number + 1],
            _ => [rand::random(), rand::random(), 1],
        };
        let mut this = Self { file, header, rows: BTreeMap::new(), free: Vec::new() };
        for (row @ [segment, epoch, sequence], index) in rows.zip(1..) {
            if row == [0; 3] {
                this.free.push(index);
            } else {
                this.rows.insert((segment as u32, Epoch(epoch)), (index, Sequence(sequence)));
            }
        }
        // No request number may be used twice, and the space for the header must exist before the attachment does.
        this.write(0, if this.resumes() { header } else { [0; 3] })?;
        Ok(this)
    }

    /// Whether an earlier process has attached the volume.
    pub(super) fn resumes(&self) -> bool {
        self.header[2] > 1
    }

    /// The id of this process's attach request. The meta nodes order the ids of one key as text.
    fn request(&self) -> String {
        let [high, low, number] = self.header;
        format!("{high:016x}{low:016x}/{number:020}")
    }

    pub(super) fn intent(&self) -> Intent {
        (if self.resumes() { Intent::Resume } else { Intent::Resumable })(self.request())
    }

    pub(super) fn attached(&self) -> io::Result<()> {
        self.write(0, self.header)
    }

    fn write(&self, index: u64, row: Row) -> io::Result<()> {
        self.file.write_all_at(row.map(u64::to_le_bytes).as_flattened(), index * ROW_BYTES as u64)
    }

    pub(super) fn unflushed(&self) -> Vec<(u32, Position)> {
        let rows = self.rows.iter();
        rows.map(|(&(segment, epoch), &(_, sequence))| (segment, Position { epoch, sequence }))
            .collect()
    }

    /// Records a write before its caller learns that it is acknowledged.
    pub(super) fn acknowledged(&mut self, segment: u32, at: Position) -> io::Result<()> {
        let key = (segment, at.epoch);
        let index = match self.rows.get(&key) {
            Some(&(_, sequence)) if sequence >= at.sequence => return Ok(()),
            Some(&(index, _)) => index,
            None => self.free.last().copied().unwrap_or(self.rows.len() as u64 + 1),
        };
        self.write(index, [segment.into(), at.epoch.0, at.sequence.0])?;
        self.free.pop_if(|free| *free == index);
        self.rows.insert(key, (index, at.sequence));
        Ok(())
    }

    pub(super) fn flushed(&mut self, segment: u32, at: Position) {
        // A row that stays only costs the next process a flush.
        if let Some(&(index, sequence)) = self.rows.get(&(segment, at.epoch))
            && sequence <= at.sequence
            && self.write(index, [0; 3]).is_ok()
        {
            self.rows.remove(&(segment, at.epoch));
            self.free.push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::{super::unflushed::Unflushed, *};

    #[test]
    fn each_process_inherits_the_key_and_exactly_the_unflushed_writes() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let mut random = StdRng::seed_from_u64(1);
        assert!(!ResumeFile::open(Arc::clone(&file)).unwrap().resumes());
        let mut current = ResumeFile::open(Arc::clone(&file)).unwrap();
        assert!(!current.resumes(), "the first attach has failed");
        current.attached().unwrap();
        let mut model = Unflushed::default();
        for _ in 0..200 {
            for _ in 0..random.random_range(0..12) {
                let segment = random.random_range(0..4);
                let epoch = Epoch(random.random_range(1..3));
                let at = Position { epoch, sequence: Sequence(random.random_range(1..9)) };
                if random.random_bool(0.5) {
                    model.acknowledged(segment, at);
                    current.acknowledged(segment, at).unwrap();
                } else {
                    model.settled(segment, at);
                    current.flushed(segment, at);
                }
            }
            let next = ResumeFile::open(Arc::clone(&file)).unwrap();
            assert!(next.resumes() && next.request() > current.request());
            assert_eq!(next.request()[..33], current.request()[..33]);
            assert_eq!(next.unflushed(), model.owed());
            current = next;
        }
    }
}
