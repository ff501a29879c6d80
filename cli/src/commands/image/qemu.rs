//! Runs qemu-img. Paths must be absolute, so that it cannot take them for options or protocols.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Output, Stdio},
    rc::Rc,
};

use anyhow::Context as _;
use clap::ValueEnum as _;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use serde::{Deserialize, de::DeserializeOwned};
use tempfile::TempDir;
use tidewater_client::{
    Volume,
    gateway::{Export, GatewayMetrics, Listeners, Server},
};
use tidewater_proto::geometry::CHUNK_BYTES;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    task::LocalSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    CONCURRENCY, descriptor_path, file_failure,
    format::Format,
    input::{Input, Source},
    length::{self, COPY_AGAIN, LengthArgs},
    qcow2, unsuitable,
};
use crate::failure::{Code, Failure};

const CONNECTIONS_MAX: usize = 4;
/// Exit codes of `qemu-img check` for a usable image: clean, only leaked space, and no check available.
const CHECK_PASSED: [i32; 3] = [0, 3, 63];

/// Starts a child that cannot outlive this process.
#[allow(unsafe_code, reason = "`pre_exec` has no safe wrapper")]
fn spawn(command: &mut Command) -> Result<Child, Failure> {
    let parent = getpid();
    let follow_parent = move || -> io::Result<()> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    };
    // SAFETY: the closure only makes system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(follow_parent) };
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().map_err(|error| {
        Failure::new(Code::Other, format!("cannot run qemu-img: {error}"))
            .hint("formats other than raw need qemu-img, from the package qemu-utils or qemu-img")
    })
}

async fn wait(child: Child) -> Result<Output, Failure> {
    Ok(child.wait_with_output().await.context("cannot wait for qemu-img")?)
}

