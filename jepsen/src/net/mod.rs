//! A network for one cluster: a namespace for each process, joined by a bridge on which the clients
//! are, and faults between them.
//!
//! ```text
//! namespace meta-1: eth0 10.213.x.11 ┐
//! namespace chunkserver-1: eth0 ...  ┼── bridge 10.213.x.1 (clients and the harness)
//! ```
//!
//! Alternatively each `eth0` is a TAP device on a user-space switch that can delay, duplicate and reorder
//! frames.
//!
//! nftables drops packets on ingress, which allows one-way partitions. A token bucket limits the egress rate.
//! Every resource has its owner's process id in its name and is removed on drop, or by the next owner if this
//! one was killed.

mod proxy;
mod rules;
mod switch;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use tidewater_launcher::{Daemon, Host};

pub use proxy::{Link, Passage, Proxies};
use rules::{Rules, dropped, held_up};
use switch::{Switch, tap};
pub use wire::{Happened, Wire};

pub use crate::command::CommandError;
use crate::command::{self, run_with_input};

/// Prefix of all resource names. A network is `twj<pid>x<serial>`; its namespaces append `-<n>` and its veth
/// devices `v<n>`.
const PREFIX: &str = "twj";
/// Where `ip netns` keeps namespaces.
const NAMESPACES: &str = "/run/netns";
/// Where the kernel shows network devices.
const LINKS: &str = "/sys/class/net";
/// Burst size of the token bucket. A 64 KiB frame must fit.
const BURST_BYTES: u32 = 68 << 10;

/// Why the network could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A network configuration command failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The switch could not be made.
    #[error("cannot create the user-space switch")]
    Switch(#[source] io::Error),
    /// The network has no user-space switch.
    #[error("the network has no user-space switch")]
    NoSwitch,
}

/// A host in the test network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The host of a cluster process.
    Seat(Daemon),
    /// The host of clients that are separate processes.
    Clients,
}

impl From<Daemon> for Place {
    fn from(daemon: Daemon) -> Self {
        Self::Seat(daemon)
    }
}

/// Number of networks this process has created.
static CREATED: AtomicU32 = AtomicU32::new(0);

/// A test network, removed on drop.
pub struct Net {
    /// Name of the bridge, and prefix of all other names.
    name: String,
    /// Third byte of every address.
    subnet: u8,
    hosts: BTreeMap<Place, NetHost>,
    /// The user-space switch, if it replaces the bridge.
    switch: Option<Switch>,
}

/// MTU on the user-space switch. Larger frames reduce its per-packet overhead.
const SWITCH_MTU: &str = "9000";

struct NetHost {
    /// Port number on the switch.
    port: usize,
    namespace: String,
    address: Ipv4Addr,
    /// The host's drop rules, locked because faults are injected through `&Net`.
    rules: Mutex<Rules>,
}

/// Checks that this machine can create test networks.
///
/// # Errors
///
/// Returns a description of the missing prerequisite.
pub fn can_cut() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("network namespaces need root".to_owned());
    }
    for program in ["ip", "nft", "tc", "nsenter"] {
        run(&[program, if program == "tc" || program == "ip" { "-V" } else { "--version" }])
            .map_err(|error| format!("{error}; `make test` installs what is missing as root"))?;
    }
    Net::new(None::<Place>).map(drop).map_err(|error| error.to_string())
}

impl Net {
    /// A network with a namespace for each of `places`.
    ///
    /// # Errors
    ///
    /// [`NetError`]; any partial setup is removed.
    pub fn new(places: impl IntoIterator<Item = impl Into<Place>>) -> Result<Self, NetError> {
        let mut net = Self::named();
        let bridge = net.name.clone();
        run(&["ip", "link", "add", &bridge, "type", "bridge"])?;
        net.configure_host(&bridge)?;
        for (at, place) in (0_u8..).zip(places) {
            let (namespace, address) = net.place(place.into(), at);
            join(&bridge, &namespace, address, at)?;
        }
        Ok(net)
    }

    /// Like [`Net::new`], but with a user-space switch whose random choices follow `seed`.
    ///
    /// # Errors
    ///
    /// [`NetError`]; any partial setup is removed.
    pub fn switched(
        places: impl IntoIterator<Item = impl Into<Place>>,
        seed: u64,
    ) -> Result<Self, NetError> {
        let mut net = Self::named();
        let own = net.name.clone();
        let mut taps = Vec::new();
        for (at, place) in (0_u8..).zip(places) {
            let (namespace, address) = net.place(place.into(), at);
            run(&["ip", "netns", "add", &namespace])?;
            let path = Path::new(NAMESPACES).join(&namespace);
            taps.push(tap("eth0", Some(&path)).map_err(NetError::Switch)?);
            run(&["ip", "-n", &namespace, "link", "set", "eth0", "mtu", SWITCH_MTU])?;
            configure_namespace(&namespace, address)?;
        }
        taps.push(tap(&own, None).map_err(NetError::Switch)?);
        run(&["ip", "link", "set", &own, "mtu", SWITCH_MTU])?;
        net.configure_host(&own)?;
        // Without TLS, the calls to meta nodes have no checksums, so nothing is promised if they are corrupted.
        let metas = net.hosts.iter().filter(|(at, _)| matches!(at, Place::Seat(Daemon::Meta(_))));
        let spared = metas.map(|(_, host)| host.port).collect();
        net.switch = Some(Switch::start(taps, spared, seed).map_err(NetError::Switch)?);
        Ok(net)
    }

