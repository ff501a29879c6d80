//! Recognises images by their first bytes, before qemu-img opens them and the files that they name.

use std::path::Path;

use clap::{
    ValueEnum,
    builder::{PossibleValuesParser, TypedValueParser},
};

use super::unsuitable;
use crate::failure::Failure;

/// The bytes that the functions of this module look at, at the start and at the end of a file.
pub(super) const HEAD_BYTES: u64 = 4096;
pub(super) const TAIL_BYTES: u64 = 512;

const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
const VMDK_MAGIC: &[u8] = b"KDMV";
const VHD_MAGIC: &[u8] = b"conectix";
const CONVERT: &str = "convert it with `qemu-img convert -O qcow2` first";
const UNPACK: &str = "unpack it first";
const EXTRACT: &str = "extract a disk image with its own tool first";

/// Files that are easily mistaken for raw images: offset, magic number, name and remedy.
const FOREIGN: &[(usize, &[u8], &str, &str)] = &[
    (0, b"\x04\x22\x4d\x18", "lz4", UNPACK),
    (0, b"\x02\x21\x4c\x18", "lz4", UNPACK),
    (0, b"LZIP", "lzip", UNPACK),
    (0, b"\x5d\0\0", "lzma", UNPACK),
    (0, b"\x89LZO\0", "lzop", UNPACK),
    (0, b"\x1f\x9d\x90", "compress", UNPACK),
    (0, b"PK\x03\x04", "zip", UNPACK),
    (0, b"PK\x07\x08", "zip", UNPACK),
    (0, b"7z\xbc\xaf\x27\x1c", "7z", UNPACK),
    (0, b"Rar!\x1a\x07", "RAR", UNPACK),
    (0, b"MSCF\0\0\0\0", "Cabinet", UNPACK),
    (0, b"07070", "cpio", UNPACK),
    (0, b"!<arch>\n", "ar", UNPACK),
    (0, b"QED\0", "QED", CONVERT),
    (0, b"QFI\xfb\0\0\0\x01", "qcow", CONVERT),
    (0, b"WithoutFreeSpace", "Parallels", CONVERT),
    (0, b"WithouFreSpacExt", "Parallels", CONVERT),
    (0, b"Bochs Virtual HD", "Bochs", CONVERT),
    (0, b"VMA\0", "Proxmox VMA", EXTRACT),
    (0, b"MSWIM\0", "WIM", EXTRACT),
    (0, b"EVF\t\r\n", "EWF", EXTRACT),
    (0, b"partclone-image", "Partclone", EXTRACT),
    (0, b"\x3a\xff\x26\xed", "Android sparse", EXTRACT),
    (0, b"rbd diff v", "RBD diff", EXTRACT),
    (0, b"QEVM\0", "QEMU memory state", "name the guest's disk instead"),
    (0, b"LibvirtQemudSave", "libvirt memory state", "name the guest's disk instead"),
];

/// What a failed download leaves in place of an image, in lower case.
const PAGES: [(&str, &str); 4] = [
    ("<!doctype", "an HTML page"),
    ("<html", "an HTML page"),
    ("<?xml", "an XML document"),
    ("version https://git-lfs", "a Git LFS pointer"),
];

/// Whether `bytes` has `magic` at the offset `at`.
pub(super) fn has(bytes: &[u8], at: usize, magic: &[u8]) -> bool {
    bytes.get(at..at + magic.len()) == Some(magic)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Raw,
    Qcow2,
    Vmdk,
    #[value(alias = "vpc")]
    Vhd,
    Vhdx,
    Vdi,
}

