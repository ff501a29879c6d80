//! `tidewater join --address` on a host that has already joined: moves its servers to the new address.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use futures::future::join_all;
use tidewater_base::{
    config::{self, ChunkserverFile, GatewayFile},
    failure::{Code, Failure},
    status_of,
};
use tidewater_client::{Cluster, MetaError};
use tidewater_proto::{
    rpc,
    tls::{self, Credentials, Mode, Role},
};
use toml::{Table, Value};

use super::{
    HostDefaults, Joined, checks, disks, environment, files,
    machine::{Machine, Member},
    options::MachineArgs,
    progress::{Admission, Progress},
    readiness,
    services::{self, Running, Service, Start},
    settings,
};

const RETRY_PAUSE: Duration = Duration::from_millis(200);
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// A host's finished set-up or join, and its new address.
pub(super) struct Move {
    pub(super) progress: Progress,
    pub(super) admission: Admission,
    pub(super) address: IpAddr,
}

impl Move {
    /// Whether the files in `config` have another address, or an earlier move is unfinished.
    pub(super) fn is_needed(&self, config: &Path) -> bool {
        let written = if self.admission.meta_id == 0 {
            settings::chunkserver_address(&config.join("chunkserver.toml"))
        } else {
            settings::meta_address(&config.join("meta.toml"))
        };
        let written = written.ok().and_then(|text| text.parse::<SocketAddr>().ok());
        self.progress.is_moving
            || written.map_or(self.admission.address, |old| old.ip()) != self.address
    }

    /// Rewrites the files, restarts the servers and informs the cluster. Safe to repeat.
    pub(super) fn run(
        mut self,
        args: &MachineArgs,
        (config, lock): (PathBuf, File),
        timeout: Duration,
        on_moved: impl FnOnce(&Joined) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let has = |name: &str| config.join(name).exists();
        let meta = Some(Service::Meta).filter(|_| self.admission.meta_id != 0);
        let chunkserver = Some(Service::Chunkserver)
            .filter(|_| has("chunkserver.toml") && !self.admission.is_witness);
        let member = Member {
            name: args.host_name(Some(&self.admission))?,
            role: Role::Server.name().to_owned(),
            services: meta.into_iter().chain(chunkserver).collect(),
            is_host: true,
            is_witness: self.admission.is_witness,
        };
        let tls = config::read::<GatewayFile>(&config.join("gateway.toml"))?.tls.dir;
        let mut machine = Machine::new(args, config, tls.as_deref(), member)?;
        disks::mount_recorded(&machine)?;
        // The package installs the chunkserver's file on every host.
        if !checks::has_data(&machine, Service::Chunkserver)? {
            machine.member.services.retain(|&service| service != Service::Chunkserver);
        }
        let machine = &machine;
        let install =
            async |running: &mut Running| self.install(args, machine, running, timeout).await;
        services::supervise(machine, lock, install, on_moved)
    }

    async fn install(
        &mut self,
        args: &MachineArgs,
        machine: &Machine,
        running: &mut Running,
        timeout: Duration,
    ) -> Result<Joined, Failure> {
        let start = Start::choose(args.start, machine).await?;
        checks::options(machine, args, start, true)?;
        let runs_meta = machine.member.runs(Service::Meta);
        if runs_meta {
            checks::same_meta_node(machine, &self.admission)?;
        }
        let must_restart = self.is_needed(&machine.config);
        self.progress.is_moving = true;
        self.progress.store()?;
        if runs_meta {
            self.move_meta_node(machine)?;
        }
        if machine.member.runs(Service::Chunkserver) {
            let file = machine.config_file(Service::Chunkserver);
            let ChunkserverFile { advertise, .. } = config::read(&file)?;
            settings::edit_file(&file, |table| {
                self.move_addresses(table, &["listen", "shard-listen", "metrics-listen"]);
                if advertise.is_some() {
                    settings::set(table, "advertise", self.address.to_string());
                }
            })?;
        }
        let host = HostDefaults::of_server(&machine.config)
            .ok_or_else(|| files::failed("use", &machine.tls, "it holds no server certificate"))?;
        tls::install(Some(Credentials::load(host.command_tls(), Mode::Require)?));
        if runs_meta {
            running.start(Service::Meta, start, machine, must_restart).await?;
            let address = settings::meta_address(&machine.config_file(Service::Meta))?;
            let id = self.admission.meta_id;
            if !running.during(readiness::meta_node(&address, id, start)).await? {
                return Err(Failure::new(
                    Code::Unreachable,
                    format!("no meta node runs at {address} yet"),
                )
                .hint("restart the servers, and run this command again"));
            }
            let retry = format!(
                "if other hosts have moved too, run this command there; then run `tidewater cluster set-addresses --node {id}={address}` \
                 as an admin, with a --node for each moved host"
            );
            let node = rpc::MetaNode { id, address, ..rpc::MetaNode::default() };
            running
                .during(set_meta_addresses(vec![node], timeout))
                .await
                .map_err(|failure| failure.hint(retry))?;
        }
        if machine.member.runs(Service::Chunkserver) {
            running.start(Service::Chunkserver, start, machine, must_restart).await?;
            let cluster = Cluster::builder().endpoints(&host.endpoints).timeout(timeout).build()?;
            running.during(readiness::chunkserver(machine, &cluster, start)).await?;
        }
        self.admission.address = self.address;
        self.progress.is_moving = false;
        self.progress.admission = Some(self.admission.clone());
        self.progress.store()?;
        eprintln!(
            "this host now has the address {}; restart its gateway, console and backup service, if it runs them",
            self.address
        );
        Ok(Joined::of(machine, &self.admission, true))
    }

