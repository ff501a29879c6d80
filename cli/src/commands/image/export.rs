//! `volume export`. It always reads a snapshot, so the image is of one instant.

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
};

use futures::{TryStreamExt as _, future};
use serde::Serialize;
use tidewater_backup::{Opened, VolumeSet};
use tidewater_client::{BlockDevice as _, Open, Volume};

use super::{
    destination::{Destination, STDOUT},
    file_failure,
    format::Format,
    qemu, raw, unsuitable,
};
use crate::{
    commands::{Context, keys::KeyArgs},
    failure::Failure,
    interrupt,
    output::item,
    progress::Progress,
};

/// Extensions that promise a format which an export cannot write.
const UNSUPPORTED: [&str; 10] =
    ["bz2", "gz", "ova", "qcow", "vdi", "vhd", "vhdx", "xz", "zip", "zst"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// VOLUME@SNAPSHOT, or VOLUME to export a temporary snapshot
    source: String,
    /// Image file or block device, or - for a raw image on standard output
    file: PathBuf,
    /// Format of the image [default: by the file's extension, or else raw]
    #[arg(long, value_parser = Format::writable())]
    format: Option<Format>,
    /// Replace an existing file, or the contents of a block device
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    key: KeyArgs,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let path = if args.file == Path::new("-") { Path::new(STDOUT) } else { &args.file };
    let unwritable = |error| file_failure("write", path, &error);
    let extension = path.extension().unwrap_or_default();
    if args.format.is_none() && UNSUPPORTED.iter().any(|name| extension.eq_ignore_ascii_case(name))
    {
        return Err(unsuitable(path, "has the extension of an unsupported format").hint(
            "choose raw, qcow2 or vmdk; to compress a raw image, export it to a pipe with -",
        ));
    }
    let format = args
        .format
        .or_else(|| Format::of_extension(path).filter(|own| own.can_be_written()))
        .unwrap_or(Format::Raw);
    let secret = args.key.secret()?;
    let reader = secret.into_iter().fold(Open::read_only(), Open::secret);
    let sources = VolumeSet::resolve(&context.cluster, std::slice::from_ref(&args.source)).await?;
    let destination = Destination::open(path, args.overwrite).map_err(unwritable)?;
    if destination.file.is_terminal() {
        return Err(unsuitable(path, "is a terminal").hint("redirect the output, or name a file"));
    }
    if format != Format::Raw && !destination.is_new_file() {
        return Err(unsuitable(path, "can take only a raw image").hint("name a regular file"));
    }
    interrupt::defer();
    let work = async |opened: &[Opened]| {
        interrupt::or_interrupted(Box::pin(copy(&opened[0].device, format, &destination, path)))
            .await
    };
    let (size_bytes, data_bytes) = sources.read(&context.cluster, "export", reader, work).await?;
    destination.finish().map_err(unwritable)?;
    if path == Path::new(STDOUT) {
        return Ok(());
    }
    let file = path.display().to_string();
    let format = format.name();
    context.output.one(&ExportView { source: args.source, file, format, size_bytes, data_bytes })
}

/// Returns the size of the volume and of its allocated chunks.
async fn copy(
    volume: &Volume,
    format: Format,
    destination: &Destination,
    path: &Path,
) -> Result<(u64, u64), Failure> {
    let size_bytes = volume.info().size_bytes;
    if let Some(capacity) = destination.capacity_bytes.filter(|&bytes| bytes < size_bytes) {
        return Err(unsuitable(path, format!("has {capacity} bytes, but needs {size_bytes}")));
    }
    let progress = Progress::start("exporting");
    let target = (&destination.file, path);
    let data_bytes =
        raw::allocated(volume).try_fold(0, |sum, (_, len)| future::ok(sum + len)).await?;
    if format == Format::Raw {
        let watch = |done| progress.set_part(done, data_bytes);
        raw::export(volume, target, destination.layout(), &watch).await?;
    } else {
        qemu::export(volume, format, target, &|done| progress.set(done)).await?;
    }
    Ok((size_bytes, data_bytes))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportView {
    source: String,
    file: String,
    format: &'static str,
    size_bytes: u64,
    data_bytes: u64,
}

item! {
    "VolumeExport" for ExportView, |self, sizes|
    name: self.file;
    "SOURCE" => self.source,
    "FILE" => self.file,
    "FORMAT" => self.format,
    "SIZE" => sizes.show(self.size_bytes),
    "DATA" => sizes.show(self.data_bytes),
}
