//! `volume import --live` and `--resume`. The volume is usable while this process copies its source.

use std::path::Path;

use tidewater_client::{MetaError, live::Source as _, rpc};

use super::{
    file_failure,
    input::{Input, STDIN, Source},
    live_source::{Comparison, RawImage},
    sharing::shared_storage,
    unsuitable,
};
use crate::{
    commands::{self, Context, repeat::Changed, volume},
    failure::{Code, Failure},
};

#[derive(Clone, Copy, Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct LiveArgs {
    /// Make the volume usable at once, and keep copying in the foreground; for a block device or a raw file
    #[arg(long, group = "serving")]
    pub(super) live: bool,
    /// Continue the stopped live import of an existing volume from the same source
    #[arg(long, group = "serving", conflicts_with_all = ["size", "replicas", "durability", "disk"])]
    pub(super) resume: bool,
    /// Confirm that a source on shared storage is a snapshot, which no other host can change
    #[arg(long, requires = "serving")]
    source_is_snapshot: bool,
    /// With --resume, confirm that nothing has written to a device whose write counters cannot prove it, as after a reboot
    #[arg(long, requires = "resume", conflicts_with = "live")]
    source_is_unchanged: bool,
}

pub(super) fn not_raw(path: &Path) -> Failure {
    unsuitable(path, "is not a block device or a raw file, which a live import needs")
        .hint("convert it first, or omit --live; --format raw imports a file's bytes unchanged")
}

impl LiveArgs {
    pub(super) fn is_set(self) -> bool {
        self.live || self.resume
    }

    /// `data_bytes` is the space to reserve.
    pub(super) fn source(
        self,
        path: &Path,
        input: Input,
        data_bytes: u64,
    ) -> Result<RawImage, Failure> {
        let Source::File { file, .. } = input.source else { return Err(not_raw(path)) };
        // A live import must open a device exclusively, but the shell has already opened standard input without `O_EXCL`.
        if path == Path::new(STDIN) {
            return Err(not_raw(path));
        }
        if let Some(storage) = shared_storage(&file).filter(|_| !self.source_is_snapshot) {
            let problem =
                format!("is on {storage}, where another host could change it during the import");
            return Err(unsuitable(path, problem)
                .hint("import a snapshot of it, and confirm that with --source-is-snapshot"));
        }
        RawImage::new(file, path, data_bytes).map_err(|error| file_failure("read", path, &error))
    }
}

/// Creates the volume, which then needs [`copy`].
pub(super) async fn begin(
    context: &Context,
    request: rpc::CreateVolumeRequest,
    image: &RawImage,
) -> Result<rpc::Volume, MetaError> {
    let request = rpc::BeginLiveRestoreRequest {
        volume: Some(request),
        source: Some(image.describe()),
        keys: None,
        request: rand::random::<u64>() | 1,
    };
    context.cluster.begin_live_restore(request).await
}

/// Needs no check of the format, because the job accepts only the source with which the import began.
pub(super) async fn resume(
    context: &Context,
    args: LiveArgs,
    path: &Path,
    name: &str,
) -> Result<(), Failure> {
    let volume =
        context.cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() }).await?;
    let (input, _guard) = Input::open(path)?;
    let data_bytes = input.allocated_bytes();
    let mut image = args.source(path, input, data_bytes)?;
    let found = image.describe().id;
    let recorded = volume.restore.as_ref().and_then(|restore| restore.source.as_ref());
    if recorded.is_some_and(|source| source.kind() == rpc::LiveSourceKind::Backup) {
        let message = format!("volume {name:?} is being restored from a backup");
        return Err(
            Failure::new(Code::Conflict, message).hint("use `tidewater backup restore --resume`")
        );
    }
    // Rebuilt metadata has only a fingerprint of the id, which the cluster compares when the job begins.
    let (location, id) =
        recorded.map_or(("", &found), |source| (source.location.as_str(), &source.id));
    let path = path.display();
    match image.compare(id) {
        Comparison::Changed => {
            let message = format!(
                "the import of volume {name:?} began with {location} ({id}), and {path} differs ({found})"
            );
            Err(Failure::new(Code::Conflict, message)
                .hint("name the unchanged source, or an exact copy of it"))
        }
        Comparison::Unknown if volume.restore.is_some() && !args.source_is_unchanged => {
            let message = format!(
                "{path} may have changed since the import of volume {name:?} began: the device was attached \
                 again, or Linux does not count all writes to it"
            );
            Err(Failure::new(Code::Conflict, message).hint(
                "if nothing has written to the device, add --source-is-unchanged; even a mount can write, and \
                 the volume would then mix old and new data",
            ))
        }
        Comparison::Unchanged | Comparison::Unknown => {
            image.adopt_id(id);
            copy(context, &volume, image).await
        }
    }
}

/// Prints the volume once it is usable, and returns when the job has ended.
pub(super) async fn copy(
    context: &Context,
    volume: &rpc::Volume,
    image: RawImage,
) -> Result<(), Failure> {
    let jobs = [(volume.name.clone(), image)];
    let show = || volume::show_new(context, Changed::yes(volume));
    Box::pin(commands::live::run(&context.cluster, &jobs, show)).await.map(drop)
}
