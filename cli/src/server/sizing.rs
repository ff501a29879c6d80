//! Chooses a chunkserver's shard addresses and memory from its configuration and its machine.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::net::SocketAddr;

use tidewater_base::config::{ChunkserverFile, Count};
use tidewater_chunkserver::store::{SHARD_MEMORY_BYTES, SHARD_MEMORY_BYTES_MIN};

use super::resources::Resources;
use crate::{
    failure::{Code, Failure},
    units::ByteSize,
};

const DEFAULT_SHARD: ([u8; 4], u16) = ([127, 0, 0, 1], 7411);
/// Most shards that are chosen automatically. Every shard connects to every shard of its peers.
const AUTO_SHARDS_MAX: u64 = 16;
/// Least device capacity per automatic shard. A segment belongs to one shard, so a shard with only a few
/// segments would often be idle, and still take a journal and memory.
const SHARD_CAPACITY_MIN: u64 = 16 << 30;
/// Automatic shards fill at most 1/N of the data directory's free space with their journals.
const JOURNAL_SHARE: u64 = 4;
/// By default a server takes 1/N of the machine's memory, because it may share the machine with its clients.
const MACHINE_SHARE: u64 = 4;
/// The default memory is at most this much per shard, plus 1/N of the capacity, with which all chunk rows are cached.
const DEFAULT_SHARD_MEMORY_MAX: u64 = 2 << 30;
const CAPACITY_SHARE: u64 = 256;

/// The state of a server's disks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disks {
    /// The shard count of the data directory, unless it is new.
    pub(super) existing_shards: Option<usize>,
    /// Total capacity of the devices.
    pub(super) capacity_bytes: u64,
    /// Number of shard journals that fit in the data directory's free space.
    pub(super) journals_that_fit: u64,
}

/// The outcome of sizing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sizing {
    pub(super) shard_listen: Vec<SocketAddr>,
    pub(super) memory_bytes: u64,
}

/// Whether the configuration leaves the shard count to the server.
pub(super) fn is_automatic(file: &ChunkserverFile) -> bool {
    file.shards.map_or(file.shard_listen.is_empty(), |count| count == Count::Auto)
}

/// Sizes a chunkserver.
///
/// # Errors
///
/// `Usage`, if `shards`, `shard-listen` and `memory` contradict each other.
pub(super) fn choose(
    file: &ChunkserverFile,
    machine: Resources,
    disks: Disks,
) -> Result<Sizing, Failure> {
    let is_listed = file.shards.is_none() && !file.shard_listen.is_empty();
    // A quarter of a cgroup's limit is left for the page cache and for bursts.
    let share = (machine.physical_bytes / MACHINE_SHARE).min(machine.limit_bytes / 4 * 3);
    let shards = match (file.shards, disks.existing_shards) {
        (Some(Count::Exactly(count)), _) => count.get(),
        _ if is_listed || file.shard_listen.len() > 1 => file.shard_listen.len(),
        (_, Some(existing)) => existing,
        (_, None) => {
            let memory = file.memory.map_or(share, |size| size.0);
            let most = (machine.cores.get() as u64)
                .min(memory / SHARD_MEMORY_BYTES)
                .min(disks.capacity_bytes / SHARD_CAPACITY_MIN)
                .min(disks.journals_that_fit / JOURNAL_SHARE);
            most.clamp(1, AUTO_SHARDS_MAX) as usize
        }
    };
    let per_shard = |bytes: u64| bytes * shards as u64;
    let least = per_shard(SHARD_MEMORY_BYTES_MIN);
    let usual = per_shard(SHARD_MEMORY_BYTES).min(machine.limit_bytes).max(least);
    let useful = per_shard(DEFAULT_SHARD_MEMORY_MAX) + disks.capacity_bytes / CAPACITY_SHARE;
    let memory_bytes = match file.memory {
        Some(memory) if memory.0 < least => {
            let message =
                format!("memory is {memory}, but {shards} shards need {}", ByteSize(least));
            let each = ByteSize(SHARD_MEMORY_BYTES_MIN);
            let hint = format!("set `memory` to at least {each} per shard");
            return Err(Failure::new(Code::Usage, message).hint(hint));
        }
        Some(memory) => memory.0,
        // Servers with listed addresses often share a machine, so they do not grow with it.
        None if is_listed => least,
        None => share.clamp(usual, useful),
    };
    Ok(Sizing { shard_listen: addresses(&file.shard_listen, shards)?, memory_bytes })
}

