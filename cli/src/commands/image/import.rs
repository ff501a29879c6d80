//! `volume import`. Unless the import is [live](super::live), the volume gets its name only once it is complete.

use std::{
    cell::Cell,
    collections::VecDeque,
    path::{Path, PathBuf},
    pin::pin,
    time::{Duration, Instant},
};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{
    BlockDevice as _, BlockDeviceExt as _, Reason, SnapshotError, Volume,
    keys::{Encryption, Secret},
    rpc,
};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};
use tokio::time::{sleep, timeout};

use super::{
    CONCURRENCY, GROWTH_CHUNKS, file_failure,
    format::Format,
    input::{Input, STDIN},
    length::{self, LengthArgs},
    live::{self, LiveArgs},
    qemu::Image,
    raw::{self, Piece},
    unpack::{Unpacked, packing_of, unpack},
};
use crate::{
    commands::{
        Context,
        keys::KeyArgs,
        labels::LabelArgs,
        new_volume::{self, Keys, Wanted},
        repeat::{Changed, RepeatFlag},
        volume::{self, DurabilityArg},
    },
    failure::{Code, Failure},
    interrupt,
    progress::Progress,
    units::ByteSize,
};

/// The time within which the leader learns of the space that a write has taken.
const REPORT_LAG: Duration = Duration::from_secs(2);
const RESIZE_POLL: Duration = Duration::from_millis(2);

#[derive(Debug, clap::Args)]
#[command(mut_arg("resume", |arg| arg.conflicts_with_all(["labels", "if_not_exists"])))]
pub(crate) struct Args {
    /// Image file, which may be compressed or an OVA; a block device; or - for standard input
    file: PathBuf,
    /// Name of the new volume
    name: String,
    /// Format of the image [default: detected]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// The disk to import from an OVA or tar archive that has several
    #[arg(long, value_name = "MEMBER")]
    disk: Option<String>,
    /// Volume size [default: the image's, rounded up to 4KiB]
    #[arg(long)]
    size: Option<ByteSize>,
    #[command(flatten)]
    length: LengthArgs,
    /// Also read the backing files, data file or extents that the image names; only for trusted images
    #[arg(long)]
    follow_backing: bool,
    /// Start even if the image's allocated size does not fit, as when it consists mostly of zeroes
    #[arg(long)]
    no_reserve: bool,
    /// Replicas per segment (default: the cluster's, usually 3)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// When writes are acknowledged
    #[arg(long, value_enum, default_value_t = DurabilityArg::Sync)]
    durability: DurabilityArg,
    #[command(flatten)]
    labels: LabelArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    live: LiveArgs,
    #[command(flatten)]
    repeat: RepeatFlag,
}

/// What copies the data.
enum Copier {
    Raw(Input),
    Qemu(Image),
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let secret = args.key.secret()?;
    // The image is not read: the volume's data may have changed since, and the file may be gone.
    let wanted = Wanted {
        size_bytes: args.size.map(|size| size.0),
        replicas: args.replicas,
        durability: Some(args.durability.into()),
        keys: Keys::Given(secret.as_ref()),
        labels: args.labels.checked()?,
        ..Wanted::default()
    };
    let name = args.name.clone();
    let repeat = args.repeat;
    let find = async || Ok(wanted.find(&context.cluster, &name).await?.map(Some));
    // An import prints its own result, because a live one continues afterwards.
    let create = async || import(context, args, secret.clone()).await.map(|()| None);
    let Changed { item, changed } = repeat.ensure(find, create).await?;
    item.map_or(Ok(()), |found| volume::show_new(context, Changed { item: &found, changed }))
}

