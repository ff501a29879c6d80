//! Flips bits in stored data.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};

use super::{Class, unsynced::SECTOR};

/// Read size in bytes when scanning a file.
const PIECE: usize = 1 << 20;

/// A non-zero sector and the bit to flip in it.
pub(super) struct Place {
    path: PathBuf,
    pub(super) inode: u64,
    pub(super) sector: u64,
    bit: u32,
}

/// Draws up to `count` sectors of files of a class that hold anything but zeroes.
pub(super) fn places(root: &Path, class: Class, count: usize, seed: u64) -> io::Result<Vec<Place>> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut files = Vec::new();
    walk(root, root, class, &mut files)?;
    files.sort();
    let mut found = Vec::new();
    for path in files {
        let inode = fs::metadata(root.join(&path))?.ino();
        let sectors = filled(&File::open(root.join(&path))?)?;
        found.extend(sectors.into_iter().map(|sector| (path.clone(), inode, sector)));
    }
    let drawn = found.into_iter().choose_multiple(&mut random, count);
    let place = |(path, inode, sector)| {
        let bit = random.random_range(0..SECTOR as u32 * 8);
        Place { path, inode, sector, bit }
    };
    Ok(drawn.into_iter().map(place).collect())
}

fn walk(root: &Path, directory: &Path, class: Class, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            walk(root, &path, class, files)?;
        } else if let Ok(inner) = path.strip_prefix(root)
            && Class::of(inner) == class
        {
            files.push(inner.to_path_buf());
        }
    }
    Ok(())
}

fn filled(file: &File) -> io::Result<Vec<u64>> {
    let mut piece = vec![0; PIECE];
    let mut at = 0;
    let mut sectors = Vec::new();
    loop {
        let len = file.read_at(&mut piece, at)?;
        if len == 0 {
            return Ok(sectors);
        }
        for (sector, bytes) in (at / SECTOR..).zip(piece[..len].chunks(SECTOR as usize)) {
            if bytes.iter().any(|byte| *byte != 0) {
                sectors.push(sector);
            }
        }
        at += len as u64;
    }
}

/// Flips the chosen bit, wrapping around if the file ends within the sector.
pub(super) fn flip(root: &Path, place: &Place) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(root.join(&place.path))?;
    let begin = place.sector * SECTOR;
    let bytes = (file.metadata()?.len() - begin).min(SECTOR);
    let at = begin + u64::from(place.bit / 8) % bytes;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    byte[0] ^= 1 << (place.bit % 8);
    file.write_all_at(&byte, at)
}