/// Extends a single address to consecutive ports. Port 0 lets every shard choose a free one.
fn addresses(listed: &[SocketAddr], shards: usize) -> Result<Vec<SocketAddr>, Failure> {
    let first = match *listed {
        [] => DEFAULT_SHARD.into(),
        [first] => first,
        _ if listed.len() == shards => return Ok(listed.to_vec()),
        _ => {
            let message =
                format!("`shards` is {shards}, but `shard-listen` has {} addresses", listed.len());
            let hint = "list one address per shard, or only that of the first shard";
            return Err(Failure::new(Code::Usage, message).hint(hint));
        }
    };
    let step = usize::from(first.port() != 0);
    let address = |shard: usize| {
        let mut address = first;
        address.set_port(u16::try_from(usize::from(first.port()) + shard * step).ok()?);
        Some(address)
    };
    (0..shards).map(address).collect::<Option<_>>().ok_or_else(|| {
        Failure::new(Code::Usage, format!("{shards} shards from {first} would exceed port 65535"))
            .hint("choose a lower port in `shard-listen`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const NEW: Disks =
        Disks { existing_shards: None, capacity_bytes: 1 << 40, journals_that_fit: 999 };

    fn machine(cores: usize, physical_gib: u64) -> Resources {
        let cores = cores.try_into().expect("positive");
        Resources { cores, physical_bytes: physical_gib * GIB, limit_bytes: u64::MAX }
    }

    fn sized(text: &str, machine: Resources, disks: Disks) -> Result<Sizing, String> {
        choose(&toml::from_str(text).expect("valid"), machine, disks).map_err(|e| e.to_string())
    }

    /// Shards, and memory in MiB.
    fn chosen(text: &str, machine: Resources, disks: Disks) -> (usize, u64) {
        let sizing = sized(text, machine, disks).expect("consistent");
        (sizing.shard_listen.len(), sizing.memory_bytes >> 20)
    }

    #[test]
    fn a_new_server_has_a_shard_per_core_as_far_as_memory_and_disks_allow() {
        assert_eq!(chosen("", machine(8, 32), NEW), (8, 8_192));
        assert_eq!(chosen("", machine(128, 1_024), NEW), (16, 36_864));
        let large = Disks { capacity_bytes: 64 << 40, ..NEW };
        assert_eq!(chosen("", machine(128, 1_024), large), (16, 262_144));
        assert_eq!(chosen("", machine(8, 4), NEW), (2, 1_024));
        assert_eq!(chosen("", machine(8, 1), NEW), (1, 512));
        assert_eq!(chosen("memory = '1600MiB'", machine(8, 32), NEW), (3, 1_600));
        assert_eq!(chosen("", machine(8, 32), Disks { capacity_bytes: 40 * GIB, ..NEW }).0, 2);
        assert_eq!(chosen("", machine(8, 32), Disks { journals_that_fit: 13, ..NEW }).0, 3);
    }

    #[test]
    fn a_cgroup_limit_lowers_the_default_memory() {
        let limited = |mib: u64| Resources { limit_bytes: mib << 20, ..machine(8, 32) };
        assert_eq!(chosen("", limited(2_048), NEW), (3, 1_536));
        assert_eq!(chosen("", limited(400), NEW), (1, 400));
        assert_eq!(chosen("shard-listen = ['[::1]:9']", limited(400), NEW), (1, 256));
    }

    #[test]
    fn listed_addresses_and_existing_directories_keep_their_shards() {
        let large = machine(8, 32);
        assert_eq!(chosen("shard-listen = ['[::1]:9']", large, NEW), (1, 256));
        assert_eq!(chosen("shard-listen = ['[::1]:9', '[::1]:5']", large, NEW), (2, 512));
        for existing in [1, 12] {
            let disks = Disks { existing_shards: Some(existing), ..NEW };
            assert_eq!(chosen("", large, disks).0, existing);
            assert_eq!(
                chosen("shards = 'auto'\nshard-listen = ['[::1]:9']", large, disks).0,
                existing
            );
        }
    }

    #[test]
    fn one_address_is_extended_to_consecutive_ports() {
        let ports = |text| {
            let sizing = sized(text, machine(2, 32), NEW).expect("consistent");
            sizing.shard_listen.iter().map(SocketAddr::port).collect::<Vec<_>>()
        };
        assert_eq!(ports(""), [7411, 7412]);
        assert_eq!(
            ports("shards = 3\nshard-listen = ['10.0.0.1:65533']"),
            [65_533, 65_534, 65_535]
        );
        assert_eq!(ports("shards = 'auto'\nshard-listen = ['10.0.0.1:0']"), [0, 0]);
    }

    #[test]
    fn contradictory_settings_are_refused() {
        for (text, expected) in [
            ("shards = 3\nshard-listen = ['[::1]:9', '[::1]:5']", "2 addresses"),
            ("shards = 2\nshard-listen = ['[::1]:65535']", "65535"),
            ("shards = 4\nmemory = '1000MiB'", "need 1GiB"),
        ] {
            let error = sized(text, machine(2, 32), NEW).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