async fn import(context: &Context, args: Args, secret: Option<Secret>) -> Result<(), Failure> {
    let path = if args.file == Path::new("-") { Path::new(STDIN) } else { &args.file };
    let unreadable = |error| file_failure("read", path, &error);
    if args.live.is_set() && secret.is_some() {
        return Err(Failure::new(
            Code::Usage,
            "a live import cannot encrypt, and would store plaintext",
        )
        .hint("omit --live to import into an encrypted volume"));
    }
    if args.live.resume {
        return Box::pin(live::resume(context, args.live, path, &args.name)).await;
    }
    let encryption = secret.map_or(Encryption::None, Encryption::New);
    new_volume::check_free(&context.cluster, &args.name).await?;
    let (input, guard) = Input::open(path)?;
    // Refuse these before any time is spent on unpacking them.
    let is_packed = args.format != Some(Format::Raw) && packing_of(&input.head).is_some();
    if args.live.live && (is_packed || input.size_bytes().is_none()) {
        return Err(live::not_raw(path));
    }
    let Unpacked { input, format, was_packed } =
        unpack(path, input, args.format, args.disk.as_deref())?;
    let implied_bytes = length::implied_bytes(&input.head);
    let (image_bytes, allocated_bytes, source) = if format == Format::Raw {
        match input.size_bytes() {
            Some(bytes) => args.length.check_implied(path, bytes, implied_bytes)?,
            // No length check is needed, because the decompressor fails if its input ends early.
            None if was_packed => {}
            None => args.length.admit_raw_pipe(path)?,
        }
        (input.size_bytes(), input.allocated_bytes(), Copier::Raw(input))
    } else if args.live.live {
        return Err(live::not_raw(path));
    } else {
        let image = Image::new(path, input, format, was_packed)?;
        let (size, allocated) = Box::pin(image.inspect(args.follow_backing, args.length)).await?;
        (Some(size), allocated, Copier::Qemu(image))
    };
    if let Some(bytes) = image_bytes {
        args.length.check_expected(path, bytes)?;
    }
    let needed_bytes = image_bytes.unwrap_or(1).next_multiple_of(BLOCK_BYTES);
    let size_bytes = args.size.map_or(needed_bytes, |size| size.0);
    volume::check_size(size_bytes)?;
    if size_bytes < needed_bytes {
        return Err(too_large(size_bytes));
    }
    let data_bytes = if args.no_reserve { 0 } else { allocated_bytes };
    let replicas = match args.replicas {
        Some(replicas) => replicas,
        None => context.cluster.default_replicas().await?,
    };
    let request = rpc::CreateVolumeRequest {
        name: args.name.clone(),
        size_bytes,
        replicas: args.replicas.unwrap_or_default(),
        durability: rpc::Durability::from(args.durability).into(),
        labels: args.labels.checked()?,
    };
    volume::warn_of_few_hosts(context, replicas).await;
    let source = match source {
        Copier::Raw(input) if args.live.live => {
            let image = args.live.source(path, input, data_bytes)?;
            let begun = live::begin(context, request, &image).await;
            let created = begun.map_err(|error| {
                explain(SnapshotError::from(error).into(), &args.name, data_bytes)
            })?;
            return Box::pin(live::copy(context, &created, image)).await;
        }
        source => source,
    };
    let copy = async |volume: &Volume, report: &dyn Fn(u64)| {
        let progress = Progress::start("importing");
        let watch = |done: f64| {
            report((done * data_bytes as f64) as u64);
            progress.set(done);
        };
        let pieces = match source {
            Copier::Qemu(image) => return image.copy_to(volume, &watch).await,
            Copier::Raw(input) => raw::read(input).map_err(unreadable),
        };
        let read_bytes = Cell::new(0);
        let pieces = pieces.inspect_ok(|piece| {
            read_bytes.set(piece.unpadded_end);
            if image_bytes.is_some() {
                watch(piece.end as f64 / needed_bytes as f64);
            } else {
                progress.set_bytes(piece.end);
            }
        });
        if data_bytes > 0 {
            return write(volume, pieces).await;
        }
        let grows = image_bytes.or(args.size.map(|size| size.0)).is_none();
        Box::pin(write_unreserved(context, volume, pieces, grows)).await?;
        let bytes = image_bytes.unwrap_or(read_bytes.get());
        args.length.check_expected(path, bytes)?;
        args.length.check_implied(path, bytes, implied_bytes)
    };
    let fill = async |volume: &Volume, report: &dyn Fn(u64)| {
        let copied = interrupt::or_interrupted(Box::pin(copy(volume, report))).await;
        copied.and_then(|()| guard.check_unchanged(path)).map_err(ImportError::Copy)
    };
    interrupt::defer();
    let imported =
        Box::pin(context.cluster.import_volume_with(request, encryption, data_bytes, fill)).await;
    let mut imported = imported.map_err(|error| explain(error, &args.name, data_bytes))?;
    new_volume::check_named(&context.cluster, &imported, &args.name, args.repeat.is_set()).await?;
    // The reply still lists the import job's own attachment, which is about to end.
    imported.attachments.clear();
    volume::show_new(context, Changed::yes(&imported))
}

