//! Finds the disks that predict their own failure, and tells an operator which disk holds a device.

use tidewater_proto::{health::JOURNAL_DEVICE, ids::ServerId, rpc};

use crate::{
    diagnosis::{Observations, Problem},
    state::{ClusterState, rows::ServerRow},
};

/// A server's last report counts even if the server is down, because a restart does not repair a disk.
pub(crate) fn failing(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = Vec::new();
    for (&id, row) in state.servers.iter() {
        let Some(beat) = observed.detector.beat(id) else { continue };
        let has_failed = |name: &str| beat.devices.iter().any(|one| one.name == name && one.failed);
        for disk in &beat.health.disks {
            if disk.health() == rpc::DiskHealth::Failing && !has_failed(&disk.device) {
                let place = location(&row.topology.host, [disk]);
                let message = format!("{}{place}; {}", disk.reason, advice(id, row, disk));
                found.push((format!("{id}/{}", disk.device), message));
            }
        }
    }
    found
}

/// A drained device still holds the journal and the catalog, and a server's only device has nowhere to drain to.
fn advice(id: ServerId, row: &ServerRow, disk: &rpc::DiskReport) -> String {
    if disk.holds_journal || disk.device == JOURNAL_DEVICE {
        format!("the disk holds the journal, so run `tidewater node drain {id}`, then replace it")
    } else if row.devices.len() == 1 {
        format!("run `tidewater node drain {id}`, then replace the disk")
    } else {
        format!("run `tidewater device drain {id} {}`, then replace the disk", disk.device)
    }
}

/// What is known about the disks of one device, in parentheses after a space. Empty if there are no reports.
pub(crate) fn location<'a>(
    host: &str,
    disks: impl IntoIterator<Item = &'a rpc::DiskReport>,
) -> String {
    let mut facts = Vec::new();
    for (position, disk) in disks.into_iter().enumerate() {
        if position == 0 {
            facts.extend([("host", host.to_owned()), ("path", disk.path.clone())]);
        }
        facts.extend([
            ("disk", disk.node.clone()),
            ("model", disk.model.clone()),
            ("serial number", disk.serial.clone()),
        ]);
        facts.extend(disk.wear_percent.map(|percent| ("wear", format!("{percent} %"))));
    }
    let known = facts.iter().filter(|(_, value)| !value.is_empty());
    let known: Vec<_> = known.map(|(name, value)| format!("{name} {value}")).collect();
    if known.is_empty() { String::new() } else { format!(" ({})", known.join(", ")) }
}
