//! Creates a file system so that an interrupted attempt can be repeated, without ever overwriting other data.
//!
//! `mkfs` writes to a file in memory, whose blocks are then copied to the volume in batches. Until the
//! superblock replaces it, block 0 holds a [`Marker`] that accounts for every other block with data. A volume
//! with a block that the marker does not account for has been used since, and is left alone.

use std::{fs::File, io, os::unix::fs::FileExt as _};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use rustix::{
    fs::{MemfdFlags, SeekFrom},
    io::Errno,
};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, BlockError, Io, IoDone};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};

use crate::{
    error::{Context as _, Error, Result},
    file_system::FileSystem,
    target::{run, tool},
};

const BLOCK: usize = BLOCK_BYTES as usize;
const MAGIC: &[u8; 32] = b"tidewater: unfinished format v1\n";
/// As many blocks as fit in a marker.
const BATCH_BLOCKS: usize = 250;
const WRITES_IN_FLIGHT: usize = 32;
const XFS_BYTES_MIN: u64 = 300 << 20;
/// The defaults of mkfs follow its version and its host, but a volume must mount on any host with Linux 5.10.
const EXT4_FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,\
                             sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
/// XFS features that older kernels cannot mount, as pairs of an `mkfs.xfs` option and a feature name.
const XFS_LATER_FEATURES: [(&str, &str); 4] =
    [("-i", "nrext64"), ("-i", "exchange"), ("-n", "parent"), ("-m", "metadir")];

/// The offset and the hash of a block that is not all zeroes.
type Stamp = [u64; 2];

fn stamp(offset: u64, block: &[u8]) -> Option<Stamp> {
    block.iter().any(|&byte| byte != 0).then(|| [offset, hash(block)])
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*blake3::hash(bytes).as_bytes().first_chunk().expect("32 bytes"))
}

fn encode(stamps: &[Stamp]) -> Vec<u8> {
    stamps.as_flattened().iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// The progress of a format. Blocks are written in the order of their offsets.
struct Marker {
    /// The number of blocks before the batch, all of which are written.
    written: u64,
    /// The hash of their stamps.
    digest: u64,
    /// Blocks that are either written or zero.
    batch: Vec<Stamp>,
}

impl Marker {
    /// The marker of each batch of `stamps`, in order.
    fn of_batches(stamps: &[Stamp]) -> Vec<Self> {
        let mut written = 0;
        let mut digest = 0;
        let marker = |batch: &[Stamp]| {
            let marker = Self { written, digest, batch: batch.to_vec() };
            written += batch.len() as u64;
            digest = batch.iter().fold(digest, chain);
            marker
        };
        stamps.chunks(BATCH_BLOCKS).map(marker).collect()
    }

    fn encode(&self) -> Vec<u8> {
        let mut block =
            [MAGIC.to_vec(), encode(&[[self.written, self.digest]]), encode(&self.batch)].concat();
        block.resize(BLOCK, 0);
        block
    }

    fn decode(block: &[u8]) -> Option<Self> {
        let words = block.strip_prefix(MAGIC)?.as_chunks().0;
        let mut pairs = words.as_chunks::<2>().0.iter().map(|pair| pair.map(u64::from_le_bytes));
        let [written, digest] = pairs.next()?;
        Some(Self { written, digest, batch: pairs.filter(|&pair| pair != [0, 0]).collect() })
    }

    fn accounts_for(&self, found: &[Stamp]) -> bool {
        found.split_at_checked(self.written as usize).is_some_and(|(written, rest)| {
            written.iter().fold(0, chain) == self.digest
                && rest.iter().all(|stamp| self.batch.contains(stamp))
        })
    }
}

fn chain(digest: u64, &stamp: &Stamp) -> u64 {
    hash(&encode(&[[digest, 0], stamp]))
}

/// What a volume holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    Blank,
    /// Only these blocks of an interrupted format.
    Unfinished(Vec<Stamp>),
    Data,
}