enum ImportError {
    Cluster(SnapshotError),
    Copy(Failure),
}

impl From<SnapshotError> for ImportError {
    fn from(error: SnapshotError) -> Self {
        Self::Cluster(error)
    }
}

fn explain(error: ImportError, name: &str, reserved_bytes: u64) -> Failure {
    let mut failure = match error {
        ImportError::Cluster(SnapshotError::Meta(error))
            if reserved_bytes > 0 && error.reason == Reason::NotEnoughSpace =>
        {
            Failure::from(error)
                .hint("zeroes take no space; if the image has many, add --no-reserve")
        }
        ImportError::Cluster(error) => error.into(),
        ImportError::Copy(failure) => failure,
    };
    failure.message = format!("cannot import volume {name:?}: {}", failure.message);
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
    let write = |Piece { offset, end, data, .. }| async move {
        let size_bytes = volume.info().size_bytes;
        match data {
            _ if end > size_bytes => Err(too_large(size_bytes)),
            Some(data) => volume.write_at(offset, data).await.map_err(Failure::from),
            None => Ok(()),
        }
    };
    pieces.try_for_each_concurrent(CONCURRENCY, write).await
}

/// Like [`write`], but checks the free space before each batch of pieces, and resizes a volume that `grows`.
async fn write_unreserved(
    context: &Context,
    volume: &Volume,
    pieces: impl Stream<Item = Result<Piece, Failure>>,
    grows: bool,
) -> Result<(), Failure> {
    let row = volume::list(context, false).await?.into_iter().find(|row| row.id == volume.id());
    let name = &row.ok_or(SnapshotError::Cancelled)?.name;
    let pieces = pin!(pieces.fuse());
    let batches =
        stream::try_unfold((pieces, VecDeque::new()), |(mut pieces, mut recent)| async move {
            let mut batch = Vec::new();
            let mut end = None;
            while batch.len() < GROWTH_CHUNKS
                && let Some(piece) = pieces.try_next().await?
            {
                volume::check_size(piece.end)?;
                if !grows && piece.end > volume.info().size_bytes {
                    return Err(too_large(volume.info().size_bytes));
                }
                end = Some(piece.end);
                batch.extend(piece.data.is_some().then_some(piece));
            }
            let Some(end) = end else { return Ok(None) };
            await_room(context, volume, batch.len() as u64 * CHUNK_BYTES, &mut recent).await?;
            if grows {
                grow(context, volume, name, end).await?;
            }
            Ok(Some((stream::iter(batch).map(Ok::<_, Failure>), (pieces, recent))))
        });
    write(volume, batches.try_flatten()).await
}

/// Fails unless the cluster has room for `bytes`. `recent` has the batches that the leader may not have counted yet.
async fn await_room(
    context: &Context,
    volume: &Volume,
    bytes: u64,
    recent: &mut VecDeque<(Instant, u64)>,
) -> Result<(), Failure> {
    // Always count the previous batch, whatever its age, because it may still be in flight or in the journals.
    let previous = recent.pop_back().map_or(0, |(_, bytes)| bytes);
    recent.retain(|(at, _)| at.elapsed() < REPORT_LAG);
    let uncounted: u64 = recent.iter().map(|(_, bytes)| bytes).sum();
    let check = |bytes| context.cluster.check_import_space(volume, previous + bytes);
    let mut checked = check(uncounted + bytes).await;
    if checked.is_err() && uncounted > 0 {
        sleep(REPORT_LAG).await;
        checked = check(bytes).await;
    }
    recent.push_back((Instant::now(), previous));
    recent.push_back((Instant::now(), bytes));
    Ok(checked?)
}

async fn grow(
    context: &Context,
    volume: &Volume,
    name: &str,
    size_bytes: u64,
) -> Result<(), Failure> {
    context
        .cluster
        .resize_volume(rpc::ResizeVolumeRequest {
            name: name.to_owned(),
            size: Some(rpc::resize_volume_request::Size::TotalBytes(size_bytes)),
        })
        .await?;
    let grown = async {
        while volume.info().size_bytes < size_bytes {
            sleep(RESIZE_POLL).await;
        }
    };
    timeout(context.timeout, grown).await.map_err(|_| {
        Failure::new(Code::TimedOut, "the meta nodes did not announce the volume's new size")
            .hint("retry with --size or a longer --timeout")
    })
}
