#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Hosts. Table tags 190 to 194 are reserved for them.
//!
//! A host has no row while it is in service: it consists of the chunkservers, meta nodes and attachments that carry
//! its name.

use std::{collections::BTreeSet, net::SocketAddr};

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::{
    ClusterState,
    rows::{AttachmentRow, Holder},
    table::tables,
};

tables! {
    /// The host of each member of the Raft group.
    meta_nodes: u64 => String = 190,
    /// Keyed by an id such as `s3`, so that events can still name the host of a process that has left.
    former: String => FormerRow = 191,
    /// The hosts that are out of service, by name.
    withdrawn: String => Withdrawal = 192,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerRow {
    pub(crate) host: String,
    /// The log index at which the process left.
    pub(crate) revision: u64,
}

/// The processes that an operator has taken out of service. They are listed by id, because the name may pass to
/// another machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Withdrawal {
    pub(crate) purpose: Purpose,
    pub(crate) servers: BTreeSet<ServerId>,
    pub(crate) meta_nodes: BTreeSet<u64>,
    /// The servers that were not cordoned before. Only these are uncordoned if the host returns.
    pub(crate) cordoned: BTreeSet<ServerId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Purpose {
    Maintenance { rebuild_after_ms: u64 },
    Removal,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Replaces the hosts of all meta nodes.
    NameMetaNodes {
        hosts: Vec<(u64, String)>,
    },
    /// Cordons the servers, and for a removal also drains them.
    Withdraw {
        name: String,
        purpose: Purpose,
        servers: BTreeSet<ServerId>,
        meta_nodes: BTreeSet<u64>,
    },
    /// Ends a maintenance, or cancels a removal.
    Return {
        name: String,
    },
    /// Removes the servers of a removal, and forgets the replicas on them that [are stale](is_stale_on).
    RemoveServers {
        name: String,
    },
    FinishRemoval {
        name: String,
    },
}

/// Whether the replica on `server` is stale: the replica set serves requests without it, and has every write that it
/// acknowledged.
pub(crate) fn is_stale_on(record: &SegmentRecord, server: ServerId) -> bool {
    record.former.iter().any(|former| former.server == server)
        && record.is_served()
        && record.members.len() >= usize::from(record.floor)
        && !has_diverged_on(record, server)
}

/// Whether the replica on `server` has committed writes that its set has lost.
pub(crate) fn has_diverged_on(record: &SegmentRecord, server: ServerId) -> bool {
    let absent = record.copy_on(server).and_then(|own| record.recovery.absent(own.replica));
    absent.is_some_and(|absent| absent.diverged)
}

impl Holder {
    /// The holder's host, as the chunkservers there name it.
    pub(crate) fn host_label(&self) -> &str {
        if self.topology.host.is_empty() { &self.host } else { &self.topology.host }
    }
}

impl ClusterState {
    /// The recorded host of a member of the Raft group.
    pub(crate) fn meta_host(&self, id: u64) -> Option<&str> {
        self.hosts.meta_nodes.get(&id).map(String::as_str)
    }

    /// The host of a current or former chunkserver or meta node, by an id such as `s3`.
    pub(crate) fn host_of(&self, id: &str) -> Option<&str> {
        let number = |prefix: char| id.strip_prefix(prefix)?.parse::<u64>().ok();
        let current = if let Some(server) = number('s') {
            self.servers.get(&ServerId(server)).map(|row| row.topology.host.as_str())
        } else {
            self.meta_host(number('m')?)
        };
        let former = || self.hosts.former.get(&id.to_owned()).map(|row| row.host.as_str());
        current.or_else(former).filter(|host| !host.is_empty())
    }

    /// The host label of the chunkservers at the IP address of `address`, or `None` unless they all have the same label.
    pub(crate) fn host_at(&self, address: &str) -> Option<&str> {
        let ip = address.parse::<SocketAddr>().ok()?.ip();
        let local = self.servers.values().filter(|row| row.address.control.ip() == ip);
        let mut labels = local.map(|row| row.topology.host.as_str());
        let first = labels.next().filter(|label| !label.is_empty())?;
        labels.all(|label| label == first).then_some(first)
    }

    /// Whether a chunkserver, a meta node or an unfinished host removal refers to the host `name`.
    pub(crate) fn has_host(&self, name: &str) -> bool {
        self.servers.values().any(|row| row.topology.host == name)
            || self.hosts.meta_nodes.values().any(|host| host == name)
            || self.withdrawal(name).is_some()
    }

    pub(crate) fn withdrawal(&self, name: &str) -> Option<&Withdrawal> {
        self.hosts.withdrawn.get(&name.to_owned())
    }

    pub(crate) fn is_in_maintenance(&self, host: &str) -> bool {
        self.withdrawal(host).is_some_and(|row| row.purpose != Purpose::Removal)
    }

    /// Whether the meta node's host is in maintenance or is being removed.
    pub(crate) fn is_meta_withdrawn(&self, id: u64) -> bool {
        self.hosts.withdrawn.values().any(|row| row.meta_nodes.contains(&id))
    }

    /// Whether the server leaves the cluster with its host.
    pub(crate) fn is_being_removed(&self, server: ServerId) -> bool {
        let mut rows = self.hosts.withdrawn.values();
        rows.any(|row| row.purpose == Purpose::Removal && row.servers.contains(&server))
    }

    /// The advice to show an operator when no other server can take the replicas of the draining `server`.
    pub(crate) fn drain_remedy(&self, server: ServerId) -> String {
        if self.is_being_removed(server) {
            return "add a host".to_owned();
        }
        format!("add a chunkserver, or cancel the drain with `tidewater node uncordon {server}`")
    }

    /// If the server's host is in maintenance, the time for which it may be down before its data is rebuilt.
    pub(crate) fn maintenance_ms(&self, server: ServerId) -> Option<u64> {
        let row = self.hosts.withdrawn.values().find(|row| row.servers.contains(&server))?;
        match row.purpose {
            Purpose::Maintenance { rebuild_after_ms } => Some(rebuild_after_ms),
            Purpose::Removal => None,
        }
    }

    pub(crate) fn attachments_on(&self, host: &str) -> impl Iterator<Item = &AttachmentRow> {
        self.attachments.values().filter(move |row| row.holder.host_label() == host)
    }

    /// The segments with a replica on `server` that is not retired.
    pub(crate) fn replicated_on(&self, server: ServerId) -> impl Iterator<Item = &SegmentRecord> {
        let records = self.index.on_server(server).filter_map(|segment| self.segment(segment));
        records.map(|record| &**record).filter(move |record| record.copy_on(server).is_some())
    }

    /// Describes a migration that keeps a replica on `server`. Repair leaves the segments of a migration alone.
    pub(crate) fn migration_keeping(&self, server: ServerId) -> Option<String> {
        let mut records = self.replicated_on(server);
        let record = records.find(|record| self.migrations.intent(record.segment).is_some())?;
        let row = self.migrations.running.get(&record.segment.volume)?;
        let id = row.id;
        let phase = if row.paused { "paused" } else { row.phase.name() };
        let remedy = if row.phase.can_roll_back() {
            format!("; `tidewater migration rollback {id}` ends it sooner")
        } else {
            String::new()
        };
        Some(format!(
            "migration {id} of volume {:?} ({phase}) keeps replicas on {server} until it ends{remedy}",
            row.volume_name
        ))
    }
}
