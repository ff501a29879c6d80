//! Recognises images by their first bytes, before qemu-img opens them and the files that they name.

use std::path::Path;

use clap::ValueEnum;

use super::unsuitable;
use crate::failure::Failure;

/// The bytes that the functions of this module look at.
pub(super) const HEAD_BYTES: u64 = 4096;

const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
const VMDK_MAGIC: &[u8] = b"KDMV";
const CONVERT: &str = "convert it with `qemu-img convert -O qcow2` first";
const UNPACK: &str = "unpack it first";

/// Files that are easily mistaken for raw images: offset, magic number, name and remedy.
const FOREIGN: [(usize, &[u8], &str, &str); 14] = [
    (0, b"\x1f\x8b\x08", "gzip", UNPACK),
    (0, b"\xfd7zXZ\0", "xz", UNPACK),
    (0, b"\x28\xb5\x2f\xfd", "zstd", UNPACK),
    (0, b"\x04\x22\x4d\x18", "lz4", UNPACK),
    (4, b"1AY&SY", "bzip2", UNPACK),
    (0, b"PK\x03\x04", "zip", UNPACK),
    (0, b"7z\xbc\xaf\x27\x1c", "7z", UNPACK),
    (257, b"ustar", "tar or OVA", UNPACK),
    (0, b"vhdxfile", "VHDX", CONVERT),
    (0, b"conectix", "VHD", CONVERT),
    (64, b"\x7f\x10\xda\xbe", "VDI", CONVERT),
    (0, b"QED\0", "QED", CONVERT),
    (0, b"WithoutFreeSpace", "Parallels", CONVERT),
    (0, b"WithouFreSpacExt", "Parallels", CONVERT),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Raw,
    Qcow2,
    Vmdk,
}

impl Format {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
        }
    }

    pub(super) fn of_extension(path: &Path) -> Option<Self> {
        // VMware keeps a disk's raw data in NAME-flat.vmdk.
        if path.as_os_str().as_encoded_bytes().ends_with(b"-flat.vmdk") {
            return Some(Self::Raw);
        }
        Self::from_str(path.extension()?.to_str()?, true).ok()
    }

    /// A guest can write any header to its raw disk, so a header that contradicts the file's name or type is refused.
    pub(super) fn detect(path: &Path, head: &[u8], is_regular: bool) -> Result<Self, Failure> {
        let has = |at: usize, magic: &[u8]| head.get(at..at + magic.len()) == Some(magic);
        if let Some((.., name, remedy)) = FOREIGN.iter().find(|(at, magic, ..)| has(*at, magic)) {
            return Err(unsuitable(path, format!("is in {name} format"))
                .hint(format!("{remedy}; --format raw imports its bytes unchanged")));
        }
        // A fixed VHD has only a footer, which qemu-img does not detect either.
        if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vhd")) {
            return Err(unsuitable(path, "has the extension of the VHD format")
                .hint("convert it with `qemu-img convert -f vpc -O qcow2` first"));
        }
        let text = String::from_utf8_lossy(head.split(|&byte| byte == 0).next().unwrap_or(head));
        let found = if has(0, QCOW2_MAGIC) {
            Self::Qcow2
        } else if has(0, VMDK_MAGIC) || has(0, b"COWD") || text.contains("\ncreateType") {
            Self::Vmdk
        } else {
            Self::Raw
        };
        let expected = if is_regular { Self::of_extension(path) } else { Some(Self::Raw) };
        let Some(expected) = expected.filter(|&expected| expected != found) else {
            return Ok(found);
        };
        let problem = format!("should be {}, but looks like {}", expected.name(), found.name());
        Err(unsuitable(path, problem)
            .hint("state the format with --format; a pipe can carry only raw images"))
    }

    /// The kind of other file that qemu-img may open merely to describe the image.
    pub(super) fn external_data(self, head: &[u8]) -> Option<&'static str> {
        match self {
            Self::Raw => None,
            // Bit 2 of the incompatible features, which version 2 lacks.
            Self::Qcow2 => (head.starts_with(QCOW2_MAGIC)
                && head.get(7) != Some(&2)
                && head.get(79).is_some_and(|bits| bits & 4 != 0))
            .then_some("an external data file"),
            // QEMU also follows the descriptor inside a sparse extent whose capacity is 0.
            Self::Vmdk => (!head.starts_with(VMDK_MAGIC)
                || head.get(12..20).is_none_or(|capacity| capacity == [0; 8]))
            .then_some("extent files"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_header_of_any_length_is_never_taken_for_raw_data(tail in vec(any::<u8>(), 0..300)) {
            for (magic, format) in [(QCOW2_MAGIC, Format::Qcow2), (VMDK_MAGIC, Format::Vmdk)] {
                let head = [magic, &tail].concat();
                let detect = |name, is_regular| Format::detect(Path::new(name), &head, is_regular).ok();
                prop_assert_eq!(detect("a.img", true), Some(format));
                prop_assert_eq!(detect("a.RAW", true), None);
                prop_assert_eq!(detect("a.img", false), None);
            }
            let without_capacity = [VMDK_MAGIC, &[0; 16], &tail].concat();
            prop_assert!(Format::Vmdk.external_data(&without_capacity).is_some());
        }
    }
}
