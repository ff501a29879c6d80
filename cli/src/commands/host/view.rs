//! The rows of `tidewater host list`.

use std::collections::BTreeSet;

use serde::Serialize;
use tidewater_proto::rpc::{self, host::Mode};

use crate::output::{item, or_dash};

/// The host's chunkservers and meta nodes, each with an id such as `s3`.
pub(super) fn processes(host: &rpc::Host) -> impl Iterator<Item = (String, &rpc::HostProcess)> {
    let servers = host.servers.iter().map(|own| (format!("s{}", own.id), own));
    servers.chain(host.meta_nodes.iter().map(|own| (format!("m{}", own.id), own)))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HostView {
    name: String,
    state: &'static str,
    mode: &'static str,
    roles: Vec<String>,
    servers: Vec<u64>,
    meta_nodes: Vec<u64>,
    addresses: BTreeSet<String>,
    replicas: u32,
    attachments: u32,
    #[serde(skip)]
    ids: Vec<String>,
}

const IN_SERVICE: &str = "in-service";

impl From<&rpc::Host> for HostView {
    fn from(host: &rpc::Host) -> Self {
        let has_live = processes(host).any(|(_, own)| own.up);
        let has_dead = processes(host).any(|(_, own)| !own.up);
        Self {
            name: host.name.clone(),
            state: match (has_live, has_dead) {
                (true, true) => "partly-down",
                (true, false) => "up",
                (false, false) if host.attachments > host.silent_attachments => "up",
                (false, _) => "down",
            },
            mode: match host.mode() {
                Mode::InService => IN_SERVICE,
                Mode::Maintenance => "maintenance",
                Mode::Removing => "removing",
            },
            roles: host.roles.clone(),
            servers: host.servers.iter().map(|own| own.id).collect(),
            meta_nodes: host.meta_nodes.iter().map(|own| own.id).collect(),
            addresses: processes(host).map(|(_, own)| own.address.clone()).collect(),
            replicas: host.replicas,
            attachments: host.attachments,
            ids: processes(host).map(|(id, _)| id).collect(),
        }
    }
}

item! {
    "Host" for HostView, |self, _|
    name: self.name;
    "NAME" => self.name,
    "STATE" => match self.mode {
        IN_SERVICE => self.state.to_owned(),
        mode => format!("{},{mode}", self.state),
    },
    "ROLES" => or_dash(Some(self.roles.join(","))),
    "IDS" => or_dash(Some(self.ids.join(","))),
    "ADDRESS" => or_dash(Some(self.addresses.iter().cloned().collect::<Vec<_>>().join(","))),
    "REPLICAS" => self.replicas,
    "ATTACHMENTS" => self.attachments,
}