/// Classifies a volume by all its data. Unlike a search for known signatures, this also protects unknown file
/// systems, encrypted volumes and raw data.
pub(crate) async fn inspect(volume: &impl BlockDevice) -> Result<Contents, BlockError> {
    let head = volume.read_at(0, BLOCK as u32).await?;
    let marker = Marker::decode(&head);
    if marker.is_none() && stamp(0, &head).is_some() {
        return Ok(Contents::Data);
    }
    let mut offset = 0;
    let size = volume.info().size_bytes;
    let mut found = Vec::new();
    while offset < size {
        let IoDone::Extents(runs) =
            volume.submit(Io::Extents { offset, len: size - offset }).await?
        else {
            return Ok(Contents::Data);
        };
        for run in runs {
            let start = offset;
            let end = offset + run.len;
            offset = end;
            if !run.data {
                continue;
            }
            let Some(marker) = &marker else { return Ok(Contents::Data) };
            for at in (start.max(BLOCK_BYTES)..end).step_by(CHUNK_BYTES as usize) {
                let data = volume.read_at(at, CHUNK_BYTES.min(end - at) as u32).await?;
                let blocks = data.chunks(BLOCK).zip((at..).step_by(BLOCK));
                found.extend(blocks.filter_map(|(block, at)| stamp(at, block)));
                if found.len().saturating_sub(BATCH_BLOCKS) as u64 > marker.written {
                    return Ok(Contents::Data);
                }
            }
        }
    }
    Ok(match marker {
        None => Contents::Blank,
        Some(marker) if marker.accounts_for(&found) => Contents::Unfinished(found),
        Some(_) => Contents::Data,
    })
}

/// Creates a file system on a volume whose only data are the `leftovers` of an interrupted format.
pub(crate) async fn format(
    volume: &impl BlockDevice,
    kind: FileSystem,
    leftovers: &[Stamp],
) -> Result<()> {
    let size = volume.info().size_bytes;
    let image = tokio::task::spawn_blocking(move || Image::create(kind, size))
        .await
        .map_err(io::Error::from)??;
    install(volume, &image, leftovers).await
}

fn feature_arguments(kind: FileSystem) -> Result<Vec<String>> {
    if kind == FileSystem::Ext4 {
        return Ok(["-I", "256", "-O", EXT4_FEATURES].map(str::to_owned).into());
    }
    // mkfs.xfs refuses to disable a feature that it does not know. Without arguments, it lists its options.
    let usage = tool("mkfs.xfs").output().map_err(Error::running("mkfs.xfs"))?.stderr;
    let usage = String::from_utf8_lossy(&usage);
    let settings = XFS_LATER_FEATURES.map(|(flag, name)| [flag.to_owned(), format!("{name}=0")]);
    Ok(settings.into_iter().filter(|[_, off]| usage.contains(off.as_str())).flatten().collect())
}

/// A file system in a sparse file.
struct Image {
    file: File,
    /// The blocks with data, except block 0.
    stamps: Vec<Stamp>,
}

impl Image {
    fn file(size: u64) -> io::Result<File> {
        let file = File::from(rustix::fs::memfd_create("format", MemfdFlags::CLOEXEC)?);
        file.set_len(size)?;
        Ok(file)
    }

    fn create(kind: FileSystem, size: u64) -> Result<Self> {
        let file = Self::file(size).context("create a file system image in memory")?;
        let (name, options) = match kind {
            // The volume reads as zeroes, so neither the inode tables nor the journal need clearing.
            FileSystem::Ext4 => {
                ("mkfs.ext4", "-F -b 4096 -E lazy_itable_init=1,lazy_journal_init=1")
            }
            // mkfs.xfs clears its log, in memory. The default log is 1/2048 of the volume, up to 2 GiB.
            FileSystem::Xfs if size > 512 << 30 => ("mkfs.xfs", "-f -s size=4096 -l size=256m"),
            FileSystem::Xfs => ("mkfs.xfs", "-f -s size=4096"),
        };
        if kind == FileSystem::Xfs && size < XFS_BYTES_MIN {
            let hint = "grow the volume with `tidewater volume resize`, or use ext4";
            return Err(Error::with_hint("XFS needs a volume of at least 300 MiB", hint));
        }
        let mut mkfs = tool(name);
        mkfs.arg("-q")
            .args(options.split(' '))
            .args(feature_arguments(kind)?)
            .arg("/proc/self/fd/0");
        run(mkfs.stdin(file.try_clone()?))?;
        Self::index(file)
    }

    fn index(file: File) -> Result<Self> {
        let mut image = Self { file, stamps: Vec::new() };
        let mut offset = BLOCK_BYTES;
        loop {
            offset = match rustix::fs::seek(&image.file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => return Ok(image),
                found => found?,
            };
            let block = image.block(offset)?;
            image.stamps.extend(stamp(offset, &block));
            offset += BLOCK_BYTES;
        }
    }

