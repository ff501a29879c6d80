//! Mounts a served volume. This runs in a helper process, never in the one that serves.

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    os::{fd::AsRawFd as _, unix::ffi::OsStringExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Context as _, Error, Result},
    fuse,
    sys::ioctl,
};

// From linux/loop.h.
const LOOP_CTL_GET_FREE: u32 = 0x4c82;
const LOOP_CONFIGURE: u32 = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Another process may take a free loop device first.
const LOOP_TRIES: usize = 64;

/// `struct loop_config`, with the fields that stay zero as padding.
#[repr(C, align(8))]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    before_flags: [u8; 52],
    flags: u32,
    after_flags: [u8; 240],
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Source {
    /// A file in the directory that is the helper's standard input.
    File(String),
    Device(PathBuf),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) source: Source,
    pub(crate) directory: PathBuf,
    /// Whether the file system has just been created.
    pub(crate) formatted: bool,
    pub(crate) read_only: bool,
    pub(crate) options: Option<String>,
}

impl Target {
    pub(crate) fn mount(&self) -> Result<()> {
        let (_held, device) = match &self.source {
            Source::File(name) => {
                let (held, path) =
                    attach_loop(name, self.read_only).context("set up a loop device")?;
                (Some(held), path)
            }
            Source::Device(path) => (None, path.clone()),
        };
        let directory = &self.directory;
        fs::create_dir_all(directory).context(format!("create {}", directory.display()))?;
        let mut mount = tool("mount");
        mount.args(["-n", if self.read_only { "-r" } else { "-w" }]);
        mount.args(self.options.iter().flat_map(|options| ["-o", options]));
        run(mount.arg(&device).arg(directory)).map_err(|error| Error::Mount(error.into()))
    }
}

pub(crate) fn tool(name: &str) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(name);
    command.env("PATH", path).stdin(Stdio::null());
    command
}

pub(crate) fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().display().to_string();
    let output = command.output().context(format!("run {name}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(Error::Tool { name, stderr }) }
}

/// Attaches a loop device that the kernel frees when its last user, the mount or this process, is gone.
fn attach_loop(name: &str, read_only: bool) -> io::Result<(File, PathBuf)> {
    let access = if read_only { OFlags::RDONLY } else { OFlags::RDWR };
    let file = rustix::fs::openat(io::stdin(), name, access | OFlags::CLOEXEC, Mode::empty())?;
    let config = LoopConfig {
        fd: file.as_raw_fd() as u32,
        block_size: 512,
        before_flags: [0; 52],
        flags: LO_FLAGS_AUTOCLEAR | LO_FLAGS_DIRECT_IO,
        after_flags: [0; 240],
    };
    let control = File::open("/dev/loop-control")?;
    for _ in 0..LOOP_TRIES {
        let path = PathBuf::from(format!("/dev/loop{}", ioctl(&control, LOOP_CTL_GET_FREE, 0)?));
        let device = File::options().read(true).write(true).open(&path);
        let configured = device.and_then(|device| {
            ioctl(&device, LOOP_CONFIGURE, (&raw const config).expose_provenance()).map(|_| device)
        });
        match configured {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
            other => return Ok((other?, path)),
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// The `major:minor` number of the device that is mounted at `directory`. Reads only the mount table, because
/// the file system may be dead.
pub(crate) fn mounted_device(directory: &Path) -> io::Result<Option<String>> {
    let table = fs::read("/proc/thread-self/mountinfo")?;
    let found = table.split(|&byte| byte == b'\n').rev().find_map(|line| {
        let fields: Vec<_> = line.split(|&byte| byte == b' ').collect();
        (unescape(fields.get(4)?) == directory).then(|| String::from_utf8_lossy(fields[2]).into())
    });
    Ok(found)
}

/// Decodes the octal escapes of the mount table.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\').and_then(|d| str::from_utf8(d).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

/// Whether a device is a loop device on a volume, or an NBD device whose server is gone.
pub(crate) fn may_be_orphan(device: &str) -> bool {
    let sys = Path::new("/sys/dev/block").join(device);
    let backing = fs::read_to_string(sys.join("loop/backing_file")).unwrap_or_default();
    let is_dead_nbd = device.starts_with("43:") && !sys.join("pid").exists();
    is_dead_nbd || backing.starts_with(&format!("/{}", fuse::PREFIX))
}