    /// Picks a unique name and a subnet without creating anything yet.
    fn named() -> Self {
        sweep();
        let owner = std::process::id();
        let serial = CREATED.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{owner}x{serial}");
        let subnet = (owner.wrapping_add(serial) % 250) as u8;
        Self { name, subnet, hosts: BTreeMap::new(), switch: None }
    }

    /// Brings the harness's own end up.
    fn configure_host(&self, device: &str) -> Result<(), NetError> {
        let address = format!("10.213.{}.1/24", self.subnet);
        run(&["ip", "addr", "add", &address, "dev", device])?;
        run(&["ip", "link", "set", device, "up"])
    }

    /// Registers a host before its resources exist, so that a partial setup is cleaned up.
    fn place(&mut self, place: Place, at: u8) -> (String, Ipv4Addr) {
        let namespace = format!("{}-{at}", self.name);
        let address = Ipv4Addr::new(10, 213, self.subnet, 11 + at);
        let rules = Mutex::default();
        let port = usize::from(at);
        self.hosts.insert(place, NetHost { port, namespace: namespace.clone(), address, rules });
        (namespace, address)
    }

    /// Where each process belongs, for the cluster's specification.
    pub fn hosts(&self) -> BTreeMap<Daemon, Host> {
        let host = |host: &NetHost| Host {
            address: host.address.into(),
            listens: None,
            namespace: Some(host.file()),
        };
        let daemons = self.hosts.iter().filter_map(|(place, at)| match place {
            Place::Seat(daemon) => Some((*daemon, host(at))),
            Place::Clients => None,
        });
        daemons.collect()
    }

    /// File of the namespace for clients, if they have one.
    pub fn clients(&self) -> Option<PathBuf> {
        self.hosts.get(&Place::Clients).map(NetHost::file)
    }

    /// Drops packets from `others` to `place`. The opposite direction is unaffected.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn block(
        &self,
        place: impl Into<Place>,
        others: impl IntoIterator<Item = impl Into<Place>>,
    ) -> Result<(), NetError> {
        let others = others.into_iter().filter_map(|other| self.hosts.get(&other.into()));
        let from: Vec<_> = others.map(|host| host.address).collect();
        self.change(place.into(), |rules| rules.deaf_to.extend(from))
    }

    /// Like [`Net::block`], but only for packets above 1,200 bytes, as on a path with a wrong MTU.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn block_large(
        &self,
        place: impl Into<Place>,
        others: impl IntoIterator<Item = impl Into<Place>>,
    ) -> Result<(), NetError> {
        let others = others.into_iter().filter_map(|other| self.hosts.get(&other.into()));
        self.change(place.into(), |rules| rules.small_only.extend(others.map(|host| host.address)))
    }

    /// Like [`Net::block`], but only for these TCP ports of `place`. Connections that `place` dials keep working.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn block_ports(
        &self,
        place: impl Into<Place>,
        others: impl IntoIterator<Item = impl Into<Place>>,
        ports: &[u16],
    ) -> Result<(), NetError> {
        let others = others.into_iter().filter_map(|other| self.hosts.get(&other.into()));
        let closed = others.flat_map(|host| ports.iter().map(|&port| (host.address, port)));
        self.change(place.into(), |rules| rules.closed.extend(closed))
    }

    /// Drops `percent` of the packets to `place`.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn lose(&self, place: impl Into<Place>, percent: u8) -> Result<(), NetError> {
        self.change(place.into(), |rules| rules.loss_percent = percent)
    }

    /// `place` sends no faster than this, kbit/s.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn slow(&self, place: impl Into<Place>, kbit: u32) -> Result<(), NetError> {
        let Some(host) = self.hosts.get(&place.into()) else { return Ok(()) };
        let rate = format!("{kbit}kbit");
        let burst = BURST_BYTES.to_string();
        run(&[
            "tc",
            "-n",
            &host.namespace,
            "qdisc",
            "replace",
            "dev",
            "eth0",
            "root",
            "tbf",
            "rate",
            &rate,
            "burst",
            &burst,
            "latency",
            "400ms",
        ])
    }

    /// Sets delay, duplication, reordering and corruption for `place`. Requires the user-space switch.
    ///
    /// # Errors
    ///
    /// [`NetError::NoSwitch`].
    pub fn wire(&self, place: impl Into<Place>, wire: Wire) -> Result<(), NetError> {
        let switch = self.switch.as_ref().ok_or(NetError::NoSwitch)?;
        if let Some(host) = self.hosts.get(&place.into()) {
            switch.set(host.port, wire);
        }
        Ok(())
    }

    /// Packets that were delayed, duplicated, reordered and corrupted so far.
    pub fn happened(&self) -> Happened {
        self.switch.as_ref().map_or_else(Happened::default, Switch::happened)
    }

    /// Packets that rules at `place` have dropped, or its rate has made wait, since each was set.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn hindered(&self, place: impl Into<Place>) -> Result<u64, NetError> {
        let Some(host) = self.hosts.get(&place.into()) else { return Ok(0) };
        let namespace = format!("--net={NAMESPACES}/{}", host.namespace);
        let tables = run_with_input(&["nsenter", &namespace, "nft", "list", "ruleset"], "")?;
        let queues = ["tc", "-n", &host.namespace, "-s", "qdisc", "show", "dev", "eth0"];
        Ok(dropped(&tables) + held_up(&run_with_input(&queues, "")?))
    }

    /// Reverts all network faults.
    ///
    /// # Errors
    ///
    /// [`NetError`].
    pub fn heal(&self) -> Result<(), NetError> {
        for (place, host) in &self.hosts {
            self.change(*place, |rules| *rules = Rules::default())?;
            if let Some(switch) = &self.switch {
                switch.set(host.port, Wire::default());
            }
            // Replace the qdisc, because deleting it fails if no limit was set.
            run(&[
                "tc",
                "-n",
                &host.namespace,
                "qdisc",
                "replace",
                "dev",
                "eth0",
                "root",
                "pfifo",
            ])?;
        }
        Ok(())
    }

    fn change(&self, place: Place, change: impl FnOnce(&mut Rules)) -> Result<(), NetError> {
        let Some(host) = self.hosts.get(&place) else { return Ok(()) };
        let text = {
            let mut rules = host.rules.lock().expect("no panic while held");
            change(&mut rules);
            rules.text()
        };
        let namespace = format!("--net={NAMESPACES}/{}", host.namespace);
        Ok(run_with_input(&["nsenter", &namespace, "nft", "-f", "-"], &text).map(drop)?)
    }
}