    /// Changes the meta node's own file last, because a repeated run finds the old endpoint there.
    fn move_meta_node(&self, machine: &Machine) -> Result<(), Failure> {
        let file = machine.config_file(Service::Meta);
        let old = settings::meta_address(&file)?;
        // An advertised host name stays valid.
        if let Ok(parsed) = old.parse::<SocketAddr>() {
            let new = SocketAddr::new(self.address, parsed.port()).to_string();
            replace_endpoint(&machine.config, &old, &new)?;
        }
        settings::edit_file(&file, |table| {
            self.move_addresses(table, &["listen", "advertise", "metrics-listen"]);
        })
    }

    /// Changes the IP address in the values of `keys`. Wildcards stay, and so do metrics on another address.
    fn move_addresses(&self, table: &mut Table, keys: &[&str]) {
        for (key, value) in table.iter_mut().filter(|(key, _)| keys.contains(&key.as_str())) {
            let values = match value {
                Value::Array(values) => values.as_mut_slice(),
                single => std::slice::from_mut(single),
            };
            for value in values {
                if let Some(old) = value.as_str().and_then(|text| text.parse::<SocketAddr>().ok())
                    && !old.ip().is_unspecified()
                    && (key != "metrics-listen" || old.ip() == self.admission.address)
                {
                    *value = SocketAddr::new(self.address, old.port()).to_string().into();
                }
            }
        }
    }
}

/// Replaces an endpoint in the lists of meta nodes of the host's services and commands.
fn replace_endpoint(config: &Path, old: &str, new: &str) -> Result<(), Failure> {
    let replaced = |endpoint: &str| if endpoint == old { new } else { endpoint }.to_owned();
    for file in ["chunkserver.toml", "gateway.toml"].map(|name| config.join(name)) {
        if files::read(&file)?.is_some_and(|text| text.contains(old)) {
            settings::edit_file(&file, |table| {
                let listed = table.get("meta").and_then(Value::as_array).into_iter().flatten();
                let endpoints: Vec<_> = listed.filter_map(Value::as_str).map(replaced).collect();
                settings::set(table, "meta", endpoints);
            })?;
        }
    }
    let entries =
        [config.to_owned(), config.join("programs")].into_iter().flat_map(std::fs::read_dir);
    for file in entries.flatten().flatten().map(|entry| entry.path()) {
        if file.extension().is_some_and(|extension| extension == "env")
            && let Some(listed) = files::read(&file)?
                .and_then(|text| environment::value(&text, settings::ENDPOINT_VARIABLE))
            && listed.split(',').any(|endpoint| endpoint == old)
        {
            let endpoints: Vec<_> = listed.split(',').map(replaced).collect();
            settings::set_variables(&file, &[(settings::ENDPOINT_VARIABLE, &endpoints.join(","))])?;
        }
    }
    Ok(())
}

/// Records the new addresses of meta `nodes`. Contacts all members directly, so it needs no leader.
pub async fn set_meta_addresses(
    nodes: Vec<rpc::MetaNode>,
    timeout: Duration,
) -> Result<(), Failure> {
    if nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>().len() < nodes.len() {
        return Err(Failure::new(Code::Usage, "a meta node is listed twice"));
    }
    let mut cluster = None;
    let mut members = BTreeMap::new();
    for rpc::MetaNode { id, address, .. } in &nodes {
        let status = status_of(address).await.map_err(|error| {
            Failure::from(error).hint(format!("start meta node {id} at {address} first"))
        })?;
        let is_member = status.nodes.iter().any(|member| member.id == *id);
        if status.node != *id
            || !is_member
            || *cluster.get_or_insert(status.cluster.clone()) != status.cluster
        {
            let message = format!("the node at {address} is not member {id} of this cluster");
            return Err(Failure::new(Code::Conflict, message).hint("nothing was changed"));
        }
        members.extend(status.nodes.into_iter().map(|member| (member.id, member.address)));
    }
    members.extend(nodes.iter().map(|node| (node.id, node.address.clone())));
    let request = rpc::SetMetaAddressesRequest { cluster: cluster.unwrap_or_default(), nodes };
    let began = Instant::now();
    loop {
        let replies =
            join_all(members.values().map(|address| send_addresses(address, request.clone())))
                .await;
        if replies.contains(&Ok(true)) {
            return Ok(());
        }
        if began.elapsed() >= timeout {
            let errors = replies.into_iter().filter_map(Result::err);
            return Err(match errors.into_iter().find(|error| !error.is_transient()) {
                Some(refusal) => refusal.into(),
                None => Failure::new(Code::TimedOut, "no leader has committed the new addresses")
                    .hint("list every node that has moved, and check that a majority is running"),
            });
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn send_addresses(
    address: &str,
    request: rpc::SetMetaAddressesRequest,
) -> Result<bool, MetaError> {
    let node =
        Cluster::builder().endpoints([address]).single_node().timeout(NODE_TIMEOUT).build()?;
    Ok(node.set_meta_addresses(request).await?.committed)
}
