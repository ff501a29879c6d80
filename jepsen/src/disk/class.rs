//! Classifies the files of a data directory by path.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{fmt, path::Path};

/// Kind of file in a data directory. See `docs/reference/formats.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// A shard's journal.
    Journal,
    /// Chunks of a device.
    Slots,
    /// Database of a chunkserver.
    Catalog,
    /// Database of a meta node: Raft log and state.
    RaftLog,
    /// Anything else: identity, locks, snapshots.
    Other,
}

impl Class {
    /// Classifies a path relative to the data directory.
    pub fn of(path: &Path) -> Self {
        let first = path.components().next().and_then(|part| part.as_os_str().to_str());
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        match first {
            Some("journal") => Self::Journal,
            Some("catalog") => Self::Catalog,
            Some("db") => Self::RaftLog,
            _ if name == "slots" || name == "slots.new" => Self::Slots,
            _ => Self::Other,
        }
    }
}

/// The number of the device `dN` that holds the file at `path`.
pub(super) fn device_of(path: &Path) -> Option<u8> {
    path.parent()?.file_name()?.to_str()?.strip_prefix('d')?.parse().ok()
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Journal => "journal",
            Self::Slots => "slots",
            Self::Catalog => "catalog",
            Self::RaftLog => "Raft log",
            Self::Other => "other files",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_data_directories_have_their_class() {
        for (path, class) in [
            ("journal/journal-0-3", Class::Journal),
            ("journal/journal-0-3.new", Class::Journal),
            ("d0/slots", Class::Slots),
            ("catalog/000004.log", Class::Catalog),
            ("db/000004.log", Class::RaftLog),
            ("snapshots/7/meta.json", Class::Other),
            ("identity.json", Class::Other),
        ] {
            assert_eq!(Class::of(Path::new(path)), class, "{path}");
        }
    }
}
