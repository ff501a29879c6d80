//! Fault kinds and their targets.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{fmt, time::Duration};

use rustix::io::Errno;

use super::{clocks::Clock, lasting::HostFault, migrations};
use crate::{
    disk::{Access, Class, Effect, Keep, Rule},
    net::Wire,
};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// SIGKILL, and a start on the same data.
    Kill,
    /// SIGSTOP, and SIGCONT.
    Pause,
    /// Partitions the servers into two groups. Clients still reach both.
    Halves,
    /// Partitions the servers into two groups, with bridge nodes that reach both.
    Bridge,
    /// Each server reaches only its neighbours in a ring, so each sees a different majority.
    Ring,
    /// Disconnects the target from all other servers.
    Isolate,
    /// Disconnects a gateway or the clients from half of the servers.
    IsolateHalf,
    /// Drops traffic from servers to the target.
    Deaf,
    /// Drops traffic from the target to servers.
    Mute,
    /// Drops this percentage of the packets to the target.
    Loss(u8),
    /// One server sends no faster than this, kbit/s.
    Slow(u32),
    /// Stalls the target's connections without closing them. Requires a proxy.
    Stall,
    /// Connections to one server are reset; only through a proxy.
    Reset,
    /// Delays the target's packets by this many milliseconds, plus up to 50% jitter.
    Delay(u32),
    /// Duplicates this percentage of the target's packets.
    Duplicate(u8),
    /// Reorders this percentage of the target's packets.
    Reorder(u8),
    /// Flips a bit in this percentage of the target's large packets, and keeps their TCP checksums valid.
    Corrupt(u8),
    /// Leaves the target a twentieth of the time in which to run.
    Starve,
    /// Kills all chunkservers but two, kills the one from which a set then recovers, and restarts the others.
    SecondFailure,
    /// Shifts the target's wall clock by this many seconds.
    Jump(i32),
    /// Runs the target's wall clock at this rate, in thousandths of real time.
    Skew(u32),
    /// Cuts and restores the target's power.
    PowerCut(Keep),
    /// A temporary disk fault, followed by a restart if the fault breaks writes.
    Disk(DiskHarm),
    /// Restarts a server on an empty disk.
    NewDisk,
    /// Drains a chunkserver for a while, and replaces it if it becomes empty.
    Drain,
    /// Restarts a process gracefully, as in an upgrade.
    Restart,
    /// Flips bits in stored files of this class and restarts the process.
    Rot(Class),
    /// Disconnects a gateway or the clients from one chunkserver.
    CutLink,
    /// Disconnects a gateway or the clients from all chunkservers, but not from the meta nodes.
    CutDataLinks,
    /// Drops large packets between the target and one chunkserver, or between a chunkserver and all its peers.
    DropLarge,
    /// Breaks the network of one host for so long that I/O must resume meanwhile.
    Lasting(HostFault),
}

/// A kind of disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskHarm {
    /// Some reads fail with EIO.
    ReadError,
    /// Some slot reads return a flipped bit. Databases are excluded because they rarely read from disk.
    WrongRead,
    /// Each write fails with EIO.
    WriteError,
    /// Each sync fails with EIO.
    SyncError,
    /// Each write fails with ENOSPC.
    Full,
    /// Some writes to these files are acknowledged and not done.
    Lost(Class),
    /// Some writes to these files are acknowledged and done by half.
    Torn(Class),
    /// Some writes to these files are acknowledged and land elsewhere.
    Misdirected(Class),
    /// Each access takes longer.
    Slow,
    /// Writes and syncs are not answered.
    Hung,
    /// Each read of the device with this number fails with EIO.
    DeviceReadError(u8),
    /// Reads of the device with this number are not answered.
    DeviceReadHung(u8),
    /// Each write to a device fails with EIO, while the journal and the catalog work.
    DeviceWriteError,
    /// Another program fills the file system: files can be overwritten, but cannot grow.
    HostFull,
    /// The same on a copy-on-write file system, where overwrites fail too.
    CopyOnWriteFull,
    /// Each sync takes this many milliseconds. Half of these faults also restart the meta leader.
    SlowSyncs(u32),
    /// Like [`Slow`](Self::Slow), for so long that I/O must resume meanwhile.
    LastingSlow,
    /// The first device answers neither reads nor writes, for as long.
    LastingPause,
    /// The first device fails all reads and writes, for as long.
    LastingFailure,
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum On {
    /// One of the chunkservers.
    Chunkserver,
    /// One of the meta nodes.
    Meta,
    /// All meta nodes at once.
    Metas,
    /// The meta node that leads at that time.
    Leader,
    /// One of the gateways.
    Gateway,
    /// A client that is a separate process.
    Client,
    /// A meta node and the chunkserver in the same rack.
    Rack,
    /// Every process.
    All,
    /// A chunkserver or a meta node.
    Server,
    /// Each process in turn.
    Next,
    /// All chunkservers at once.
    Chunkservers,
    /// The meta node that is a witness.
    Witness,
}

