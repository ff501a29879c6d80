//! The cases, interfaces and jobs that can be selected.

use std::collections::BTreeSet;

use clap::ValueEnum;

use super::site::{CLIENT_HOST, FIRST_HOST};
use crate::{generator::Mix, library::sequential};

pub(super) const SMALL_READS: Mix = Mix::random("randread-4k-qd32", 4 << 10, 32, 1.0);
pub(super) const LARGE_WRITES: Mix = sequential("seqwrite-1m-qd8", 1 << 20, 8, 0.0);
const SMALL_WRITES: Mix = Mix::random("randwrite-4k-qd32", 4 << 10, 32, 0.0);

const JOBS: [Mix; 9] = [
    Mix::random("randread-4k-qd1", 4 << 10, 1, 1.0),
    SMALL_READS,
    Mix::random("randread-128k-qd16", 128 << 10, 16, 1.0),
    sequential("seqread-1m-qd8", 1 << 20, 8, 1.0),
    LARGE_WRITES,
    Mix::random("randwrite-128k-qd16", 128 << 10, 16, 0.0),
    Mix::random("randwrite-4k-qd1", 4 << 10, 1, 0.0),
    SMALL_WRITES,
    Mix::random("mixed7030-4k-qd32", 4 << 10, 32, 0.7),
];

/// The depth is that of each volume.
const JOBS_OF_MANY_VOLUMES: [Mix; 3] = [
    Mix::random("randread-4k-qd2", 4 << 10, 2, 1.0),
    Mix::random("randread-4k-qd16", 4 << 10, 16, 1.0),
    Mix::random("randwrite-4k-qd2", 4 << 10, 2, 0.0),
];

pub(super) fn job_names() -> BTreeSet<&'static str> {
    JOBS.iter().chain(&JOBS_OF_MANY_VOLUMES).map(|job| job.name).collect()
}

/// The cases run in this order, each on its own stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Case {
    /// The client is on the first of the three hosts
    Local,
    /// The client is on a fourth host
    Remote,
    /// The client on the first host uses 16 volumes at once
    Volumes,
    /// The client on the first host writes just after a snapshot
    Snapshot,
}

impl Case {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Local => "A client on one of the three hosts:",
            Self::Remote => "A client on a fourth host:",
            Self::Volumes => "16 volumes at once:",
            Self::Snapshot => "Just after a snapshot:",
        }
    }

    pub(super) fn jobs(self) -> &'static [Mix] {
        match self {
            Self::Local | Self::Remote => &JOBS,
            Self::Volumes => &JOBS_OF_MANY_VOLUMES,
            Self::Snapshot => &[SMALL_WRITES],
        }
    }

    /// The index of the client's host.
    pub(super) fn host(self) -> usize {
        if self == Self::Remote { CLIENT_HOST } else { FIRST_HOST }
    }

    pub(super) fn volumes(self) -> Vec<String> {
        let count = if self == Self::Volumes { 16 } else { 1 };
        (0..count).map(|index| format!("{self:?}{index}").to_lowercase()).collect()
    }

    /// The filled part of each volume.
    pub(super) fn filled_bytes(self) -> u64 {
        if self == Self::Volumes { 16 << 20 } else { 384 << 20 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Interface {
    /// fio on a gateway's Unix socket
    Nbd,
    /// This program's load generator on a gateway's vhost-user-blk socket
    Vhost,
    /// fio on the block device of a mount server
    Mount,
    /// This program's load generator on the client library
    Library,
    /// fio with the peer's own engine.
    #[value(skip)]
    Native,
}

impl Interface {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Nbd => "NBD",
            Self::Vhost => "vhost-user-blk",
            Self::Mount => "mount",
            Self::Library => "library",
            Self::Native => "native",
        }
    }
}
