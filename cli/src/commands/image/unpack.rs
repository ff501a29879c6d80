//! Takes an image out of its compression and its archive.
//!
//! A raw image streams from its decompressor into the volume. Anything else goes to a temporary file without a name,
//! so no path from an archive is ever used.

use std::{
    fs::File,
    io::{self, Read, Seek as _},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread::{self, JoinHandle},
};

use tidewater_proto::geometry::CHUNK_BYTES;

use super::{
    file_failure,
    format::{Format, has},
    input::{Input, Source},
    manifest::Manifest,
    raw, unsuitable,
};
use crate::failure::{Code, Failure};

/// An OVA may be compressed, and so may the disk in it.
const LAYERS_MAX: usize = 4;
/// Members that an error lists.
const LISTED_MAX: usize = 16;

struct Compression {
    program: &'static str,
    options: &'static [&'static str],
    extension: &'static str,
    /// Offsets and magic numbers.
    signatures: &'static [(usize, &'static [u8])],
}

static COMPRESSIONS: [Compression; 4] = [
    Compression {
        program: "gzip",
        options: &[],
        extension: "gz",
        signatures: &[(0, b"\x1f\x8b\x08")],
    },
    Compression {
        program: "xz",
        options: &["-T0"],
        extension: "xz",
        signatures: &[(0, b"\xfd7zXZ\0")],
    },
    Compression { program: "bzip2", options: &[], extension: "bz2", signatures: &[(4, b"1AY&SY")] },
    // pzstd starts its files with a skippable frame.
    Compression {
        program: "zstd",
        options: &["--long=31"],
        extension: "zst",
        signatures: &[(0, b"\x28\xb5\x2f\xfd"), (0, b"\x50\x2a\x4d\x18")],
    },
];

/// An image without its packing.
pub(super) struct Unpacked {
    pub(super) input: Input,
    pub(super) format: Format,
    /// Whether `input` is no longer the file that the user has named.
    pub(super) was_packed: bool,
}

/// Unpacks the image at `path`. `disk` names a member of an archive, and `stated` is the format that the user has given.
pub(super) fn unpack(
    path: &Path,
    mut input: Input,
    stated: Option<Format>,
    mut disk: Option<&str>,
) -> Result<Unpacked, Failure> {
    let unreadable = |error| file_failure("read", path, &error);
    if stated == Some(Format::Raw)
        && without_compression(path) != path
        && let Some(Compression { program, .. }) = compression_of(&input.head)
    {
        return Err(unsuitable(path, format!("should be raw, but is in {program} format")).hint(
            "omit --format to decompress it; to import its bytes unchanged, redirect it to standard input",
        ));
    }
    let mut name = path.to_owned();
    let mut layers = 0;
    // Each iteration removes one layer.
    while stated != Some(Format::Raw) {
        let Some(packing) = packing_of(&input.head) else { break };
        // A guest can write any header to its raw disk.
        if input.is_device() || Format::of_extension(&name) == Some(Format::Raw) {
            return Err(unsuitable(path, format!("should be raw, but is in {packing} format"))
                .hint("--format raw imports its bytes unchanged"));
        }
        layers += 1;
        if layers > LAYERS_MAX {
            return Err(unsuitable(path, "is packed too many times").hint("unpack it first"));
        }
        if let Some(compression) = compression_of(&input.head) {
            name = without_compression(&name);
            input = Input::of_stream(Box::new(Decompressor::start(compression, input)?))
                .map_err(unreadable)?;
        } else {
            (name, input) = extract(path, input, disk.take())?;
        }
    }
    if disk.is_some() {
        return Err(
            unsuitable(path, "is not unpacked as an archive").hint("omit --disk or --format")
        );
    }
    if input.head.is_empty() {
        return Err(unsuitable(path, "is empty"));
    }
    let was_packed = layers > 0;
    let named = Format::of_extension(&name);
    let is_stream = input.size_bytes().is_none();
    let likely = stated.or(named).unwrap_or_else(|| Format::of_contents(&input.head, &[]));
    if is_stream && was_packed && likely != Format::Raw {
        input = spool(input.into_reader()).and_then(Input::of_file).map_err(unreadable)?;
    }
    let expected =
        if input.is_device() || is_stream && !was_packed { Some(Format::Raw) } else { named };
    let format =
        stated.map_or_else(|| Format::detect(path, (&input.head, &input.tail), expected), Ok)?;
    Ok(Unpacked { input, format, was_packed })
}