impl NetHost {
    /// File of its namespace.
    fn file(&self) -> PathBuf {
        Path::new(NAMESPACES).join(&self.namespace)
    }
}

fn run(command: &[&str]) -> Result<(), NetError> {
    Ok(command::run(command)?)
}

/// Creates a namespace whose `eth0` is on the bridge.
fn join(bridge: &str, namespace: &str, address: Ipv4Addr, at: u8) -> Result<(), NetError> {
    let outside = format!("{bridge}v{at}");
    run(&["ip", "netns", "add", namespace])?;
    run(&[
        "ip", "link", "add", &outside, "type", "veth", "peer", "name", "eth0", "netns", namespace,
    ])?;
    run(&["ip", "link", "set", &outside, "master", bridge, "up"])?;
    configure_namespace(namespace, address)
}

/// Assigns the address and brings up the interfaces in a namespace.
fn configure_namespace(namespace: &str, address: Ipv4Addr) -> Result<(), NetError> {
    run(&["ip", "-n", namespace, "addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
    run(&["ip", "-n", namespace, "link", "set", "lo", "up"])?;
    run(&["ip", "-n", namespace, "link", "set", "eth0", "up"])
}

/// Removes whichever parts of a network exist.
fn remove(name: &str) {
    // Deleting a namespace also deletes its veth pair.
    for namespace in namespaces().filter(|namespace| net_of(namespace) == Some(name)) {
        report(run(&["ip", "netns", "delete", &namespace]));
    }
    if Path::new(LINKS).join(name).exists() {
        report(run(&["ip", "link", "delete", name]));
    }
}

fn report(result: Result<(), NetError>) {
    if let Err(error) = result {
        eprintln!("cannot remove a network: {error}");
    }
}

fn names(directory: &str) -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn namespaces() -> impl Iterator<Item = String> {
    names(NAMESPACES)
}

/// The network that a name belongs to.
fn net_of(name: &str) -> Option<&str> {
    let end = name.find(['-', 'v']).unwrap_or(name.len());
    owner_of(&name[..end]).map(|_| &name[..end])
}

/// The process that made a network.
fn owner_of(net: &str) -> Option<u32> {
    net.strip_prefix(PREFIX)?.split_once('x')?.0.parse().ok()
}

/// Removes the networks of owners that are gone.
pub fn sweep() {
    let all: Vec<_> = namespaces().chain(names(LINKS)).collect();
    let gone = |net: &&str| {
        owner_of(net).is_some_and(|owner| !Path::new("/proc").join(owner.to_string()).exists())
    };
    let left: BTreeSet<_> = all.iter().filter_map(|name| net_of(name)).filter(gone).collect();
    left.into_iter().for_each(remove);
}

impl Drop for Net {
    fn drop(&mut self) {
        remove(&self.name);
    }
}
