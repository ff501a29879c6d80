//! Adapts a disk to the I/O traits of the standard library.

use std::{
    fmt,
    io::{self, Read, Seek, SeekFrom, Write},
};

use tidewater_proto::geometry::SECTOR_BYTES;

use super::Disk;
use crate::device::BlockDevice;

/// Longest transfer per call, which bounds the buffers.
const TRANSFER_BYTES_MAX: u64 = 4 << 20;

/// Reads, writes and seeks in a [`Disk`] as in a file of fixed size, at any alignment.
///
/// Each call waits for the device, so wrap the cursor in a `BufReader` or `BufWriter` for small transfers.
/// [`flush`](Write::flush) makes the writes durable. At the end of the disk, reads and writes return 0.
///
/// A write that covers part of a 512-byte sector reads the sector first. It can therefore undo a concurrent write to
/// the same sector through another handle.
pub struct Cursor<D> {
    disk: Disk<D>,
    position: u64,
}

impl<D: BlockDevice> Cursor<D> {
    /// Creates a cursor at the start of `disk`.
    pub fn new(disk: Disk<D>) -> Self {
        Self { disk, position: 0 }
    }

    /// Returns the disk, for example to close it.
    pub fn into_inner(self) -> Disk<D> {
        self.disk
    }

    /// The number of bytes that the next call transfers, out of `wanted`.
    fn transfer_len(&self, wanted: usize) -> usize {
        // A long transfer ends at a sector boundary, so that the next one is aligned.
        let longest = TRANSFER_BYTES_MAX - self.position % SECTOR_BYTES;
        let left = self.disk.info().size_bytes.saturating_sub(self.position);
        wanted.min(left.min(longest) as usize)
    }
}

impl<D: BlockDevice> Read for Cursor<D> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.transfer_len(buf.len());
        if len > 0 {
            self.disk.read_into(self.position, &mut buf[..len])?;
            self.position += len as u64;
        }
        Ok(len)
    }
}

impl<D: BlockDevice> Write for Cursor<D> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let len = self.transfer_len(buf.len());
        if len > 0 {
            self.disk.write_from(self.position, &buf[..len])?;
            self.position += len as u64;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(self.disk.flush()?)
    }
}

impl<D: BlockDevice> Seek for Cursor<D> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.disk.info().size_bytes.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        let invalid = "cannot seek to a negative or overflowing position";
        self.position =
            position.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, invalid))?;
        Ok(self.position)
    }
}

impl<D: BlockDevice> fmt::Debug for Cursor<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cursor")
            .field("disk", &self.disk)
            .field("position", &self.position)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BlockError, Kind, MemDevice, Outcome};

    fn cursor(size_bytes: u64) -> Cursor<MemDevice> {
        Cursor::new(Disk::new(MemDevice::new(size_bytes)).expect("a runtime"))
    }

    fn contents(cursor: &mut Cursor<MemDevice>) -> Vec<u8> {
        let mut all = Vec::new();
        cursor.rewind().and_then(|()| cursor.read_to_end(&mut all)).expect("read");
        all
    }

    #[test]
    fn writes_at_any_alignment_keep_the_surrounding_bytes() {
        const EDGES: [usize; 9] = [0, 1, 100, 511, 512, 513, 1024, 1500, 4096];
        let mut cursor = cursor(4096);
        for (i, start) in EDGES.into_iter().enumerate() {
            for end in EDGES.into_iter().skip(i) {
                let mut expected: Vec<u8> = (0..4096_usize).map(|at| (at % 251) as u8).collect();
                cursor.rewind().and_then(|()| cursor.write_all(&expected)).expect("filled");
                expected[start..end].fill(255);
                cursor.seek(SeekFrom::Start(start as u64)).expect("in range");
                cursor.write_all(&expected[start..end]).expect("written");
                assert_eq!(cursor.stream_position().expect("known"), end as u64);
                assert!(contents(&mut cursor) == expected, "{start}..{end}");
            }
        }
    }

    #[test]
    fn transfers_are_bounded_and_stop_at_the_end() {
        let size_bytes = TRANSFER_BYTES_MAX + 4096;
        let mut cursor = cursor(size_bytes);
        let ones = vec![1; size_bytes as usize];
        cursor.seek(SeekFrom::Start(3)).expect("in range");
        assert_eq!(cursor.write(&ones).expect("written") as u64, TRANSFER_BYTES_MAX - 3);
        assert_eq!(cursor.write_all(&ones).expect_err("too long").kind(), io::ErrorKind::WriteZero);
        assert_eq!(cursor.seek(SeekFrom::End(-2)).expect("in range"), size_bytes - 2);
        assert_eq!(cursor.read(&mut [0; 8]).expect("read"), 2);
        cursor.seek(SeekFrom::Start(u64::MAX)).expect("past the end");
        assert_eq!(cursor.read(&mut [0; 8]).expect("at the end"), 0);
        for to in [SeekFrom::Current(1), SeekFrom::End(i64::MIN)] {
            assert_eq!(cursor.seek(to).expect_err("invalid").kind(), io::ErrorKind::InvalidInput);
        }
    }

    #[test]
    fn an_io_error_keeps_the_outcome() {
        let error = io::Error::from(BlockError::in_doubt(Kind::NoSpace, 0, 512));
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(error.downcast::<BlockError>().expect("wrapped").outcome, Outcome::Unknown);
    }
}