/// Names the compression or the archive format of a file that starts with `head`.
pub(super) fn packing_of(head: &[u8]) -> Option<&'static str> {
    compression_of(head).map(|one| one.program).or(has(head, 257, b"ustar").then_some("tar"))
}

fn compression_of(head: &[u8]) -> Option<&'static Compression> {
    let is_signed = |&(at, magic): &(usize, &[u8])| has(head, at, magic);
    COMPRESSIONS.iter().find(|one| one.signatures.iter().any(is_signed))
}

fn without_compression(name: &Path) -> PathBuf {
    let has_extension = |one: &Compression| {
        name.extension().is_some_and(|own| own.eq_ignore_ascii_case(one.extension))
    };
    if COMPRESSIONS.iter().any(has_extension) { name.with_extension("") } else { name.to_owned() }
}

/// Copies a stream to a sparse file in `TMPDIR`, or else `/var/tmp`, because `/tmp` may be in memory.
fn spool(reader: impl Read) -> io::Result<File> {
    let directory = std::env::var_os("TMPDIR").filter(|own| !own.is_empty());
    let directory = PathBuf::from(directory.unwrap_or_else(|| "/var/tmp".into()));
    let unwritable = |error: io::Error| {
        io::Error::other(format!(
            "cannot unpack it in {}: {error}; TMPDIR chooses another directory",
            directory.display()
        ))
    };
    let file = tempfile::tempfile_in(&directory).map_err(&unwritable)?;
    raw::copy_sparse(reader, &file, unwritable)?;
    Ok(file)
}

/// Returns the name and the contents of a tar archive's member `wanted`, or of its only disk image.
fn extract(path: &Path, input: Input, wanted: Option<&str>) -> Result<(PathBuf, Input), Failure> {
    let unreadable = |error| file_failure("read", path, &error);
    let mut archive = tar::Archive::new(input.into_reader());
    let mut disks = Vec::new();
    let mut found = None;
    let mut members = Vec::new();
    let mut manifest = None;
    let mut descriptor = None;
    for entry in archive.entries().map_err(unreadable)? {
        let mut entry = entry.map_err(unreadable)?;
        let name = entry.path().map_err(unreadable)?.into_owned();
        let kind = entry.header().entry_type();
        let inner = without_compression(&name);
        let text = name.to_string_lossy().into_owned();
        let is_disk = Format::of_extension(&inner).is_some()
            || inner.extension().is_some_and(|own| own == "img");
        let is_wanted = wanted.map_or(is_disk, |wanted| Path::new(wanted) == name);
        // macOS stores the attributes of NAME in a member ._NAME.
        let is_attributes =
            name.file_name().is_some_and(|own| own.as_encoded_bytes().starts_with(b"._"));
        if !(kind.is_file() || kind.is_gnu_sparse()) || is_attributes {
            continue;
        }
        members.push(name.clone());
        let has_extension = |extension: &str| name.extension().is_some_and(|own| own == extension);
        if is_wanted && found.is_none() {
            // The data of such a member starts with a map, which the library would return as part of it.
            if text.contains("GNUSparseFile.") {
                return Err(
                    unsuitable(path, "has a sparse file in the pax format").hint("unpack it first")
                );
            }
            let file = spool(&mut entry).map_err(unreadable)?;
            if file.metadata().map_err(unreadable)?.len() != entry.size() {
                return Err(unsuitable(path, format!("is incomplete: it ends within {text:?}"))
                    .hint("copy it again"));
            }
            found = Some((name, file));
        } else if has_extension("mf") && manifest.is_none() {
            manifest = Some(Manifest::read(path, &mut entry)?);
        } else if has_extension("ovf") && descriptor.is_none() {
            descriptor = Some((name, spool(&mut entry).map_err(unreadable)?));
        }
        if is_disk && disks.len() < LISTED_MAX {
            disks.push(format!("{text:?}"));
        }
    }
    // A decompressor verifies its checksum only at the end.
    let rest_bytes = io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(unreadable)?;
    if let Some(manifest) = manifest {
        manifest.verify(path, &members, found.iter().chain(&descriptor))?;
    } else if rest_bytes == 0 {
        // An archive ends with two empty blocks, of which the library has read only the first.
        return Err(unsuitable(path, "is incomplete: it lacks the end of a tar archive")
            .hint("copy it again, or unpack it and import the disk"));
    }
    match found.filter(|_| wanted.is_some() || disks.len() == 1) {
        Some((name, file)) => Ok((name, Input::of_file(file).map_err(unreadable)?)),
        None if disks.is_empty() => Err(unsuitable(path, "is a tar archive without a disk image")
            .hint("name a member with --disk; --format raw imports the archive's bytes unchanged")),
        None => Err(unsuitable(path, format!("has the disks {}", disks.join(", ")))
            .hint("import one at a time with --disk NAME")),
    }
}

