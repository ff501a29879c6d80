//! Gathers the findings about the open files and memory of all processes, and about the disks of meta nodes.

use std::collections::BTreeMap;

use tidewater_proto::{ids::MetaId, units::ByteSize};

use super::peers::Probed;
use crate::{
    consensus::Consensus,
    health::{resources::shortages, warnings::Raised},
    reports::{Clients, Fleet},
};

/// Adds the findings to those already in `raised`.
pub(super) fn check(
    consensus: &Consensus,
    fleet: &Fleet,
    clients: &Clients,
    probed: &Probed,
    raised: &mut Raised,
) {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut add = |code, subject: &str, message| {
        found.entry(code).or_default().push((subject.to_owned(), message));
    };
    let mut processes = Vec::new();
    for (id, health) in
        probed.reports().into_iter().chain([(MetaId(consensus.id), consensus.disk.health())])
    {
        let name = id.to_string();
        for disk in health.sick_disks {
            add("META_DISK_HUNG", &name, disk.reason);
        }
        for low in health.low_file_systems {
            let state = format!("the file system has {} left", ByteSize(low.free_bytes));
            add(
                "FILE_SYSTEM_LOW",
                &name,
                format!("{state}; free space, or the meta node will exit"),
            );
        }
        processes.extend(health.resources.map(|resources| (name, resources)));
    }
    {
        let (state, detector) = (&consensus.view().state, fleet.detector());
        let servers = super::reports(consensus.now(), state, &detector);
        processes.extend(servers.filter_map(|(id, own)| Some((id.to_string(), own.resources?))));
        let short = clients.shortages(consensus.now());
        processes.extend(short.iter().filter_map(|(session, &(resources, _))| {
            let holder = &state.attachments.get(session)?.holder;
            let (program, _) = holder.own_names();
            let program = if program.is_empty() { "client" } else { program };
            Some((format!("{program} on {}, pid {}", holder.host, resources.pid), resources))
        }));
    }
    for (name, resources) in processes {
        for (code, message) in shortages(&resources) {
            add(code, &name, message);
        }
    }
    for (code, added) in found {
        let all = raised.entry(code).or_default();
        *all = all.iter().cloned().chain(added).collect();
    }
}
