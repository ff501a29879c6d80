//! `volume import`. The volume gets its name only once it is complete.

use std::{
    fs::{self, File},
    io::{self, IsTerminal as _, Read as _, Seek as _, SeekFrom},
    os::{
        fd::AsFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, SnapshotError, Volume, rpc};
use tidewater_proto::geometry::BLOCK_BYTES;
use tokio::time::{sleep, timeout};

use super::{
    CONCURRENCY, GROWTH_CHUNKS, file_failure,
    format::{Format, HEAD_BYTES},
    length,
    qemu::Image,
    raw::{self, Piece},
    unsuitable,
};
use crate::{
    commands::{
        Context, new_volume,
        volume::{self, DurabilityArg},
    },
    failure::{Code, Failure},
    interrupt,
    progress::Progress,
    units::ByteSize,
};

const STDIN: &str = "/dev/stdin";
const RESIZE_POLL: Duration = Duration::from_millis(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Image file or block device, or - for a raw image on standard input
    file: PathBuf,
    /// Name of the new volume
    name: String,
    /// Format of the image [default: detected]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Volume size [default: the image's, rounded up to 4KiB]
    #[arg(long)]
    size: Option<ByteSize>,
    /// Also read the backing files, data file or extents that the image names; only for trusted images
    #[arg(long)]
    follow_backing: bool,
    /// Start even if the image's allocated size does not fit, as when it consists mostly of zeroes
    #[arg(long)]
    no_reserve: bool,
    /// Replicas per segment
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: u32,
    /// When writes are acknowledged
    #[arg(long, value_enum, default_value_t = DurabilityArg::Sync)]
    durability: DurabilityArg,
}

struct Input {
    file: File,
    /// The bytes that have been read from `file`.
    head: Vec<u8>,
    is_regular: bool,
    /// `None` for a pipe.
    size_bytes: Option<u64>,
    allocated_bytes: u64,
}

impl Input {
    fn open(path: &Path) -> io::Result<Self> {
        let mut file = if path == Path::new(STDIN) {
            File::from(io::stdin().as_fd().try_clone_to_owned()?)
        } else {
            File::open(path)?
        };
        if file.is_terminal() {
            return Err(io::Error::other("it is a terminal"));
        }
        let (metadata, mut size_bytes, mut head) = (file.metadata()?, None, Vec::new());
        let is_seekable = metadata.is_file() || metadata.file_type().is_block_device();
        if is_seekable && file.stream_position()? == 0 {
            size_bytes = Some(file.seek(SeekFrom::End(0))?);
            file.rewind()?;
        }
        (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
        let is_regular = metadata.is_file() && size_bytes.is_some();
        let stored_bytes = if is_regular { metadata.blocks() * 512 } else { u64::MAX };
        let allocated_bytes = stored_bytes.min(size_bytes.unwrap_or(0));
        Ok(Self { file, head, is_regular, size_bytes, allocated_bytes })
    }
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let path = if args.file == Path::new("-") { Path::new(STDIN) } else { &args.file };
    let unreadable = |error| file_failure("read", path, &error);
    new_volume::check_free(&context.cluster, &args.name).await?;
    let input = Input::open(path).map_err(unreadable)?;
    if input.head.is_empty() {
        return Err(unsuitable(path, "is empty"));
    }
    let detect = || Format::detect(path, &input.head, input.is_regular);
    let format = args.format.map_or_else(detect, Ok)?;
    let implied_bytes = length::implied_bytes(&input.head).filter(|_| args.format.is_none());
    let absolute;
    let (image, image_bytes, allocated_bytes) = if format == Format::Raw {
        input.size_bytes.map_or(Ok(()), |bytes| length::check(path, bytes, implied_bytes))?;
        (None, input.size_bytes, input.allocated_bytes)
    } else if input.size_bytes.is_none() {
        return Err(unsuitable(path, "is a pipe, which can carry only raw images")
            .hint("save the image to a file first"));
    } else {
        absolute = fs::canonicalize(path).map_err(unreadable)?;
        let image = Image { path: &absolute, format };
        let (size, allocated) = image.inspect(&input.head, args.follow_backing).await?;
        (Some(image), Some(size), allocated)
    };
    let needed_bytes = image_bytes.unwrap_or(1).next_multiple_of(BLOCK_BYTES);
    let size_bytes = args.size.map_or(needed_bytes, |size| size.0);
    volume::check_size(size_bytes)?;
    if size_bytes < needed_bytes {
        return Err(too_large(size_bytes));
    }
    let data_bytes = if args.no_reserve { 0 } else { allocated_bytes };
    let copy = async |volume: &Volume, report: &dyn Fn(u64)| {
        let progress = Progress::start("importing");
        let watch = |done: f64| {
            report((done * data_bytes as f64) as u64);
            progress.set(done);
        };
        if let Some(image) = image {
            return image.copy_to(volume, &watch).await;
        }
        let pieces = raw::read(input.file, input.head, input.is_regular).map_err(unreadable);
        if image_bytes.is_some() {
            let pieces = pieces.inspect_ok(|piece| watch(piece.end as f64 / needed_bytes as f64));
            return write(volume, pieces).await;
        }
        let mut read_bytes = 0;
        let pieces = pieces.inspect_ok(|piece| {
            read_bytes = piece.end;
            progress.set_bytes(piece.end);
        });
        if args.size.is_some() {
            write(volume, pieces).await?;
        } else {
            write_growing(context, volume, pieces).await?;
        }
        length::check(path, read_bytes, implied_bytes)
    };
    let fill = async |volume: &Volume, report: &dyn Fn(u64)| {
        interrupt::or_interrupted(Box::pin(copy(volume, report))).await
    };
    let request = rpc::CreateVolumeRequest {
        name: args.name.clone(),
        size_bytes,
        replicas: args.replicas,
        durability: rpc::Durability::from(args.durability).into(),
    };
    volume::warn_of_few_hosts(context, args.replicas).await;
    interrupt::defer();
    let imported = Box::pin(context.cluster.import_volume(request, data_bytes, fill)).await;
    let mut imported = imported.map_err(|failure| explain(failure, &args.name))?;
    new_volume::check_named(&imported, &args.name)?;
    // The reply precedes the end of the job's own attachment.
    imported.attachments.clear();
    volume::show(context, &imported)
}

fn explain(mut failure: Failure, name: &str) -> Failure {
    failure.message = format!("cannot import volume {name:?}: {}", failure.message);
    if failure.code == Code::Conflict && failure.message.contains("not enough space") {
        return failure.hint("zeroes take no space; if the image has many, add --no-reserve");
    }
    failure
}

fn too_large(size_bytes: u64) -> Failure {
    let message = format!("the image is larger than the volume's {}", ByteSize(size_bytes));
    Failure::new(Code::Usage, message).hint("raise or omit --size")
}

async fn write(
    volume: &Volume,
    pieces: impl Stream<Item = Result<Piece, Failure>>,
) -> Result<(), Failure> {
    let size_bytes = volume.info().size_bytes;
    let write = |Piece { offset, end, data }| async move {
        match data {
            _ if end > size_bytes => Err(too_large(size_bytes)),
            Some(data) => volume.write_at(offset, data).await.map_err(Failure::from),
            None => Ok(()),
        }
    };
    pieces.try_for_each_concurrent(CONCURRENCY, write).await
}

/// Like [`write`], but resizes the volume as the pieces arrive.
async fn write_growing(
    context: &Context,
    volume: &Volume,
    pieces: impl Stream<Item = Result<Piece, Failure>>,
) -> Result<(), Failure> {
    let row = volume::list(context, false).await?.into_iter().find(|row| row.id == volume.id());
    let name = row.ok_or(SnapshotError::Cancelled)?.name;
    let (mut pieces, mut size_bytes) = (pin!(pieces.fuse()), 0);
    while !pieces.is_done() {
        let mut batch = Vec::new();
        while batch.len() < GROWTH_CHUNKS
            && let Some(piece) = pieces.try_next().await?
        {
            size_bytes = piece.end;
            volume::check_size(size_bytes)?;
            batch.extend(piece.data.is_some().then_some(piece));
        }
        let request = rpc::ResizeVolumeRequest { name: name.clone(), size_bytes };
        context.cluster.resize_volume(request).await?;
        let grown = async {
            while volume.info().size_bytes < size_bytes {
                sleep(RESIZE_POLL).await;
            }
        };
        timeout(context.timeout, grown).await.map_err(|_| {
            Failure::new(Code::TimedOut, "the meta nodes did not announce the volume's new size")
                .hint("retry with --size or a longer --timeout")
        })?;
        write(volume, stream::iter(batch).map(Ok)).await?;
    }
    Ok(())
}