/// The output of a decompressor. Its end is an error unless the program has succeeded.
struct Decompressor {
    program: &'static str,
    child: Child,
    output: ChildStdout,
    /// Copies a stream to the program's input.
    feeder: Option<JoinHandle<io::Result<u64>>>,
}

impl Decompressor {
    fn start(
        Compression { program, options, .. }: &Compression,
        input: Input,
    ) -> Result<Self, Failure> {
        let start = || -> io::Result<Self> {
            let (stdin, feeder) = if let Source::File { mut file, .. } = input.source {
                file.rewind()?;
                (Stdio::from(file), None)
            } else {
                let (from, mut to) = io::pipe()?;
                let mut reader = input.into_reader();
                (Stdio::from(from), Some(thread::spawn(move || io::copy(&mut reader, &mut to))))
            };
            let mut command = Command::new(program);
            command
                .arg("-dc")
                .args(*options)
                .stdin(stdin)
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            let mut child = command.spawn()?;
            let output = child.stdout.take().expect("it is piped");
            // With the default of 64 KiB, the two processes would mostly wait for each other.
            rustix::pipe::fcntl_setpipe_size(&output, CHUNK_BYTES as usize).ok();
            Ok(Self { program, child, output, feeder })
        };
        start().map_err(|error| {
            Failure::new(Code::Other, format!("cannot run {program}: {error}"))
                .hint(format!("install {program}, or unpack the image first"))
        })
    }

    fn finish(&mut self) -> io::Result<()> {
        let errors =
            self.child.stderr.take().map(io::read_to_string).transpose()?.unwrap_or_default();
        let status = self.child.wait()?;
        if !status.success() {
            let program = self.program;
            let cause = errors.split_whitespace().take(24).collect::<Vec<_>>().join(" ");
            return Err(io::Error::other(format!(
                "it is damaged or incomplete: {program} ended with {status}: {cause}"
            )));
        }
        let fed = self.feeder.take().map(|feeder| feeder.join().expect("copying does not panic"));
        fed.transpose().map(drop)
    }
}

impl Read for Decompressor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.output.read(buffer)? {
            0 if !buffer.is_empty() => self.finish().map(|()| 0),
            length => Ok(length),
        }
    }
}

impl Drop for Decompressor {
    fn drop(&mut self) {
        drop((self.child.kill(), self.child.wait()));
    }
}