/// Latency that a slow disk adds to each access.
const SLOW: Duration = Duration::from_millis(200);
/// One read in this many fails.
const READ_ERRORS: u32 = 5;
/// One read in this many gives wrong bytes.
const WRONG_READS: u32 = 10;
/// One write in this many is lost, torn or misdirected.
const WRONG_WRITES: u32 = 10;

/// Names of the fault kinds. A fault's description starts with its name.
pub(crate) const KINDS: [&str; 56] = [
    "kill",
    "pause",
    "cut in two",
    "cut in a ring",
    "bridge",
    "cut off",
    "deafen",
    "mute",
    "lose packets",
    "slow link",
    "stall connections",
    "reset connections",
    "power cut",
    "EIO on read",
    "wrong bytes on read",
    "EIO on write",
    "EIO on sync",
    "ENOSPC",
    "lost writes",
    "torn writes",
    "misdirected writes",
    "slow disk",
    "hung disk",
    "rot in journal",
    "rot in slots",
    "rot in catalog",
    "rot in Raft log",
    "delay packets",
    "duplicate packets",
    "reorder packets",
    "jump the clock",
    "skew the clock",
    "replace the disk",
    "drain",
    "restart",
    "cut one link",
    "cut data links",
    "drop large packets",
    "failing device reads",
    "hung device reads",
    "failing device writes",
    "full host disk",
    "corrupt packets",
    "starve",
    "second failure",
    "full copy-on-write disk",
    "slow syncs",
    "lasting closed ports",
    "lasting blocked dialling",
    "lasting cut link",
    "lasting loss of large packets",
    "lasting packet loss",
    "lasting slow disk",
    "lasting device pause",
    "lasting device failure",
    migrations::KIND,
];

/// The kind of a fault, by its text.
pub(crate) fn kind(text: &str) -> &'static str {
    KINDS.into_iter().find(|kind| text.starts_with(kind)).unwrap_or("other")
}

/// Derives the targeted component from a fault's description.
pub(crate) fn component(text: &str) -> &'static str {
    let whom = text.split(';').next().unwrap_or_default();
    let is = |part: &str| whom.contains(part);
    match () {
        () if is("everything") => "everything",
        () if whom.starts_with(migrations::KIND) => "several",
        () if is("(meta leader)") => "meta leader",
        () if is(", ") && is("meta-") && is("chunkserver-") => "several",
        () if is("chunkserver-") => "chunkserver",
        () if is("meta-") => "meta node",
        () if is("gateway-") => "gateway",
        () => "client",
    }
}

impl Harm {
    /// Whether this is a network fault.
    pub(crate) fn cuts(self) -> bool {
        match self {
            Self::Halves
            | Self::Bridge
            | Self::Ring
            | Self::Isolate
            | Self::IsolateHalf
            | Self::Deaf
            | Self::Mute
            | Self::Loss(_)
            | Self::Slow(_)
            | Self::Stall
            | Self::Reset
            | Self::Lasting(_) => true,
            _ => self.is_on_links() || self.wire().is_some(),
        }
    }

    /// Whether the fault affects only links to chunkservers.
    pub(crate) fn is_on_links(self) -> bool {
        matches!(self, Self::CutLink | Self::CutDataLinks | Self::DropLarge)
    }

    /// Whether the fault affects several clients: those in the client namespace or, for clocks, all.
    pub(crate) fn is_on_several_clients(self) -> bool {
        self.cuts() || self.clock().is_some()
    }

    /// The closest fault that TCP proxies can inject, if any.
    pub(crate) fn by_proxy(self) -> Option<Self> {
        match self {
            Self::Halves
            | Self::Bridge
            | Self::Ring
            | Self::Isolate
            | Self::IsolateHalf
            | Self::Deaf
            | Self::Mute => Some(Self::Stall),
            Self::Loss(_) => Some(Self::Reset),
            Self::Duplicate(_) | Self::Reorder(_) | Self::Corrupt(_) | Self::Lasting(_) => None,
            other => (!other.is_on_links()).then_some(other),
        }
    }

    /// The switch settings for a fault that needs the user-space switch.
    pub(crate) fn wire(self) -> Option<Wire> {
        let wire = Wire::default();
        match self {
            Self::Delay(ms) => {
                let delay = Duration::from_millis(ms.into());
                Some(Wire { delay, jitter: delay / 2, ..wire })
            }
            Self::Duplicate(duplicate_percent) => Some(Wire { duplicate_percent, ..wire }),
            Self::Reorder(reorder_percent) => Some(Wire { reorder_percent, ..wire }),
            Self::Corrupt(corrupt_percent) => Some(Wire { corrupt_percent, ..wire }),
            _ => None,
        }
    }

