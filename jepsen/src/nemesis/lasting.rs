//! Faults of one host that stay until the cluster has had to work around them.

use std::{fmt, net::SocketAddr};

use tidewater_client::rpc;
use tidewater_launcher::{Cluster, Daemon};

use super::injector::InjectError;
use crate::{
    history::Op,
    net::{Net, Place},
    recorder::Recorder,
};

/// The end of the description of every lasting fault.
pub(crate) const LASTING: &str = "; lasting";
const LOSS_PERCENT: u8 = 20;

/// How a host's network is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HostFault {
    /// No other host reaches the ports on which it listens, but it can dial.
    ClosedPorts,
    /// It reaches no port of another server, but it can be dialled.
    CannotDial,
    /// It exchanges no packets with one other chunkserver.
    CutLink,
    /// It receives no large packets.
    LargePackets,
    /// It loses a fifth of the packets that it receives.
    Loss,
}

impl HostFault {
    /// Breaks the network of the host on which `host` runs. `pick` chooses the other end of a link.
    pub(super) fn inject(
        self,
        cluster: &Cluster,
        net: &Net,
        host: &[Daemon],
        pick: u64,
    ) -> Result<(), InjectError> {
        let others: Vec<_> = cluster.daemons().filter(|daemon| !host.contains(daemon)).collect();
        // The harness is not among the senders, so that it can keep observing the host.
        let senders = || others.iter().copied().map(Place::from).chain([Place::Clients]);
        match self {
            Self::ClosedPorts => {
                for (daemon, ports) in ports_of(cluster, host)? {
                    net.block_ports(daemon, senders(), &ports)?;
                }
            }
            Self::CannotDial => {
                for (daemon, ports) in ports_of(cluster, &others)? {
                    net.block_ports(daemon, host.iter().copied(), &ports)?;
                }
            }
            Self::CutLink => {
                let is_chunkserver = |daemon: &Daemon| matches!(daemon, Daemon::Chunkserver(_));
                let peers: Vec<_> = others.iter().copied().filter(is_chunkserver).collect();
                let peer = peers[(pick >> 32) as usize % peers.len()];
                net.block(peer, host.iter().copied())?;
                host.iter().try_for_each(|&daemon| net.block(daemon, [peer]))?;
            }
            Self::LargePackets => {
                host.iter().try_for_each(|&daemon| net.block_large(daemon, senders()))?;
            }
            Self::Loss => host.iter().try_for_each(|&daemon| net.lose(daemon, LOSS_PERCENT))?,
        }
        Ok(())
    }
}

/// The ports on which each server among `daemons` listens. They are read before any rule can get in the way.
fn ports_of(cluster: &Cluster, daemons: &[Daemon]) -> Result<Vec<(Daemon, Vec<u16>)>, InjectError> {
    let mut found = Vec::new();
    for &daemon in daemons {
        let ports = match daemon {
            Daemon::Meta(_) => vec![cluster.address(daemon).port()],
            Daemon::Chunkserver(_) => {
                let shards = cluster.server(daemon)?.address.unwrap_or_default().shards;
                let addresses = shards.iter().filter_map(|shard| shard.parse::<SocketAddr>().ok());
                addresses.map(|address| address.port()).collect()
            }
            Daemon::Gateway(_) => continue,
        };
        found.push((daemon, ports));
    }
    Ok(found)
}

fn events_after(cluster: &Cluster, revision: u64) -> Result<Vec<rpc::Event>, InjectError> {
    let mut events: Vec<rpc::Event> = Vec::new();
    loop {
        let after_revision = events.last().map_or(revision, |last| last.revision);
        let request = rpc::ListEventsRequest { after_revision, limit: 0 };
        let page = cluster.block_on(cluster.control().list_events(request))?.events;
        if page.is_empty() {
            return Ok(events);
        }
        events.extend(page);
    }
}

pub(super) fn last_revision(cluster: &Cluster) -> Result<u64, InjectError> {
    Ok(events_after(cluster, 0)?.last().map_or(0, |last| last.revision))
}

/// Records every replica that has been discarded or replaced after `revision`, which fails the run.
pub(super) fn record_rebuilds(
    cluster: &Cluster,
    recorder: &Recorder,
    revision: u64,
) -> Result<(), InjectError> {
    for rpc::Event { kind, reason, subject, detail, .. } in events_after(cluster, revision)? {
        // A summary may end the burst of an earlier fault. A new burst begins with single events.
        if detail.starts_with("summary of a burst") {
            continue;
        }
        if reason == "member is gone" || matches!(kind.as_str(), "member-lost" | "member-damaged") {
            recorder.nemesis(Op::Evict, format!("a pause causes {kind} {subject} ({reason})"));
        }
    }
    Ok(())
}

impl fmt::Display for HostFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Self::ClosedPorts => "closed ports",
            Self::CannotDial => "blocked dialling",
            Self::CutLink => "cut link",
            Self::LargePackets => "loss of large packets",
            Self::Loss => "packet loss",
        };
        write!(f, "lasting {what} at")
    }
}
