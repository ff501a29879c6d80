//! Gathers the findings about the open files and memory of all processes, and about the disks of meta nodes.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tidewater_proto::{
    ids::{MetaId, SessionId},
    rpc::ProcessResources,
    units::ByteSize,
};

use crate::{
    health::{detector::Millis, resources::shortages, warnings::Raised},
    node::Node,
};

/// Clients send a heartbeat every 2 s.
const FORGET_AFTER: Millis = 10_000;
const CLIENTS_MAX: usize = 1_000;

type Reports = BTreeMap<SessionId, (ProcessResources, Millis)>;

/// The client processes that are short of a resource, each under its oldest session.
#[derive(Default)]
pub(crate) struct ClientShortages(Mutex<Reports>);

impl ClientShortages {
    fn current(&self, now: Millis) -> MutexGuard<'_, Reports> {
        let mut reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|_, (_, at)| now.saturating_sub(*at) < FORGET_AFTER);
        reports
    }
}

/// Records the report of the process that holds `sessions`.
pub(crate) fn hear_client(node: &Node, sessions: &[u64], report: Option<ProcessResources>) {
    let (state, now) = (&node.live.read().state, node.now());
    let held = sessions.iter().copied().map(SessionId).filter(|id| state.attachments.contains(id));
    let Some((session, report)) = held.min().zip(report) else { return };
    let mut reports = node.shortages.current(now);
    reports.remove(&session);
    if !shortages(&report).is_empty() && reports.len() < CLIENTS_MAX {
        reports.insert(session, (report, now));
    }
}

/// Adds the findings to those already in `raised`.
pub(super) fn check(node: &Node, raised: &mut Raised) {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut add = |code, subject: &str, message| {
        found.entry(code).or_default().push((subject.to_owned(), message));
    };
    let mut processes = Vec::new();
    for (id, health) in
        node.probed.reports().into_iter().chain([(MetaId(node.id), node.disk.health())])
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
        let (state, detector) = (&node.live.read().state, node.detector());
        let servers = super::reports(node, state, &detector);
        processes.extend(servers.filter_map(|(id, own)| Some((id.to_string(), own.resources?))));
        let clients = node.shortages.current(node.now());
        processes.extend(clients.iter().filter_map(|(session, &(resources, _))| {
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