    /// The clock setting for a clock fault.
    pub(crate) fn clock(self) -> Option<Clock> {
        match self {
            Self::Jump(off_s) => Some(Clock { off_s, ..Clock::default() }),
            Self::Skew(rate_thousandths) => Some(Clock { rate_thousandths, ..Clock::default() }),
            _ => None,
        }
    }

    /// Whether the fault needs fault-injecting disks.
    pub(crate) fn needs_disks(self) -> bool {
        matches!(self, Self::PowerCut(_) | Self::Disk(_) | Self::Rot(_) | Self::NewDisk)
    }

    /// Whether the fault takes effect immediately, so that it can be short.
    pub(crate) fn hits_at_once(self) -> bool {
        match self {
            Self::PowerCut(_) | Self::NewDisk | Self::Restart => true,
            Self::Rot(class) => class != Class::Slots,
            Self::Disk(harm) => {
                !matches!(
                    harm,
                    DiskHarm::Slow
                        | DiskHarm::SlowSyncs(_)
                        | DiskHarm::CopyOnWriteFull
                        | DiskHarm::Hung
                ) && !harm.lasts()
            }
            _ => false,
        }
    }

    /// Whether the fault leaves corruption on disk, possibly until a scrub finds it.
    pub(crate) fn leaves_damage(self) -> bool {
        use DiskHarm::{Lost, Misdirected, Torn};
        matches!(self, Self::Rot(_) | Self::Disk(Lost(_) | Torn(_) | Misdirected(_)))
    }

    /// Whether the fault may destroy all replicas on a server. An already degraded segment could be left with
    /// one replica, which exceeds the cluster's guarantees.
    pub(crate) fn may_cost_a_disk(self) -> bool {
        use DiskHarm::{Lost, Misdirected, Torn};
        match self {
            Self::NewDisk => true,
            Self::Rot(class) | Self::Disk(Lost(class) | Torn(class) | Misdirected(class)) => {
                class == Class::Catalog
            }
            _ => false,
        }
    }

    /// Whether the fault may lose a replica, so that the lane's next fault must wait for repair.
    pub(crate) fn costs_a_replica(self) -> bool {
        match self {
            Self::Rot(_)
            | Self::NewDisk
            | Self::Drain
            | Self::Restart
            | Self::SecondFailure
            | Self::Lasting(_)
            | Self::Disk(
                DiskHarm::DeviceReadError(_)
                | DiskHarm::DeviceReadHung(_)
                | DiskHarm::DeviceWriteError,
            ) => true,
            Self::Disk(harm) => harm.breaks() || harm.lasts(),
            _ => false,
        }
    }
}

impl DiskHarm {
    /// The disk rules that implement this fault.
    pub(crate) fn rules(self) -> Vec<Rule> {
        let eio = Effect::Fail(Errno::IO.raw_os_error());
        let full = Effect::Fail(Errno::NOSPC.raw_os_error());
        let all = |access, effect| Rule { access, class: None, effect, one_in: 1 };
        let first_device =
            |effect| vec![all(Access::ReadDevice(0), effect), all(Access::WriteDevice(0), effect)];
        let some = |class, effect| Rule {
            access: Access::Write,
            class: Some(class),
            effect,
            one_in: WRONG_WRITES,
        };
        match self {
            Self::ReadError => vec![Rule { one_in: READ_ERRORS, ..all(Access::Read, eio) }],
            Self::WrongRead => vec![Rule {
                access: Access::Read,
                class: Some(Class::Slots),
                effect: Effect::Flip,
                one_in: WRONG_READS,
            }],
            Self::WriteError => vec![all(Access::Write, eio)],
            Self::SyncError => vec![all(Access::Sync, eio)],
            Self::Full => vec![all(Access::Write, full)],
            Self::DeviceReadError(device) => vec![all(Access::ReadDevice(device), eio)],
            Self::DeviceReadHung(device) => vec![all(Access::ReadDevice(device), Effect::Hang)],
            Self::DeviceWriteError => vec![Rule { one_in: 1, ..some(Class::Slots, eio) }],
            Self::HostFull => vec![all(Access::Grow, full)],
            Self::CopyOnWriteFull => vec![all(Access::Grow, full), all(Access::Overwrite, full)],
            Self::SlowSyncs(ms) => {
                vec![all(Access::Sync, Effect::Delay(Duration::from_millis(ms.into())))]
            }
            Self::Lost(class) => vec![some(class, Effect::Lose)],
            Self::Torn(class) => vec![some(class, Effect::Tear)],
            Self::Misdirected(class) => vec![some(class, Effect::Misdirect)],
            Self::LastingPause => first_device(Effect::Hang),
            Self::LastingFailure => first_device(eio),
            Self::Slow | Self::LastingSlow => [Access::Read, Access::Write, Access::Sync]
                .map(|access| all(access, Effect::Delay(SLOW)))
                .to_vec(),
            Self::Hung => {
                [Access::Write, Access::Sync].map(|access| all(access, Effect::Hang)).to_vec()
            }
        }
    }

