//! Nemesis profiles and the faults that each draws from.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use super::{
    fault_kind::{DiskHarm, Harm, On, kind},
    lasting::HostFault,
    migrations,
};
use crate::disk::{Class, Keep};

/// A named set of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Nemesis {
    /// No faults
    None,
    /// SIGKILL of a chunkserver, a meta node, the meta leader, a gateway or a client
    Kills,
    /// SIGKILL of chunkservers
    KillChunkserver,
    /// SIGKILL of the meta leader
    KillLeader,
    /// SIGKILL of a gateway
    KillGateway,
    /// SIGKILL of a client
    KillClient,
    /// SIGKILL of every process at once
    KillAll,
    /// SIGSTOP of a chunkserver, a meta node, the meta leader, a gateway or a client
    Pauses,
    /// SIGSTOP of chunkservers
    PauseChunkserver,
    /// SIGSTOP of the meta leader
    PauseLeader,
    /// SIGSTOP of a gateway
    PauseGateway,
    /// SIGSTOP of a client
    PauseClient,
    /// SIGSTOP of a gateway, a chunkserver or the meta leader for 12 to 36 s
    LongPauses,
    /// Network cut in two parts, with and without a bridge, in a ring, around one process, or in one direction
    Partitions,
    /// A chunkserver cut off from all servers, not from clients
    CutChunkserver,
    /// Packets lost at one node
    Loss,
    /// A node behind a slow link
    Slow,
    /// Packets of a server or gateway that are delayed, duplicated or reordered
    Wires,
    /// Wall clocks that jump by an hour, either way, and that run ten times as fast, or slower
    Clocks,
    /// Power cut of one server, or of a rack; none, half or all of what was not synced is kept
    PowerCut,
    /// Power cut of everything at once
    PowerCutAll,
    /// Cluster-wide power cuts on disks that ignore syncs; data loss is expected
    LyingDisks,
    /// EIO on some reads of a server, or wrong bytes on some of a chunkserver's slots
    ReadErrors,
    /// EIO on the writes of a server
    WriteErrors,
    /// EIO on the syncs of a server
    SyncErrors,
    /// ENOSPC on the writes of a server
    FullDisk,
    /// Bit flips in a server's stored files
    Rot,
    /// Bit flips in a chunkserver's journal or slots
    RotData,
    /// Bit flips in a chunkserver's catalog
    RotCatalog,
    /// Bit flips in a meta node's database
    RotRaftLog,
    /// Writes to journal or slots of a chunkserver that are acknowledged and lost, torn or misdirected
    WrongWrites,
    /// Lost, torn or misdirected database writes, and EIO on some reads of a meta node
    WrongRows,
    /// A server whose disk answers late, or not at all
    SlowDisk,
    /// Servers that lose their disk and are replaced, that are drained, and processes restarted one by one
    Members,
    /// A rolling restart: each process in turn, and the next when the cluster is healthy
    Rolling,
    /// All disk faults that a server must survive by itself, and power cuts, in turn
    Disks,
    /// Kills, pauses, cuts, loss and slow links in turn, of servers, gateways and clients, during erasure coding
    Mixed,
    /// Everything in turn, and at the same time pauses, network faults, migrations and erasure coding
    Everything,
    /// Migrations and rollbacks while chunkservers and the meta leader are killed or paused
    Migrations,
    /// Erasure coding and thawing while chunkservers and the meta leader are killed or paused
    Erasure,
    /// Links to chunkservers that fail for one client, or only for large packets
    Links,
    /// Failing and hung reads of one device, write errors on all chunkservers at once, and a full host disk
    SickDisks,
    /// Heavy writes over narrow links, on servers of unequal size; no replica may leave its set
    Saturation,
    /// A fault by port, direction, link, packet size or loss that stays on one host of five; I/O must resume meanwhile
    Lasting,
    /// A disk that stays slow, paused or dead, and blocks an unreplicated volume; other I/O must resume meanwhile
    LastingDisks,
    /// Brief faults in pairs: slow syncs on all meta nodes, starved processes, a clock that jumps by 200 days, a second
    /// failure during a recovery, ENOSPC on overwrites, and corrupt packets
    SickHosts,
    /// Those faults for 25 s each, one at a time; I/O must resume meanwhile, and attaches afterwards
    LastingHosts,
    /// Like lasting-hosts, with two faults at a time
    LastingPairs,
    /// Two hosts and a witness: any machine fails or is cut off, and the link between the hosts breaks
    TwoHosts,
    /// Pauses, kills, corruption and migrations, while exclusive holders mostly read, directly from the disks
    DirectReads,
}

