//! The manifest of an OVA, which lists the digests of the archive's other members.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read, Seek as _},
    path::{Path, PathBuf},
};

use ring::digest::{self, Algorithm};
use tidewater_proto::geometry::CHUNK_BYTES;

use super::{file_failure, unsuitable};
use crate::failure::Failure;

const MANIFEST_BYTES_MAX: u64 = 1 << 20;
const REMEDY: &str = "copy it again; to skip this check, unpack it and import the disk";

struct Entry {
    name: PathBuf,
    algorithm: &'static Algorithm,
    /// In lower-case hex.
    digest: String,
}

impl Entry {
    /// Parses a line such as `SHA256(disk.vmdk)= 9f86d0`.
    fn parse(line: &str) -> Option<Self> {
        let (algorithm, rest) = line.split_once('(')?;
        let (name, rest) = rest.rsplit_once(')')?;
        let digest = rest.trim().strip_prefix('=')?.trim().to_ascii_lowercase();
        let algorithm = match algorithm.trim().to_ascii_uppercase().as_str() {
            "SHA1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            "SHA256" | "SHA2-256" => &digest::SHA256,
            "SHA512" | "SHA2-512" => &digest::SHA512,
            _ => return None,
        };
        Some(Self { name: name.into(), algorithm, digest })
    }

    /// Whether this entry describes `member`. Compares only file names, because the manifest omits the archive's directories.
    fn names(&self, member: &Path) -> bool {
        member.file_name() == self.name.file_name()
    }

    /// Reads all of `file`, and leaves it at its start.
    fn matches(&self, mut file: &File) -> io::Result<bool> {
        let mut context = digest::Context::new(self.algorithm);
        let mut reader = BufReader::with_capacity(CHUNK_BYTES as usize, file);
        while let data @ [_, ..] = reader.fill_buf()? {
            context.update(data);
            let len = data.len();
            reader.consume(len);
        }
        file.rewind()?;
        Ok(hex::encode(context.finish()) == self.digest)
    }
}

pub(super) struct Manifest(Vec<Entry>);

impl Manifest {
    /// Reads the manifest of the archive at `path`.
    pub(super) fn read(path: &Path, member: impl Read) -> Result<Self, Failure> {
        let mut stored = Vec::new();
        let read = member.take(MANIFEST_BYTES_MAX).read_to_end(&mut stored);
        read.map_err(|error| file_failure("read", path, &error))?;
        let text = String::from_utf8_lossy(&stored);
        let lines = text.trim_start_matches('\u{feff}').lines();
        let parse = |line: &str| {
            Entry::parse(line).ok_or_else(|| {
                unsuitable(path, format!("has a manifest with the invalid line {line:?}"))
                    .hint(REMEDY)
            })
        };
        lines.filter(|line| !line.trim().is_empty()).map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Fails if the archive lacks a listed file, or if one of the `extracted` members has another digest.
    pub(super) fn verify<'a>(
        &self,
        path: &Path,
        members: &[PathBuf],
        extracted: impl Iterator<Item = &'a (PathBuf, File)>,
    ) -> Result<(), Failure> {
        let contradicts = |name: &Path, problem: &str| {
            let name = name.to_string_lossy();
            unsuitable(path, format!("contradicts its manifest: {name:?} {problem}")).hint(REMEDY)
        };
        let is_missing = |entry: &&Entry| !members.iter().any(|member| entry.names(member));
        if let Some(entry) = self.0.iter().find(is_missing) {
            return Err(contradicts(&entry.name, "is missing"));
        }
        for (name, file) in extracted {
            for entry in self.0.iter().filter(|entry| entry.names(name)) {
                if !entry.matches(file).map_err(|error| file_failure("read", path, &error))? {
                    return Err(contradicts(name, "has another checksum"));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_line_yields_its_name_and_digest_whatever_the_spacing(
            name in "[a-z()= .]{1,12}", digest in "[0-9a-fA-F]{40}", space in " ?", end in "\r?",
        ) {
            let entry = Entry::parse(&format!("SHA1{space}({name}){space}= {digest}{end}")).unwrap();
            prop_assert_eq!(entry.name, PathBuf::from(&name));
            prop_assert_eq!(entry.digest, digest.to_lowercase());
            let unknown = format!("MD5({name})= {digest}");
            prop_assert!(Entry::parse(&unknown).is_none());
        }
    }
}
