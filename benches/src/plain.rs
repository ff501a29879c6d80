//! The plain copy that a rebuild is compared with: a file of incompressible bytes read and written past the
//! page cache, 1 MiB at a time, and synced at the end.

use std::{
    fs::{self, File, OpenOptions},
    io,
    ops::{Deref, DerefMut},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Instant,
};

use anyhow::{Context, ensure};
use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::fs::OFlags;

/// Size of each read and write.
const PIECE_BYTES: u64 = 1 << 20;
/// Buffer alignment for direct I/O.
const ALIGN_BYTES: usize = 4096;

/// A source file on the measured disk. It is removed together with its directory.
#[derive(Debug)]
pub struct Plain {
    from: PathBuf,
    to: PathBuf,
    bytes: u64,
}

impl Plain {
    /// Writes a file of `bytes`, a multiple of 1 MiB, in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails or is full.
    pub fn lay(directory: &Path, bytes: u64) -> anyhow::Result<Self> {
        ensure!(bytes > 0 && bytes.is_multiple_of(PIECE_BYTES), "{bytes} bytes to be copied");
        let plain =
            Self { from: directory.join("plain-from"), to: directory.join("plain-to"), bytes };
        let mut random = StdRng::seed_from_u64(1);
        let mut piece = Aligned::new();
        let file = direct(&plain.from, OpenOptions::new().write(true).create(true).truncate(true))?;
        for at in (0..bytes).step_by(PIECE_BYTES as usize) {
            random.fill(&mut piece[..]);
            file.write_all_at(&piece, at).with_context(|| plain.from.display().to_string())?;
        }
        file.sync_all()?;
        Ok(plain)
    }

    /// Copies the file at queue depth `depth`. Returns bytes/s, including the final sync.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails or is full.
    pub fn copy(&self, depth: usize) -> anyhow::Result<f64> {
        let begun = Instant::now();
        self.write(depth)?;
        let seconds = begun.elapsed().as_secs_f64();
        fs::remove_file(&self.to)?;
        Ok(self.bytes as f64 / seconds)
    }

    fn write(&self, depth: usize) -> anyhow::Result<()> {
        let from = direct(&self.from, OpenOptions::new().read(true))?;
        let to = direct(&self.to, OpenOptions::new().write(true).create(true).truncate(true))?;
        let next = AtomicU64::new(0);
        thread::scope(|scope| {
            let work = || self.carry(&from, &to, &next);
            let workers: Vec<_> = (0..depth).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("no panic"))
        })
        .with_context(|| self.to.display().to_string())?;
        Ok(to.sync_all()?)
    }

    /// Claims and copies pieces until none remain.
    fn carry(&self, from: &File, to: &File, next: &AtomicU64) -> io::Result<()> {
        let mut piece = Aligned::new();
        loop {
            let at = next.fetch_add(PIECE_BYTES, Ordering::Relaxed);
            if at >= self.bytes {
                return Ok(());
            }
            from.read_exact_at(&mut piece, at)?;
            to.write_all_at(&piece, at)?;
        }
    }
}

fn direct(path: &Path, options: &mut OpenOptions) -> anyhow::Result<File> {
    let flag = OFlags::DIRECT.bits().cast_signed();
    options.custom_flags(flag).open(path).with_context(|| path.display().to_string())
}

/// A buffer aligned for direct I/O.
struct Aligned {
    room: Vec<u8>,
    begin: usize,
}

impl Aligned {
    fn new() -> Self {
        let room = vec![0; PIECE_BYTES as usize + ALIGN_BYTES];
        let begin = room.as_ptr().align_offset(ALIGN_BYTES);
        Self { room, begin }
    }
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.room[self.begin..][..PIECE_BYTES as usize]
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.room[self.begin..][..PIECE_BYTES as usize]
    }
}

#[cfg(test)]
mod tests {
    use tidewater_launcher::ScratchDir;

    use super::*;

    const DEPTHS: [usize; 2] = [1, 4];

    #[test]
    fn a_plain_copy_is_complete_at_any_queue_depth() {
        let directory = ScratchDir::create(None).expect("made");
        let plain = Plain::lay(directory.path(), 5 * PIECE_BYTES).expect("written");
        let read = |path| fs::read(path).expect("read");
        for depth in DEPTHS {
            plain.write(depth).expect("copied");
            assert!(read(&plain.from) == read(&plain.to), "depth {depth}");
            fs::write(&plain.to, "what an earlier copy left").expect("written");
        }
        assert!(plain.copy(2).expect("copied") > 0.0);
        assert!(!plain.to.exists(), "what was copied is removed");
    }

    #[test]
    fn a_plain_copy_refuses_a_size_that_is_not_a_multiple_of_the_piece_size() {
        assert!(Plain::lay(Path::new("/nowhere"), PIECE_BYTES + 1).is_err());
        assert!(Plain::lay(Path::new("/nowhere"), 0).is_err());
    }
}