impl Format {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vhd => "VHD",
            Self::Vhdx => "VHDX",
            Self::Vdi => "VDI",
        }
    }

    /// The format's name in QEMU.
    pub(super) fn driver(self) -> &'static str {
        match self {
            Self::Vhd => "vpc",
            Self::Vhdx => "vhdx",
            Self::Vdi => "vdi",
            Self::Raw | Self::Qcow2 | Self::Vmdk => self.name(),
        }
    }

    pub(super) fn can_be_written(self) -> bool {
        matches!(self, Self::Raw | Self::Qcow2 | Self::Vmdk)
    }

    /// Parses the formats that `volume export` writes.
    pub(super) fn writable() -> impl TypedValueParser<Value = Self> {
        let formats = Self::value_variants().iter().filter(|format| format.can_be_written());
        PossibleValuesParser::new(formats.map(|format| format.name()))
            .try_map(|name| Self::from_str(&name, false))
    }

    pub(super) fn of_extension(path: &Path) -> Option<Self> {
        // VMware keeps a disk's raw data in NAME-flat.vmdk.
        if path.as_os_str().as_encoded_bytes().ends_with(b"-flat.vmdk") {
            return Some(Self::Raw);
        }
        Self::from_str(path.extension()?.to_str()?, true).ok()
    }

    /// The format that an image's first and last bytes indicate. `tail` is empty for a pipe.
    pub(super) fn of_contents(head: &[u8], tail: &[u8]) -> Self {
        let text = String::from_utf8_lossy(head.split(|&byte| byte == 0).next().unwrap_or(head));
        if has(head, 0, QCOW2_MAGIC) {
            Self::Qcow2
        } else if has(head, 0, VMDK_MAGIC) || has(head, 0, b"COWD") || text.contains("\ncreateType")
        {
            Self::Vmdk
        } else if has(head, 0, b"vhdxfile") {
            Self::Vhdx
        } else if has(head, 64, b"\x7f\x10\xda\xbe") {
            Self::Vdi
        } else if has(head, 0, VHD_MAGIC) || has(tail, 0, VHD_MAGIC) {
            // A fixed VHD has only a footer.
            Self::Vhd
        } else {
            Self::Raw
        }
    }

    /// A guest can write any header to its raw disk, so contents that contradict the `expected` format are refused.
    pub(super) fn detect(
        path: &Path,
        (head, tail): (&[u8], &[u8]),
        expected: Option<Self>,
    ) -> Result<Self, Failure> {
        let foreign = FOREIGN.iter().find(|(at, magic, ..)| has(head, *at, magic));
        let foreign = foreign.map(|&(.., name, remedy)| (name, remedy));
        if let Some((name, remedy)) = foreign.or(has(tail, 0, b"koly").then_some(("DMG", CONVERT)))
        {
            return Err(unsuitable(path, format!("is in {name} format"))
                .hint(format!("{remedy}; --format raw imports its bytes unchanged")));
        }
        let found = Self::of_contents(head, tail);
        if let Some(expected) = expected.filter(|&expected| expected != found) {
            let problem = format!("should be {}, but looks like {}", expected.name(), found.name());
            return Err(unsuitable(path, problem).hint(
                "state the format with --format; a pipe can carry only raw or packed images",
            ));
        }
        let text = head.trim_ascii_start().to_ascii_lowercase();
        match PAGES.iter().find(|(start, _)| text.starts_with(start.as_bytes())) {
            Some((_, name)) => Err(unsuitable(path, format!("is {name}"))
                .hint("download the image again; --format raw imports its bytes unchanged")),
            None => Ok(found),
        }
    }

    /// Whether the image is a differencing VHD. QEMU would read the parts in its parent as zeroes.
    pub(super) fn needs_parent(self, head: &[u8]) -> bool {
        self == Self::Vhd && has(head, 0, VHD_MAGIC) && has(head, 60, &[0, 0, 0, 4])
    }

    /// The kind of other file that qemu-img may open merely to describe the image.
    pub(super) fn external_data(self, head: &[u8]) -> Option<&'static str> {
        match self {
            Self::Raw | Self::Vhd | Self::Vhdx | Self::Vdi => None,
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
                // Version 1 of qcow is refused by name.
                let head = [magic, &[0xff], &tail].concat();
                let detect = |expected| Format::detect(Path::new("a"), (&head, &[]), expected).ok();
                prop_assert_eq!(detect(None), Some(format));
                prop_assert_eq!(detect(Format::of_extension(Path::new("a.RAW"))), None);
            }
            let without_capacity = [VMDK_MAGIC, &[0; 16], &tail].concat();
            prop_assert!(Format::Vmdk.external_data(&without_capacity).is_some());
        }
    }
}
