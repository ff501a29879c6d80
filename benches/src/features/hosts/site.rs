//! The hosts that all stores share: network namespaces on a bridge, with their names, certificates and memory for disks.

use std::{
    env,
    fs::{self, File},
    io,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tidewater_jepsen::net::{Net, can_cut};
use tidewater_launcher::{Daemon, Host, SERVER_TLS_VARIABLE, ScratchDir, isolate_mounts};
use tidewater_proto::{host_name, meta_client, tls};

use super::disk::{Disk, Mounted};
use crate::features::tls::issue_certificates;

/// The hosts below this index have a disk and run servers.
pub(super) const SERVER_HOSTS: usize = 3;
pub(super) const FIRST_HOST: usize = 0;
pub(super) const CLIENT_HOST: usize = SERVER_HOSTS;

/// The field order is the required drop order.
pub(super) struct Site {
    net: Net,
    memory: Mounted,
    directory: ScratchDir,
}

impl Site {
    /// Creates the hosts, and makes this process and its children administrators on the first. The process must have
    /// no other thread yet.
    #[allow(unsafe_code, reason = "sets variables before any thread starts")]
    pub(super) fn create(binary: &Path) -> anyhow::Result<Self> {
        can_cut().map_err(|reason| anyhow!("cannot create the benchmark's hosts: {reason}"))?;
        let directory = ScratchDir::create(None)?;
        isolate_mounts(directory.path()).context("cannot create a mount namespace")?;
        let memory = Mounted::tmpfs(directory.path().join("memory"))?;
        let net = Net::new((0..=CLIENT_HOST).map(Daemon::Meta))?;
        let site = Self { net, memory, directory };
        for host in 0..=CLIENT_HOST {
            let config = site.config_directory(host);
            fs::create_dir(&config)?;
            fs::write(config.join(host_name::FILE), host_name::record(&name(host)))?;
        }
        // SAFETY: the process has no other thread yet.
        let set = |variable, value: &Path| unsafe { env::set_var(variable, value) };
        set("TIDEWATER_BIN", binary);
        issue_certificates(site.directory())?;
        set(tls::DIR_VARIABLE, &site.directory().join("admin"));
        set(SERVER_TLS_VARIABLE, &site.directory().join("server"));
        set(host_name::CONFIG_VARIABLE, &site.config_directory(FIRST_HOST));
        set(meta_client::store::DIR_VARIABLE, Path::new(""));
        Ok(site)
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The directory that gives a process the host's name.
    pub(super) fn config_directory(&self, host: usize) -> PathBuf {
        self.directory().join(name(host))
    }

    pub(super) fn host(&self, host: usize) -> Host {
        self.net.hosts()[&Daemon::Meta(host)].clone()
    }

    pub(super) fn namespace(&self, host: usize) -> PathBuf {
        self.host(host).namespace.expect("every host of a network has a namespace")
    }

    /// Creates a disk for each of the hosts that run servers.
    pub(super) fn create_disks(&self) -> anyhow::Result<Vec<Disk>> {
        let image = |host| self.memory.path().join(name(host));
        (0..SERVER_HOSTS).map(|host| Disk::create(&image(host))).collect()
    }

    /// Moves this thread to a host. The threads and processes that it starts meanwhile stay there.
    pub(super) fn visit(&self, host: usize) -> anyhow::Result<Visit> {
        let origin = File::open("/proc/thread-self/ns/net")?;
        enter(&File::open(self.namespace(host))?).context("cannot enter a network namespace")?;
        Ok(Visit { origin })
    }
}

/// Equals the label that the launcher gives the chunkserver with this index.
fn name(host: usize) -> String {
    format!("h{}", host + 1)
}

/// Returns the thread to its own network namespace on drop.
pub(super) struct Visit {
    origin: File,
}

impl Drop for Visit {
    fn drop(&mut self) {
        if let Err(error) = enter(&self.origin) {
            eprintln!("cannot leave a network namespace: {error}");
        }
    }
}

fn enter(namespace: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}
