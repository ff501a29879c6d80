//! A store on the three hosts, with its disks.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use tidewater_client::gateway::VhostUserDirectory;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec};
use tidewater_proto::host_name;

use super::{
    disk::Disk,
    plan::Case,
    results::PEER,
    site::{SERVER_HOSTS, Site},
};
use crate::{
    features::store::{Store, call},
    scene::configure_vhost_user,
};

/// Small segments give every server primaries of a small volume.
const SEGMENT_BYTES: u64 = 64 << 20;
const JOURNAL_BYTES: u64 = 256 << 20;
const CAPACITY_BYTES: u64 = 1_536 << 20;

/// The field order is the required drop order.
pub(super) struct Contender<'a> {
    pub(super) name: &'static str,
    pub(super) store: Store<'a>,
    /// The gateway runs only during its turns.
    pub(super) gateway: Option<Gateway>,
    _peer: Option<StopOnDrop<'a>>,
    _disks: Vec<Disk>,
}

pub(super) struct Gateway {
    pub(super) daemon: Daemon,
    pub(super) vhost_user: VhostUserDirectory,
}

/// A peer's program.
struct StopOnDrop<'a>(&'a Path);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        if let Err(error) = call(self.0, &["stop"]) {
            eprintln!("cannot stop the peer: {error:#}");
        }
    }
}

impl<'a> Contender<'a> {
    /// Starts a meta node and a chunkserver on each host, and reserves a gateway on the host of the case's client.
    pub(super) fn tidewater(
        name: &'static str,
        site: &Site,
        binary: PathBuf,
        case: Case,
    ) -> anyhow::Result<Self> {
        let mut spec = ClusterSpec {
            binary: Some(binary),
            metas: SERVER_HOSTS,
            chunkservers: SERVER_HOSTS,
            segment_bytes: SEGMENT_BYTES,
            journal_bytes: JOURNAL_BYTES,
            devices: vec![DeviceSpec { capacity_bytes: CAPACITY_BYTES, ..DeviceSpec::default() }],
            ..ClusterSpec::default()
        };
        let servers = (0..SERVER_HOSTS)
            .flat_map(|host| [(Daemon::Meta(host), host), (Daemon::Chunkserver(host), host)]);
        for (daemon, host) in servers.chain([(Daemon::Gateway(0), case.host())]) {
            let config = site.config_directory(host).display().to_string();
            spec.variables.insert(daemon, vec![(host_name::CONFIG_VARIABLE.to_owned(), config)]);
            spec.hosts.insert(daemon, site.host(host));
        }
        let mut disks = Vec::new();
        for (host, disk) in site.create_disks()?.into_iter().enumerate() {
            let directory = site.config_directory(host).join(format!("{name}-{case:?}"));
            spec.folders.insert(Daemon::Chunkserver(host), directory.join("data"));
            disks.push(disk.format(directory)?);
        }
        let store = Store::Tidewater(Box::new(Cluster::start(spec)?));
        Ok(Self { name, store, gateway: None, _peer: None, _disks: disks })
    }

    pub(super) fn peer(site: &'a Site, program: &'a Path) -> anyhow::Result<Self> {
        let disks = site.create_disks()?;
        let mut words = vec!["start".to_owned()];
        for (host, disk) in disks.iter().enumerate() {
            words.push(site.namespace(host).display().to_string());
            words.push(site.host(host).address.to_string());
            words.push(disk.path.clone());
        }
        let started = StopOnDrop(program);
        call(program, &words.iter().map(String::as_str).collect::<Vec<_>>())?;
        let store = Store::peer(program, site.directory());
        ensure!(!store.pids().is_empty(), "this benchmark needs the verb `pids` of --peer");
        Ok(Self { name: PEER, store, gateway: None, _peer: Some(started), _disks: disks })
    }

    pub(super) fn cluster(&mut self) -> Option<&mut Cluster> {
        match &mut self.store {
            Store::Tidewater(cluster) => Some(cluster),
            Store::Ceph(_) | Store::Peer(_) => None,
        }
    }

    /// Creates the volumes of the case, and their gateway.
    pub(super) fn create_volumes(&mut self, case: Case) -> anyhow::Result<()> {
        let volumes = case.volumes();
        volumes.iter().try_for_each(|volume| self.store.manage(&["create", volume, "1"]))?;
        let Some(cluster) = self.cluster() else { return Ok(()) };
        let exports: Vec<_> = volumes.iter().map(|volume| ExportSpec::exclusive(volume)).collect();
        let daemon = cluster.add_gateway(&exports)?;
        cluster.stop(daemon)?;
        let vhost_user = configure_vhost_user(cluster, daemon)?;
        self.gateway = Some(Gateway { daemon, vhost_user });
        Ok(())
    }

    /// Does nothing for a peer.
    pub(super) fn start_gateway(&mut self) -> anyhow::Result<()> {
        if let (Store::Tidewater(cluster), Some(gateway)) = (&mut self.store, &self.gateway) {
            cluster.restart(gateway.daemon)?;
        }
        Ok(())
    }

    /// Does nothing unless a gateway runs.
    pub(super) fn stop_gateway(&mut self) -> anyhow::Result<()> {
        if let (Store::Tidewater(cluster), Some(gateway)) = (&mut self.store, &self.gateway)
            && cluster.is_running(gateway.daemon)
        {
            cluster.stop(gateway.daemon)?;
        }
        Ok(())
    }

    /// Lets the servers exit normally, so that an instrumented binary writes its profile.
    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        let Some(cluster) = self.cluster() else { return Ok(()) };
        let hosts = 0..SERVER_HOSTS;
        let mut servers = hosts.clone().map(Daemon::Chunkserver).chain(hosts.map(Daemon::Meta));
        Ok(servers.try_for_each(|server| cluster.stop(server))?)
    }
}
