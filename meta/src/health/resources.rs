#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether a process is short of open files or memory.

use tidewater_proto::{rpc::ProcessResources, units::ByteSize};

/// A large machine is not short of memory while it has this much left, however small the fraction.
const AMPLE_BYTES: u64 = 512 << 20;

/// The code and the message of each finding.
pub(crate) fn shortages(resources: &ProcessResources) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let (open, limit) = (resources.open_files, resources.open_files_limit);
    if limit.saturating_sub(open) < limit / 5 {
        let state = if open >= limit {
            format!("has run out of open files at its limit of {limit}, so new connections fail")
        } else {
            format!("has {open} of at most {limit} files open")
        };
        found.push((
            "OPEN_FILES_LOW",
            format!("{state}; raise the limit (LimitNOFILE or ulimit -n)"),
        ));
    }
    let (used, limit) = (resources.memory_bytes, resources.memory_limit_bytes);
    if limit.saturating_sub(used) < AMPLE_BYTES.min(limit / 10) {
        let (used, limit) = (ByteSize(used), ByteSize(limit));
        let state = format!("its cgroup or machine uses {used} of {limit}, without page cache");
        found.push(("MEMORY_LOW", format!("{state}; add memory, or the process may be killed")));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_use_close_to_a_known_limit_is_a_shortage() {
        let codes = |used: u64, limit: u64| -> Vec<_> {
            let resources = ProcessResources {
                open_files: used,
                open_files_limit: limit,
                memory_bytes: used << 20,
                memory_limit_bytes: limit << 20,
                pid: 1,
            };
            shortages(&resources).into_iter().map(|(code, _)| code).collect()
        };
        assert_eq!([codes(9, 0).len(), codes(800, 1_000).len()], [0, 0]);
        assert_eq!(codes(900, 1_000), ["OPEN_FILES_LOW"]);
        assert_eq!(codes(901, 1_000), ["OPEN_FILES_LOW", "MEMORY_LOW"]);
        assert_eq!(codes(99_000, 100_000), ["OPEN_FILES_LOW"]);
    }
}