type Menu = &'static [(Harm, On)];

/// The fault targets that a run has besides servers and disks.
#[derive(Clone, Copy, Debug)]
pub struct Reach {
    /// Whether the run has gateways.
    pub gateways: bool,
    /// Whether clients run as separate processes.
    pub clients: bool,
    /// Whether those clients connect to the cluster directly.
    pub hosts_clients: bool,
    /// The available network fault mechanism.
    pub network: Network,
}

/// The mechanism for injecting network faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// No network faults are possible.
    Untouched,
    /// TCP proxies can delay, slow, stall and reset what goes to a process.
    Proxied,
    /// Network namespaces, which support partitions and packet-level faults.
    Own,
}

impl Reach {
    /// Every target, with network namespaces.
    pub const ALL: Self =
        Self { gateways: true, clients: true, hosts_clients: true, network: Network::Own };

    /// Adapts a fault to the available targets, or returns `None` if it is impossible.
    fn of(self, (harm, on): (Harm, On)) -> Option<(Harm, On)> {
        let is_there = match on {
            On::Gateway => self.gateways,
            On::Client if harm.cuts() => self.hosts_clients && self.network == Network::Own,
            On::Client if harm.is_on_several_clients() => self.hosts_clients,
            On::Client => self.clients,
            _ => true,
        };
        match self.network {
            _ if !is_there => None,
            Network::Own => Some((harm, on)),
            _ if !harm.cuts() => Some((harm, on)),
            Network::Untouched => None,
            // A proxy is in front of one process.
            Network::Proxied => {
                let on = if on == On::All { On::Chunkserver } else { on };
                harm.by_proxy().map(|harm| (harm, on))
            }
        }
    }
}