    /// Whether the process must be restarted after the fault, even if it is still running.
    pub(crate) fn breaks(self) -> bool {
        !matches!(
            self,
            Self::ReadError
                | Self::WrongRead
                | Self::Slow
                | Self::Hung
                | Self::DeviceReadError(_)
                | Self::DeviceReadHung(_)
                | Self::DeviceWriteError
                | Self::HostFull
                | Self::CopyOnWriteFull
                | Self::SlowSyncs(_)
        ) && !self.lasts()
    }

    fn lasts(self) -> bool {
        matches!(self, Self::LastingSlow | Self::LastingPause | Self::LastingFailure)
    }
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("kill"),
            Self::Pause => f.write_str("pause"),
            Self::Halves => f.write_str("cut in two"),
            Self::Bridge => f.write_str("bridge two halves by"),
            Self::Ring => f.write_str("cut in a ring"),
            Self::Isolate => f.write_str("cut off"),
            Self::IsolateHalf => f.write_str("cut off half of the servers from"),
            Self::CutLink => f.write_str("cut one link between"),
            Self::CutDataLinks => f.write_str("cut data links between"),
            Self::DropLarge => f.write_str("drop large packets between"),
            Self::Deaf => f.write_str("deafen"),
            Self::Mute => f.write_str("mute"),
            Self::Loss(percent) => write!(f, "lose packets, {percent}%, at"),
            Self::Slow(kbit) => write!(f, "slow link, {kbit} kbit/s, at"),
            Self::Stall => f.write_str("stall connections to"),
            Self::Reset => f.write_str("reset connections to"),
            Self::Delay(ms) => write!(f, "delay packets, {ms} ms, at"),
            Self::Duplicate(percent) => write!(f, "duplicate packets, {percent}%, at"),
            Self::Reorder(percent) => write!(f, "reorder packets, {percent}%, at"),
            Self::Corrupt(percent) => write!(f, "corrupt packets, {percent}%, at"),
            Self::Starve => f.write_str("starve"),
            Self::SecondFailure => f.write_str("second failure in a recovery among"),
            Self::Jump(seconds) => write!(f, "jump the clock by {seconds} s at"),
            Self::Skew(rate) => write!(f, "skew the clock to {rate} per mille at"),
            Self::PowerCut(Keep::None) => f.write_str("power cut, nothing kept,"),
            Self::PowerCut(Keep::Half) => f.write_str("power cut, half kept,"),
            Self::PowerCut(Keep::All) => f.write_str("power cut, all kept,"),
            Self::NewDisk => f.write_str("replace the disk of"),
            Self::Drain => f.write_str("drain"),
            Self::Restart => f.write_str("restart"),
            Self::Disk(harm) => harm.fmt(f),
            Self::Lasting(fault) => fault.fmt(f),
            Self::Rot(class) => write!(f, "rot in {class} at"),
        }
    }
}

impl fmt::Display for DiskHarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReadError => f.write_str("EIO on read at"),
            Self::WrongRead => f.write_str("wrong bytes on read at"),
            Self::WriteError => f.write_str("EIO on write at"),
            Self::SyncError => f.write_str("EIO on sync at"),
            Self::Full => f.write_str("ENOSPC at"),
            Self::Lost(class) => write!(f, "lost writes to {class} at"),
            Self::Torn(class) => write!(f, "torn writes to {class} at"),
            Self::Misdirected(class) => write!(f, "misdirected writes to {class} at"),
            Self::DeviceReadError(device) => write!(f, "failing device reads on d{device} at"),
            Self::DeviceReadHung(device) => write!(f, "hung device reads on d{device} at"),
            Self::DeviceWriteError => f.write_str("failing device writes at"),
            Self::HostFull => f.write_str("full host disk at"),
            Self::CopyOnWriteFull => f.write_str("full copy-on-write disk at"),
            Self::SlowSyncs(ms) => write!(f, "slow syncs, {ms} ms, at"),
            Self::Slow => f.write_str("slow disk at"),
            Self::Hung => f.write_str("hung disk at"),
            Self::LastingSlow => f.write_str("lasting slow disk at"),
            Self::LastingPause => f.write_str("lasting device pause at"),
            Self::LastingFailure => f.write_str("lasting device failure at"),
        }
    }
}