fn first_error(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    let line = errors.lines().next().map(|line| line.trim_start_matches("qemu-img: "));
    line.map_or_else(|| output.status.to_string(), |line| line.replace(char::is_control, " "))
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Info {
    virtual_size: u64,
    backing_filename: Option<String>,
    full_backing_filename: Option<PathBuf>,
    backing_filename_format: Option<String>,
    #[serde(default)]
    encrypted: bool,
    #[serde(default)]
    format_specific: FormatSpecific,
}

#[derive(Default, Deserialize)]
struct FormatSpecific {
    data: DataFiles,
}

/// The files that hold an image's data, if its format names them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct DataFiles {
    /// The external data file of a qcow2.
    data_file: Option<PathBuf>,
    /// The consecutive parts of a vmdk.
    extents: Vec<Part>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Part {
    filename: PathBuf,
    virtual_size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Measure {
    required: u64,
    fully_allocated: u64,
}

/// A range of the virtual disk, and its place in its file if it has one.
#[derive(Deserialize)]
struct Extent {
    start: u64,
    /// 0 unless the range comes from a backing file.
    depth: u32,
    length: u64,
    offset: Option<u64>,
}

/// A file that qemu-img must read.
pub(super) struct Image {
    /// The name in messages.
    path: PathBuf,
    /// The name that qemu-img gets.
    absolute: PathBuf,
    format: Format,
    /// `absolute` may lead through this file's descriptor.
    input: Input,
    was_packed: bool,
}

impl Image {
    pub(super) fn new(
        path: &Path,
        input: Input,
        format: Format,
        was_packed: bool,
    ) -> Result<Self, Failure> {
        let Source::File { file, .. } = &input.source else {
            return Err(unsuitable(path, "is a pipe, which can carry only raw or packed images")
                .hint("save the image to a file first"));
        };
        // Only an image that may name other files needs its own directory.
        let is_alone = was_packed || !matches!(format, Format::Qcow2 | Format::Vmdk);
        let absolute = if is_alone { descriptor_path(file) } else { fs::canonicalize(path) };
        let absolute = absolute.map_err(|error| file_failure("read", path, &error))?;
        Ok(Self { path: path.to_owned(), absolute, format, input, was_packed })
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("qemu-img");
        // QEMU looks for a data file relative to the working directory.
        command.current_dir(self.absolute.parent().unwrap_or(&self.absolute));
        command.args(args).args(["-f", self.format.driver()]);
        if self.format == Format::Vhd {
            // QEMU would otherwise cut the disks of some creators down to their CHS geometry.
            let file = serde_json::json!({ "driver": "file", "filename": self.absolute });
            let options = serde_json::json!({ "force_size_calc": "current_size", "file": file });
            command.arg(format!("json:{options}"));
        } else {
            command.arg(&self.absolute);
        }
        command
    }

    async fn query<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T, Failure> {
        let output = wait(spawn(&mut self.command(args))?).await?;
        if !output.status.success() {
            return Err(unsuitable(
                &self.path,
                format!("cannot be read: {}", first_error(&output)),
            ));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(serde_json::from_str(&text).context("cannot parse the output of qemu-img")?)
    }

    /// Describes this image without opening its backing file, as every other command would.
    async fn describe(&self, follows: bool) -> Result<Info, Failure> {
        let refers_to = |other: &str| {
            let hint = if self.was_packed {
                "unpack it and the files that it names, and import it with --follow-backing"
            } else {
                "an image can name any file of this host; if you trust this one, add --follow-backing"
            };
            unsuitable(&self.path, format!("refers to {other}")).hint(hint)
        };
        let follows = follows && !self.was_packed;
        if let Some(other) = self.format.external_data(&self.input.head).filter(|_| !follows) {
            return Err(refers_to(other));
        }
        if self.format.needs_parent(&self.input.head) {
            return Err(unsuitable(&self.path, "is a differencing VHD")
                .hint("merge it into its parent first"));
        }
        let info: Info = self.query(&["info", "--output=json"]).await?;
        if let Some(name) = info.backing_filename.as_ref().filter(|_| !follows) {
            return Err(refers_to(&format!("the backing file {name:?}")));
        }
        if info.encrypted {
            return Err(unsuitable(&self.path, "is encrypted")
                .hint("decrypt it with `qemu-img convert` first"));
        }
        Ok(info)
    }

    /// Opens the backing file that `info` names. `seen` has the device and inode of each earlier one.
    fn backing(
        &self,
        info: &Info,
        seen: &mut BTreeSet<(u64, u64)>,
    ) -> Result<Option<Self>, Failure> {
        let Some(name) = &info.backing_filename else { return Ok(None) };
        let broken = |problem: &str| {
            unsuitable(&self.path, format!("has the backing file {name:?}, which {problem}"))
                .hint("correct the reference with `qemu-img rebase -u`")
        };
        let path = info.full_backing_filename.as_deref().unwrap_or(Path::new(name));
        let found =
            path.metadata().ok().filter(|own| own.is_file() || own.file_type().is_block_device());
        let found = found.ok_or_else(|| broken("is not a file of this host"))?;
        if !seen.insert((found.dev(), found.ino())) {
            return Err(broken("makes its chain circular"));
        }
        let (input, _) = Input::open(path)?;
        let format = match &info.backing_filename_format {
            Some(name) => {
                Format::from_str(name, true).map_err(|_| broken("has an unsupported format"))?
            }
            None => Format::detect(path, (&input.head, &[]), None)?,
        };
        Self::new(path, input, format, false).map(Some)
    }

    /// A conversion would read the missing part of a truncated image as zeroes.
    async fn check(&self, info: &Info, length: LengthArgs) -> Result<(), Failure> {
        let damaged =
            |cause: &str| unsuitable(&self.path, format!("is damaged or incomplete: {cause}"));
        if self.format == Format::Raw {
            let file_bytes = self.input.size_bytes().unwrap_or_default();
            let implied_bytes = length::implied_bytes(&self.input.head);
            return length.check_implied(&self.path, file_bytes, implied_bytes);
        }
        let checked = wait(spawn(&mut self.command(&["check"]))?).await?;
        if !checked.status.code().is_some_and(|code| CHECK_PASSED.contains(&code)) {
            return Err(damaged(&first_error(&checked))
                .hint("copy it again, or examine it with `qemu-img check`"));
        }
        if !length.allow_truncated && !self.is_complete(info).await? {
            return Err(damaged("its data extends beyond the end of the file").hint(COPY_AGAIN));
        }
        Ok(())
    }

    /// Whether the image's files contain all the data that it maps. `qemu-img check` ignores the length of a VDI, a VHD
    /// or a flat vmdk, and lets the other formats end within their last cluster.
    async fn is_complete(&self, info: &Info) -> Result<bool, Failure> {
        if let (Format::Qcow2, Source::File { file, size_bytes, .. }) =
            (self.format, &self.input.source)
            && !qcow2::is_complete(file, *size_bytes)
                .map_err(|error| file_failure("read", &self.path, &error))?
        {
            return Ok(false);
        }
        let lengths = self.data_lengths(&info.format_specific.data)?;
        let extents: Vec<Extent> = self.query(&["map", "--output=json"]).await?;
        let is_cut = |extent: &Extent| {
            let file_bytes = lengths.range(..=extent.start).next_back().map(|(_, &bytes)| bytes);
            extent.offset.map(|offset| offset.saturating_add(extent.length)) > file_bytes
        };
        Ok(!extents.iter().filter(|extent| extent.depth == 0).any(is_cut))
    }

    /// The length of each file with data, by the offset in the virtual disk at which that file begins.
    fn data_lengths(&self, files: &DataFiles) -> Result<BTreeMap<u64, u64>, Failure> {
        let length_of = |name: &Path| {
            let path = self.absolute.parent().unwrap_or(&self.absolute).join(name);
            let end = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)));
            end.map_err(|error| file_failure("read", &path, &error))
        };
        let first = match &files.data_file {
            Some(name) => length_of(name)?,
            None => self.input.size_bytes().unwrap_or_default(),
        };
        let mut lengths = BTreeMap::from([(0, first)]);
        let mut start = 0;
        for part in &files.extents {
            lengths.insert(start, length_of(&part.filename)?);
            start += part.virtual_size;
        }
        Ok(lengths)
    }

    /// Checks the image and its backing chain, and returns its virtual size and the size of its allocated chunks.
    pub(super) async fn inspect(
        &self,
        follows: bool,
        length: LengthArgs,
    ) -> Result<(u64, u64), Failure> {
        let info = self.describe(follows).await?;
        let mut seen = BTreeSet::new();
        let mut chain = Vec::new();
        let mut next = self.backing(&info, &mut seen)?;
        while let Some(image) = next {
            let info = image.describe(follows).await?;
            next = image.backing(&info, &mut seen)?;
            chain.push((image, info));
        }
        for (image, info) in chain.iter().rev() {
            image.check(info, length).await?;
        }
        let clusters = format!("cluster_size={CHUNK_BYTES}");
        let args = ["measure", "--output=json", "-O", "qcow2", "-o", &clusters];
        let (checked, measure) =
            futures::future::join(self.check(&info, length), self.query::<Measure>(&args)).await;
        let measure = checked.and(measure)?;
        let hole_bytes = measure.fully_allocated.saturating_sub(measure.required);
        let mut allocated_bytes = info.virtual_size.saturating_sub(hole_bytes);
        // QEMU reports no holes in a VHDX or a fixed VHD, and neither is compressed.
        if matches!(self.format, Format::Vhd | Format::Vhdx) {
            allocated_bytes = allocated_bytes.min(self.input.allocated_bytes());
        }
        Ok((info.virtual_size, allocated_bytes))
    }

    /// Writes the image's data to a volume that reads as zeroes.
    pub(super) async fn copy_to(
        &self,
        volume: &Volume,
        watch: &dyn Fn(f64),
    ) -> Result<(), Failure> {
        let bridge = Bridge::bind().await?;
        let depth = CONCURRENCY.to_string();
        // Skipping shorter runs of zeroes would split writes, and save no space.
        let args = ["convert", "-p", "-n", "--target-is-zero", "-S", "64k", "-W", "-m", &depth];
        let child = spawn(self.command(&args).arg(&bridge.uri))?;
        bridge.serve(volume, child, watch).await
    }
}

