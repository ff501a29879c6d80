//! Finds the processes that are short of open files, memory or file system space.

use tidewater_proto::{rpc::ProcessResources, units::ByteSize};

use crate::{
    diagnosis::{Observations, Problem},
    state::ClusterState,
};

/// A large machine is not short of memory while it has this much left, however small the fraction.
const AMPLE_BYTES: u64 = 512 << 20;

pub(crate) fn low_open_files(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    check_processes(state, observed, open_files_shortage)
}

pub(crate) fn low_memory(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    check_processes(state, observed, memory_shortage)
}

/// Whether a report would raise a finding. The leader discards the other reports of clients.
pub(crate) fn has_shortage(resources: &ProcessResources) -> bool {
    open_files_shortage(resources).is_some() || memory_shortage(resources).is_some()
}

fn check_processes(
    state: &ClusterState,
    observed: &Observations,
    shortage: fn(&ProcessResources) -> Option<String>,
) -> Vec<Problem> {
    let meta_nodes = observed
        .meta_reports()
        .filter_map(|(id, health)| Some((id.to_string(), health.resources?)));
    let chunkservers = observed
        .server_reports(state)
        .filter_map(|(id, health)| Some((id.to_string(), health.resources?)));
    let clients = observed.client_shortages.iter().filter_map(|&(session, resources)| {
        let holder = &state.attachments.get(&session)?.holder;
        let (program, _) = holder.own_names();
        let program = if program.is_empty() { "client" } else { program };
        Some((format!("{program} on {}, pid {}", holder.host, resources.pid), resources))
    });
    let processes = meta_nodes.chain(chunkservers).chain(clients);
    processes.filter_map(|(name, resources)| Some((name, shortage(&resources)?))).collect()
}

fn open_files_shortage(resources: &ProcessResources) -> Option<String> {
    let open = resources.open_files;
    let limit = resources.open_files_limit;
    if limit.saturating_sub(open) >= limit / 5 {
        return None;
    }
    let state = if open >= limit {
        format!(
            "the process has run out of open files at its limit of {limit}, so new connections fail"
        )
    } else {
        format!("the process has {open} of at most {limit} files open")
    };
    Some(format!("{state}; raise the limit (LimitNOFILE or ulimit -n)"))
}

fn memory_shortage(resources: &ProcessResources) -> Option<String> {
    let used = ByteSize(resources.memory_bytes);
    let limit = ByteSize(resources.memory_limit_bytes);
    if limit.0.saturating_sub(used.0) >= AMPLE_BYTES.min(limit.0 / 10) {
        return None;
    }
    let state = format!("its cgroup or machine uses {used} of {limit}, without page cache");
    Some(format!("{state}; add memory, or the process may be killed"))
}

pub(crate) fn low_file_systems(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = Vec::new();
    for (server, health) in observed.server_reports(state) {
        for low in &health.low_file_systems {
            let danger = if health.copy_on_write_disks.contains(&low.device) {
                "and copies on write, as ZFS does; free space, or even overwrites will wait"
            } else {
                "less than the device's unused capacity; free space, or the server will refuse new data"
            };
            let message =
                format!("the file system has {} MiB left, {danger}", low.free_bytes >> 20);
            found.push((format!("{server}/{}", low.device), message));
        }
    }
    for (node, health) in observed.meta_reports() {
        for low in &health.low_file_systems {
            let message = format!(
                "the file system has {} left; free space, or the meta node will exit",
                ByteSize(low.free_bytes)
            );
            found.push((node.to_string(), message));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_use_close_to_a_known_limit_is_a_shortage() {
        for (used, limit, lacks_files, lacks_memory) in [
            (9, 0, false, false),
            (800, 1_000, false, false),
            (900, 1_000, true, false),
            (901, 1_000, true, true),
            (99_000, 100_000, true, false),
        ] {
            let resources = ProcessResources {
                open_files: used,
                open_files_limit: limit,
                memory_bytes: used << 20,
                memory_limit_bytes: limit << 20,
                pid: 1,
            };
            assert_eq!(open_files_shortage(&resources).is_some(), lacks_files, "{used} of {limit}");
            assert_eq!(memory_shortage(&resources).is_some(), lacks_memory, "{used} of {limit}");
        }
    }
}