    fn block(&self, offset: u64) -> Result<Vec<u8>> {
        let mut block = vec![0; BLOCK];
        self.file.read_exact_at(&mut block, offset)?;
        Ok(block)
    }
}

async fn install(volume: &impl BlockDevice, image: &Image, leftovers: &[Stamp]) -> Result<()> {
    // Erasing runs backwards through the same states as writing, so it can be interrupted too.
    for marker in Marker::of_batches(leftovers).into_iter().rev() {
        write_batch(volume, marker, |_| Ok(vec![0; BLOCK])).await?;
    }
    for marker in Marker::of_batches(&image.stamps) {
        write_batch(volume, marker, |offset| image.block(offset)).await?;
    }
    Ok(volume.write_at_fua(0, image.block(0)?).await?)
}

async fn write_batch(
    volume: &impl BlockDevice,
    marker: Marker,
    block: impl Fn(u64) -> Result<Vec<u8>>,
) -> Result<()> {
    volume.write_at_fua(0, marker.encode()).await?;
    let block = &block;
    let write = |[offset, _]: Stamp| async move {
        Ok::<_, Error>(volume.write_at(offset, block(offset)?).await?)
    };
    let writes = stream::iter(marker.batch).map(write);
    writes.buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await?;
    Ok(volume.flush().await?)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::{FutureExt as _, future::Either};
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
    use tidewater_client::{DeviceInfo, MemDevice};

    use super::*;

    const BLOCKS: u64 = 1024;
    const SIZE: u64 = BLOCKS * BLOCK_BYTES;

    /// A device that stops responding after a number of requests.
    struct Dying(MemDevice, AtomicUsize);

    impl BlockDevice for Dying {
        fn info(&self) -> DeviceInfo {
            self.0.info()
        }

        fn submit(
            &self,
            io: Io,
        ) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
            match self.1.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)) {
                Ok(_) => Either::Left(self.0.submit(io)),
                Err(_) => Either::Right(std::future::pending()),
            }
        }
    }

    fn random_image(random: &mut StdRng) -> Image {
        let file = Image::file(SIZE).unwrap();
        for index in 0..BLOCKS {
            if index == 0 || random.random_bool(0.6) {
                file.write_all_at(&[random.random_range(1..=255); 16], index * BLOCK_BYTES)
                    .unwrap();
            }
        }
        Image::index(file).unwrap()
    }

    /// Whether the installation finished within this many requests.
    async fn attempt(volume: &MemDevice, image: &Image, requests: usize) -> bool {
        let leftovers = match inspect(volume).await.unwrap() {
            Contents::Blank => Vec::new(),
            Contents::Unfinished(leftovers) => leftovers,
            Contents::Data => panic!("an interrupted format counts as data"),
        };
        let dying = Dying(volume.clone(), requests.into());
        install(&dying, image, &leftovers).now_or_never().map(Result::unwrap).is_some()
    }

    #[tokio::test]
    async fn format_can_be_repeated_after_any_interruptions() {
        for seed in 0..8 {
            eprintln!("seed {seed}");
            let mut random = StdRng::seed_from_u64(seed);
            let volume = MemDevice::new(SIZE);
            let mut image = random_image(&mut random);
            while !attempt(&volume, &image, random.random_range(0..1200)).await {
                image = random_image(&mut random);
            }
            assert_eq!(inspect(&volume).await.unwrap(), Contents::Data);
            for offset in (0..SIZE).step_by(BLOCK) {
                let found = volume.read_at(offset, BLOCK as u32).await.unwrap();
                assert!(found == image.block(offset).unwrap(), "block at {offset}");
            }
        }
    }

    #[tokio::test]
    async fn write_after_an_interrupted_format_counts_as_data() {
        let image = random_image(&mut StdRng::seed_from_u64(0));
        // In a finished batch, in the written and unwritten parts of the current one, and beyond it.
        for index in [10, 260, 490, 550] {
            let volume = MemDevice::new(SIZE);
            assert!(!attempt(&volume, &image, 300).await);
            assert!(matches!(inspect(&volume).await.unwrap(), Contents::Unfinished(_)));
            volume.write_at(image.stamps[index][0] + 512, vec![7; 512]).await.unwrap();
            assert_eq!(inspect(&volume).await.unwrap(), Contents::Data, "block {index}");
        }
    }
}