/// Writes a volume to `file`, which will be called `path`.
pub(super) async fn export(
    volume: &Volume,
    format: Format,
    (file, path): (&File, &Path),
    watch: &dyn Fn(f64),
) -> Result<(), Failure> {
    let bridge = Bridge::bind().await?;
    // A vmdk records its own file name, so qemu-img must see the final one.
    let link = bridge.directory.path().join(path.file_name().unwrap_or_default());
    descriptor_path(file)
        .and_then(|target| symlink(target, &link))
        .with_context(|| format!("cannot create {}", link.display()))?;
    let args = ["convert", "-p", "-f", "raw", "-O", format.driver(), &bridge.uri];
    let child = spawn(Command::new("qemu-img").args(args).arg(link))?;
    bridge.serve(volume, child, watch).await
}

/// An NBD socket that only this user can reach.
struct Bridge {
    listeners: Listeners,
    uri: String,
    /// The socket's path leads through this handle, so `TMPDIR` may have any length.
    _handle: File,
    directory: TempDir,
}

impl Bridge {
    async fn bind() -> anyhow::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let directory =
            tempfile::Builder::new().prefix("tidewater-nbd-").permissions(private).tempdir();
        let directory = directory.context("cannot create a temporary directory")?;
        let handle = File::open(directory.path())?;
        let socket = descriptor_path(&handle)?.join(".socket");
        let uri = format!("nbd+unix:///volume?socket={}", socket.display());
        Ok(Self {
            listeners: Listeners::bind(&[], &[socket]).await?,
            uri,
            _handle: handle,
            directory,
        })
    }

    /// Serves `volume` until the conversion has ended.
    async fn serve(
        self,
        volume: &Volume,
        mut child: Child,
        watch: &dyn Fn(f64),
    ) -> Result<(), Failure> {
        let exports = vec![Export::new("volume", "", volume.clone())];
        let server = Rc::new(Server::new(exports, CONNECTIONS_MAX, GatewayMetrics::default()));
        let stop = CancellationToken::new();
        let mut reports = BufReader::new(child.stdout.take().expect("it is piped")).split(b'\r');
        let follow = async {
            while let Ok(Some(report)) = reports.next_segment().await {
                if let Some(done) = completed_fraction(&report) {
                    watch(done);
                }
            }
            stop.cancel();
        };
        let serve = server.serve(self.listeners, stop.clone());
        let all = futures::future::join3(wait(child), follow, serve);
        let output = LocalSet::new().run_until(all).await.0?;
        if output.status.success() {
            return Ok(());
        }
        Err(Failure::new(Code::Other, format!("qemu-img failed: {}", first_error(&output)))
            .hint("run `tidewater health`, and check the file, its disk's free space, and that `tidewater node list` has a server for each replica"))
    }
}

/// Parses a progress report such as `(12.50/100%)`.
fn completed_fraction(report: &[u8]) -> Option<f64> {
    let (percent, _) = str::from_utf8(report).ok()?.trim().strip_prefix('(')?.split_once('/')?;
    Some(percent.parse::<f64>().ok()? / 100.0)
}