const POWER_CUT: Menu = &[
    (Harm::PowerCut(Keep::None), On::Server),
    (Harm::PowerCut(Keep::Half), On::Server),
    (Harm::PowerCut(Keep::All), On::Server),
    (Harm::PowerCut(Keep::None), On::Rack),
];
const POWER_CUT_ALL: Menu = &[
    (Harm::PowerCut(Keep::None), On::All),
    (Harm::PowerCut(Keep::Half), On::All),
    (Harm::PowerCut(Keep::All), On::All),
];
const WRONG_WRITES: Menu = &[
    (Harm::Disk(DiskHarm::Lost(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Lost(Class::Slots)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Torn(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Torn(Class::Slots)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Misdirected(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Misdirected(Class::Slots)), On::Chunkserver),
];
const DISKS: Menu = &[
    (Harm::PowerCut(Keep::None), On::Server),
    (Harm::PowerCut(Keep::Half), On::All),
    (Harm::Disk(DiskHarm::ReadError), On::Chunkserver),
    (Harm::Disk(DiskHarm::WriteError), On::Server),
    (Harm::Disk(DiskHarm::SyncError), On::Server),
    (Harm::Disk(DiskHarm::Full), On::Server),
    (Harm::Disk(DiskHarm::Slow), On::Server),
    // Listed twice, because a hang has an effect only if a write is in flight.
    (Harm::Disk(DiskHarm::Hung), On::Server),
    (Harm::Disk(DiskHarm::Hung), On::Server),
    (Harm::Rot(Class::Journal), On::Chunkserver),
];
const MEMBERS: Menu = &[
    (Harm::NewDisk, On::Chunkserver),
    (Harm::Drain, On::Chunkserver),
    (Harm::NewDisk, On::Meta),
    (Harm::Drain, On::Chunkserver),
    (Harm::Restart, On::Next),
];
const LASTING: Menu = &[
    (Harm::Lasting(HostFault::ClosedPorts), On::Chunkserver),
    (Harm::Lasting(HostFault::ClosedPorts), On::Rack),
    (Harm::Lasting(HostFault::ClosedPorts), On::Leader),
    (Harm::Lasting(HostFault::CannotDial), On::Chunkserver),
    (Harm::Lasting(HostFault::CannotDial), On::Rack),
    (Harm::Lasting(HostFault::CannotDial), On::Leader),
    (Harm::Lasting(HostFault::CutLink), On::Chunkserver),
    (Harm::Lasting(HostFault::CutLink), On::Leader),
    (Harm::Lasting(HostFault::LargePackets), On::Rack),
    (Harm::Lasting(HostFault::LargePackets), On::Chunkserver),
    (Harm::Lasting(HostFault::Loss), On::Rack),
    (Harm::Lasting(HostFault::Loss), On::Chunkserver),
];
const LASTING_DISKS: Menu = &[
    (Harm::Disk(DiskHarm::LastingSlow), On::Chunkserver),
    (Harm::Disk(DiskHarm::LastingPause), On::Chunkserver),
    (Harm::Disk(DiskHarm::LastingFailure), On::Chunkserver),
];
/// 200 days. The further hour makes the jump visible in a time of day.
const FAR_JUMP_S: i32 = (200 * 24 + 1) * 3600;
/// Faults that cost replicas. Two of them at once could leave a segment without a server.
const SICK_CHUNKSERVERS: Menu = &[
    (Harm::Starve, On::Chunkserver),
    (Harm::SecondFailure, On::Chunkserver),
    (Harm::Disk(DiskHarm::CopyOnWriteFull), On::Chunkserver),
    (Harm::Corrupt(10), On::Chunkserver),
];
/// The faults that are paired with those.
const OTHER_SICK_HOSTS: Menu = &[
    (Harm::Disk(DiskHarm::SlowSyncs(450)), On::Metas),
    (Harm::Disk(DiskHarm::SlowSyncs(2_000)), On::Metas),
    (Harm::Starve, On::Leader),
    (Harm::Starve, On::Gateway),
    (Harm::Starve, On::Client),
    (Harm::Jump(FAR_JUMP_S), On::Leader),
    (Harm::Jump(FAR_JUMP_S), On::Chunkserver),
    (Harm::Jump(-FAR_JUMP_S), On::Server),
];
/// A rack stands for a host. A bridge by the witness is a broken link between the hosts.
const TWO_HOSTS: Menu = &[
    (Harm::Bridge, On::Witness),
    (Harm::Bridge, On::Witness),
    (Harm::DropLarge, On::Chunkserver),
    (Harm::Kill, On::Rack),
    (Harm::Kill, On::Witness),
    (Harm::Pause, On::Rack),
    (Harm::Isolate, On::Rack),
    (Harm::Isolate, On::Witness),
    (Harm::Deaf, On::Rack),
    (Harm::PowerCut(Keep::None), On::Rack),
    (Harm::PowerCut(Keep::Half), On::All),
];
/// Has no network faults, because namespaces and proxies hide the Unix sockets by which a client finds a local server.
const DIRECT_READS: Menu = &[
    (Harm::Pause, On::Gateway),
    (Harm::Kill, On::Chunkserver),
    (Harm::Disk(DiskHarm::WrongRead), On::Chunkserver),
    (Harm::Rot(Class::Slots), On::Chunkserver),
];
const MIXED: Menu = &[
    (Harm::Kill, On::Chunkserver),
    (Harm::Pause, On::Chunkserver),
    (Harm::Kill, On::Leader),
    (Harm::Pause, On::Leader),
    (Harm::Kill, On::Gateway),
    (Harm::Pause, On::Gateway),
    (Harm::Kill, On::Client),
    (Harm::Pause, On::Client),
    (Harm::Halves, On::All),
    (Harm::Bridge, On::All),
    (Harm::Ring, On::All),
    (Harm::Isolate, On::Chunkserver),
    (Harm::Isolate, On::Gateway),
    (Harm::Isolate, On::Client),
    (Harm::Deaf, On::Server),
    (Harm::Loss(10), On::Chunkserver),
    (Harm::Slow(300), On::Chunkserver),
];
/// The process and disk lane of `Everything`. It never discards a disk that holds replicas: the other lane
/// may have cost a second replica, and a set at its floor would need an operator.
const HEAVY: Menu = &[
    (Harm::Kill, On::Chunkserver),
    (Harm::Kill, On::Leader),
    (Harm::PowerCut(Keep::None), On::Server),
    (Harm::PowerCut(Keep::Half), On::Rack),
    (Harm::PowerCut(Keep::Half), On::All),
    // Listed twice, because often no read reaches the disk during the fault.
    (Harm::Disk(DiskHarm::ReadError), On::Chunkserver),
    (Harm::Disk(DiskHarm::ReadError), On::Chunkserver),
    (Harm::Disk(DiskHarm::WrongRead), On::Chunkserver),
    (Harm::Disk(DiskHarm::WriteError), On::Server),
    (Harm::Disk(DiskHarm::SyncError), On::Server),
    (Harm::Disk(DiskHarm::Full), On::Server),
    (Harm::Disk(DiskHarm::Slow), On::Server),
    (Harm::Disk(DiskHarm::Hung), On::Server),
    (Harm::Rot(Class::Journal), On::Chunkserver),
    (Harm::Rot(Class::Slots), On::Chunkserver),
    (Harm::Rot(Class::Catalog), On::Chunkserver),
    (Harm::Disk(DiskHarm::Lost(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Torn(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Misdirected(Class::Journal)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Lost(Class::Slots)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Torn(Class::Slots)), On::Chunkserver),
    (Harm::Disk(DiskHarm::Misdirected(Class::Slots)), On::Chunkserver),
    (Harm::Drain, On::Chunkserver),
    (Harm::Restart, On::Next),
];
/// The concurrent lane of `Everything`. Each kind covers all its targets; rare kinds are listed twice.
const LIGHT: Menu = &[
    (Harm::Pause, On::Chunkserver),
    (Harm::Pause, On::Leader),
    (Harm::Pause, On::Meta),
    (Harm::Pause, On::Gateway),
    (Harm::Pause, On::Client),
    (Harm::Kill, On::Meta),
    (Harm::Kill, On::Gateway),
    (Harm::Kill, On::Client),
    (Harm::Halves, On::All),
    (Harm::Halves, On::All),
    (Harm::Bridge, On::All),
    (Harm::Bridge, On::All),
    (Harm::Ring, On::All),
    (Harm::Ring, On::All),
    (Harm::Isolate, On::Server),
    (Harm::Isolate, On::Gateway),
    (Harm::IsolateHalf, On::Gateway),
    (Harm::IsolateHalf, On::Client),
    (Harm::Deaf, On::Server),
    (Harm::Deaf, On::Gateway),
    (Harm::Deaf, On::Client),
    (Harm::Mute, On::Server),
    (Harm::Mute, On::Gateway),
    (Harm::Mute, On::Client),
    (Harm::Loss(10), On::Server),
    (Harm::Loss(10), On::Gateway),
    (Harm::Loss(10), On::Client),
    // Meta nodes send too little for a rate limit to matter.
    (Harm::Slow(300), On::Chunkserver),
    (Harm::Slow(300), On::Chunkserver),
    (Harm::Slow(2000), On::Gateway),
    (Harm::Slow(2000), On::Client),
    (Harm::Delay(20), On::Server),
    (Harm::Delay(20), On::Server),
    (Harm::Delay(20), On::Gateway),
    (Harm::Delay(20), On::Client),
    (Harm::Duplicate(20), On::Server),
    (Harm::Duplicate(20), On::Server),
    (Harm::Duplicate(20), On::Gateway),
    (Harm::Duplicate(20), On::Client),
    (Harm::Reorder(20), On::Server),
    (Harm::Reorder(20), On::Gateway),
    (Harm::Reorder(20), On::Client),
    // Healing a backward jump also tests a forward jump.
    (Harm::Jump(-3600), On::Server),
    (Harm::Jump(-3600), On::Gateway),
    (Harm::Jump(-3600), On::Client),
    (Harm::Skew(10_000), On::Server),
    (Harm::Skew(10_000), On::Gateway),
    (Harm::Skew(10_000), On::Client),
];

impl Nemesis {
    /// The faults to draw from, one list per concurrent lane.
    fn menus(self) -> Vec<Vec<(Harm, On)>> {
        use Harm::{Deaf, Disk, Halves, Isolate, Kill, Loss, Pause, Rot, Slow};
        use On::{All, Chunkserver, Client, Gateway, Leader, Meta, Server};
        let menu: Menu = match self {
            Self::None => return Vec::new(),
            Self::Everything => return vec![HEAVY.to_vec(), LIGHT.to_vec()],
            Self::SickHosts | Self::LastingPairs => {
                return vec![SICK_CHUNKSERVERS.to_vec(), OTHER_SICK_HOSTS.to_vec()];
            }
            Self::LastingHosts => return vec![[SICK_CHUNKSERVERS, OTHER_SICK_HOSTS].concat()],
            // Chunkservers are listed twice because they are on the data path.
            Self::Kills => &[
                (Kill, Chunkserver),
                (Kill, Chunkserver),
                (Kill, Leader),
                (Kill, Meta),
                (Kill, Gateway),
                (Kill, Client),
            ],
            Self::KillChunkserver => &[(Kill, Chunkserver)],
            Self::KillLeader => &[(Kill, Leader)],
            Self::KillGateway => &[(Kill, Gateway)],
            Self::KillClient => &[(Kill, Client)],
            Self::KillAll => &[(Kill, All)],
            Self::Pauses => &[
                (Pause, Chunkserver),
                (Pause, Chunkserver),
                (Pause, Leader),
                (Pause, Meta),
                (Pause, Gateway),
                (Pause, Client),
            ],
            Self::PauseChunkserver => &[(Pause, Chunkserver)],
            Self::PauseLeader => &[(Pause, Leader)],
            Self::PauseGateway => &[(Pause, Gateway)],
            Self::PauseClient => &[(Pause, Client)],
            Self::LongPauses => &[(Pause, Gateway), (Pause, Chunkserver), (Pause, Leader)],
            // A chunkserver that is cut off is still asked by clients: it must not answer.
            Self::Partitions => &[
                (Halves, All),
                (Harm::Bridge, All),
                (Harm::Ring, All),
                (Isolate, Chunkserver),
                (Isolate, Leader),
                (Isolate, Gateway),
                (Isolate, Client),
                (Harm::IsolateHalf, Gateway),
                (Harm::IsolateHalf, Client),
                (Deaf, Server),
                (Deaf, Gateway),
                (Deaf, Client),
                (Harm::Mute, Server),
                (Harm::Mute, Gateway),
                (Harm::Mute, Client),
            ],
            Self::CutChunkserver => &[(Isolate, Chunkserver)],
            Self::Loss => &[
                (Loss(5), Chunkserver),
                (Loss(20), Chunkserver),
                (Loss(10), Leader),
                (Loss(10), Gateway),
                (Loss(10), Client),
            ],
            Self::Slow => &[
                (Slow(300), Chunkserver),
                (Slow(2000), Chunkserver),
                (Slow(2000), Gateway),
                (Slow(2000), Client),
            ],
            Self::Wires => &[
                (Harm::Delay(20), Chunkserver),
                (Harm::Delay(100), Chunkserver),
                (Harm::Duplicate(20), Chunkserver),
                (Harm::Reorder(20), Chunkserver),
                (Harm::Delay(50), Leader),
                (Harm::Delay(50), Gateway),
                (Harm::Duplicate(20), Gateway),
                (Harm::Reorder(20), Gateway),
                (Harm::Reorder(20), Leader),
                (Harm::Delay(50), Client),
                (Harm::Duplicate(20), Client),
                (Harm::Reorder(20), Client),
            ],
            Self::Clocks => &[
                (Harm::Jump(3600), Leader),
                (Harm::Jump(-3600), Leader),
                (Harm::Jump(3600), Chunkserver),
                (Harm::Jump(-3600), Chunkserver),
                (Harm::Skew(10_000), Leader),
                (Harm::Skew(10_000), Chunkserver),
                (Harm::Skew(950), Chunkserver),
                (Harm::Jump(-3600), Gateway),
                (Harm::Skew(10_000), Gateway),
                (Harm::Jump(-3600), Client),
                (Harm::Skew(10_000), Client),
            ],
            Self::PowerCut => POWER_CUT,
            Self::PowerCutAll => POWER_CUT_ALL,
            Self::LyingDisks => &[(Harm::PowerCut(Keep::None), All)],
            Self::ReadErrors => &[
                (Disk(DiskHarm::ReadError), Chunkserver),
                (Disk(DiskHarm::WrongRead), Chunkserver),
                (Disk(DiskHarm::ReadError), Meta),
            ],
            Self::WriteErrors => {
                &[(Disk(DiskHarm::WriteError), Chunkserver), (Disk(DiskHarm::WriteError), Leader)]
            }
            Self::SyncErrors => {
                &[(Disk(DiskHarm::SyncError), Chunkserver), (Disk(DiskHarm::SyncError), Leader)]
            }
            Self::FullDisk => {
                &[(Disk(DiskHarm::Full), Chunkserver), (Disk(DiskHarm::Full), Leader)]
            }
            // Repeat the kinds that no other standard run covers or that often have no effect.
            Self::Rot => &[
                (Rot(Class::Journal), Chunkserver),
                (Rot(Class::Slots), Chunkserver),
                (Rot(Class::Slots), Chunkserver),
                (Rot(Class::Catalog), Chunkserver),
                (Rot(Class::RaftLog), Meta),
                (Rot(Class::RaftLog), Meta),
                (Rot(Class::RaftLog), Meta),
                (Rot(Class::RaftLog), Meta),
            ],
            Self::RotData => {
                &[(Rot(Class::Journal), Chunkserver), (Rot(Class::Slots), Chunkserver)]
            }
            Self::RotCatalog => &[(Rot(Class::Catalog), Chunkserver)],
            Self::RotRaftLog => &[(Rot(Class::RaftLog), Meta)],
            Self::WrongWrites => WRONG_WRITES,
            Self::WrongRows => &[
                (Disk(DiskHarm::Lost(Class::RaftLog)), Meta),
                (Disk(DiskHarm::Torn(Class::RaftLog)), Meta),
                (Disk(DiskHarm::Misdirected(Class::RaftLog)), Meta),
                (Disk(DiskHarm::ReadError), Meta),
                (Disk(DiskHarm::Lost(Class::Catalog)), Chunkserver),
                (Disk(DiskHarm::Torn(Class::Catalog)), Chunkserver),
                (Disk(DiskHarm::Misdirected(Class::Catalog)), Chunkserver),
            ],
            Self::SlowDisk => &[
                (Disk(DiskHarm::Slow), Chunkserver),
                (Disk(DiskHarm::Hung), Chunkserver),
                (Disk(DiskHarm::Slow), Leader),
                (Disk(DiskHarm::Hung), Leader),
            ],
            Self::Migrations | Self::Erasure => {
                &[(Kill, Chunkserver), (Kill, Leader), (Pause, Chunkserver), (Pause, Leader)]
            }
            Self::Links => &[
                (Harm::CutLink, Gateway),
                (Harm::CutLink, Client),
                (Harm::CutDataLinks, Gateway),
                (Harm::CutDataLinks, Client),
                (Harm::DropLarge, Gateway),
                (Harm::DropLarge, Client),
                (Harm::DropLarge, Chunkserver),
            ],
            Self::SickDisks => &[
                (Disk(DiskHarm::DeviceReadError(0)), Chunkserver),
                (Disk(DiskHarm::DeviceReadError(1)), Chunkserver),
                (Disk(DiskHarm::DeviceReadHung(0)), Chunkserver),
                (Disk(DiskHarm::DeviceReadHung(1)), Chunkserver),
                (Disk(DiskHarm::DeviceWriteError), On::Chunkservers),
                (Disk(DiskHarm::WriteError), On::Chunkservers),
                (Disk(DiskHarm::HostFull), Chunkserver),
            ],
            Self::Saturation => &[(Slow(40_000), On::Chunkservers)],
            Self::Lasting => LASTING,
            Self::LastingDisks => LASTING_DISKS,
            Self::TwoHosts => TWO_HOSTS,
            Self::DirectReads => DIRECT_READS,
            Self::Members => MEMBERS,
            Self::Rolling => &[(Harm::Restart, On::Next)],
            Self::Disks => DISKS,
            Self::Mixed => MIXED,
        };
        vec![menu.to_vec()]
    }

    /// The lanes restricted to faults possible with `reach`, omitting empty lanes.
    pub(super) fn within(self, reach: Reach) -> Vec<Vec<(Harm, On)>> {
        let can = |menu: Vec<_>| menu.into_iter().filter_map(|item| reach.of(item)).collect();
        let menus = self.menus().into_iter().map(can);
        menus.filter(|menu: &Vec<_>| !menu.is_empty()).collect()
    }

    /// The fault kinds that this profile can inject with `reach`.
    pub(crate) fn kinds(self, reach: Reach) -> BTreeSet<&'static str> {
        let texts = self.within(reach).into_iter().flatten().map(|(harm, _)| harm.to_string());
        texts.map(|text| kind(&text)).chain(self.migrates().then_some(migrations::KIND)).collect()
    }

    /// Returns the fraction of this profile's faults that are of kind `wanted`, ignoring faults with no target in `reach`.
    pub(crate) fn share_of(self, wanted: &str, reach: Reach) -> f64 {
        if wanted == migrations::KIND {
            return f64::from(self == Self::Migrations);
        }
        let faults = self.within(reach).concat();
        let matching = faults.iter().filter(|(harm, _)| kind(&harm.to_string()) == wanted);
        matching.count() as f64 / faults.len().max(1) as f64
    }

    /// Whether this profile is usable with `reach`.
    pub(crate) fn can_harm(self, reach: Reach) -> bool {
        self == Self::None || !self.within(reach).is_empty()
    }

    fn has(self, is: impl Fn(&(Harm, On)) -> bool) -> bool {
        self.menus().into_iter().flatten().any(|fault| is(&fault))
    }

    /// Whether the faults are those of sick hosts, and last long enough for their progress to be judged.
    pub(crate) fn has_lasting_host_faults(self) -> bool {
        matches!(self, Self::LastingHosts | Self::LastingPairs)
    }

    /// Whether the volume is migrated during the faults.
    pub(crate) fn migrates(self) -> bool {
        matches!(self, Self::Everything | Self::Migrations | Self::DirectReads)
    }

    /// Whether the workload mostly reads, and must make some direct reads.
    pub(crate) fn favours_reads(self) -> bool {
        self == Self::DirectReads
    }

    /// Whether the volume is erasure-coded and thawed during the faults.
    pub(crate) fn codes(self) -> bool {
        matches!(self, Self::Everything | Self::Mixed | Self::Erasure)
    }

    /// Whether this profile includes network faults.
    pub(crate) fn cuts(self) -> bool {
        self.has(|(harm, _)| harm.cuts())
    }

    /// Whether this profile needs the user-space switch.
    pub(crate) fn needs_switch(self) -> bool {
        self.has(|(harm, _)| harm.wire().is_some())
    }

    /// Whether this profile needs libfaketime.
    pub(crate) fn needs_clocks(self) -> bool {
        self.has(|(harm, _)| harm.clock().is_some())
    }

    /// Whether this profile needs fault-injecting disks.
    pub(crate) fn needs_disks(self) -> bool {
        self.has(|(harm, _)| harm.needs_disks())
    }
}
