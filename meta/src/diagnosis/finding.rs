#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The table of health findings. CONTRIBUTING.md explains how to add an entry.

use tidewater_proto::rpc::Severity;

use super::{Observations, Problem, checks};
use crate::state::ClusterState;

/// The kind of object that a finding is about. A name alone is ambiguous, because a program or a server can have the
/// same name as a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Certificate,
    Chunkserver,
    Cluster,
    /// `SERVER/DEVICE`, or a meta node's name for its only disk.
    Disk,
    Host,
    MetaNode,
    /// One or both ends of a broken path.
    Network,
    /// A meta node, a chunkserver, a gateway or a client.
    Process,
    Program,
    /// The address of a backup repository.
    Repository,
    Tier,
    /// `VOLUME`, `VOLUME#SEGMENT` or `VOLUME@SNAPSHOT`. The finding counts toward the health of that volume.
    Volume,
    /// Like `Volume`, but the finding also counts toward the volume's clones, which read its stored data.
    VolumeData,
}

impl Subject {
    pub(crate) fn names_volume(self) -> bool {
        matches!(self, Self::Volume | Self::VolumeData)
    }
}

impl Finding {
    /// Whether the subject is a volume, or one of its segments or snapshots.
    pub fn is_about_volume(self) -> bool {
        self.subject().names_volume()
    }

    /// Whether a subject such as `s1` is an id, and not the name of a volume or another object.
    pub fn is_about_processes(self) -> bool {
        matches!(
            self.subject(),
            Subject::Chunkserver
                | Subject::Disk
                | Subject::MetaNode
                | Subject::Network
                | Subject::Process
        )
    }
}

/// How a finding is raised.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    /// The leader calls this function for every health request and once a second, under the state's read lock.
    Check(fn(&ClusterState, &Observations) -> Vec<Problem>),
    /// The scan in `checks::servers` or `checks::segments` raises it. An outage can affect every segment, so the scan
    /// runs in batches and formats only the messages that are listed.
    Scan,
    /// A background task passes it to [`Warnings::set`](super::Warnings::set), because the check needs the task's
    /// history or is too slow for every request. The finding is cleared when the leader's term ends.
    LeaderTask,
    /// Like `LeaderTask`, but followers also run the task, so the finding outlasts a term.
    NodeTask,
    /// Only the CLI raises it.
    Cli,
}

/// Generates the enum and its properties from one table, so that an incomplete entry does not compile.
macro_rules! findings {
    ($(
        $(#[$doc:meta])+
        $variant:ident = $code:literal {
            severity: $severity:ident,
            subject: $subject:ident,
            source: $source:ident $(($check:expr))?,
            remedy: $remedy:literal,
        }
    )+) => {
        /// A kind of problem that `tidewater health` reports.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Finding {
            $($(#[$doc])+ $variant,)+
        }

        impl Finding {
            /// Every finding, sorted by code.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns `None` for a code that only another release knows.
            pub fn from_code(code: &str) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)+
                    _ => None,
                }
            }

            /// The stable identifier in RPCs, JSON and metrics.
            pub fn code(self) -> &'static str {
                match self {
                    $(Self::$variant => $code,)+
                }
            }

            /// `Error` if data or a program is unavailable, and otherwise `Warning`.
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$variant => Severity::$severity,)+
                }
            }

            /// The advice to operators, as in docs/guides/troubleshooting.md but without links.
            pub fn remedy(self) -> &'static str {
                match self {
                    $(Self::$variant => $remedy,)+
                }
            }

            pub(crate) fn subject(self) -> Subject {
                match self {
                    $(Self::$variant => Subject::$subject,)+
                }
            }

            pub(crate) fn source(self) -> Source {
                match self {
                    $(Self::$variant => Source::$source $(($check))?,)+
                }
            }
        }
    };
}

findings! {
    /// Backups need objects that are missing or corrupt, and that have not been repaired.
    BackupDamaged = "BACKUP_DAMAGED" {
        severity: Warning,
        subject: Repository,
        source: Check(|state, _| checks::backups::damaged(state)),
        remedy: "The cluster could not repair these backups by itself. Create a new backup. Then restore the objects \
                 that `tidewater backup verify` lists from a copy of the repository, or remove the damaged backups \
                 with `tidewater backup prune --backup ID`.",
    }
    /// A volume's expected backup is more than half an interval late in any of its repositories.
    BackupOverdue = "BACKUP_OVERDUE" {
        severity: Warning,
        subject: Volume,
        source: Check(|state, observed| checks::backups::overdue(state, observed.wall_ms)),
        remedy: "A running backup schedule retries by itself, and the finding ends with the next successful backup. \
                 Remove the cause that the message quotes. If the message quotes none, check that the schedule is \
                 running, and read its log. If the volume needs no more backups, run `tidewater backup expect VOLUME \
                 --clear`. If the repository is no longer used, run `tidewater backup forget --repo LOCATION`.",
    }
    /// Erasure-coded data lacks a fragment.
    BaseDegraded = "BASE_DEGRADED" {
        severity: Warning,
        subject: VolumeData,
        source: Scan,
        remedy: "Reads continue from the other fragments. The cluster rebuilds the missing fragment by itself, on a \
                 host that has no fragment of that data. Start the missing server, or add a host if there is no such \
                 spare.",
    }
    /// Erasure-coded data has too few fragments to be read.
    BaseUnreadable = "BASE_UNREADABLE" {
        severity: Error,
        subject: VolumeData,
        source: Scan,
        remedy: "Reads of this data wait until enough fragments are available again. Start the servers that hold the \
                 fragments. If those servers are lost, restore or discard the data.",
    }
    /// A volume is written both here and at the other site.
    BothSitesWritable = "BOTH_SITES_WRITABLE" {
        severity: Warning,
        subject: Volume,
        source: Check(checks::standbys::both_writable),
        remedy: "The two volumes keep diverging, because neither site applies the other's backups. Stop the \
                 application at one site, and demote that site.",
    }
    /// A gateway or client on a host with attachments stopped reporting when its certificate expired.
    CertExpired = "CERT_EXPIRED" {
        severity: Warning,
        subject: Process,
        source: LeaderTask,
        remedy: "The process cannot reach the cluster until it has a valid certificate. Issue the certificate again, \
                 and I/O continues by itself. Do not detach the volumes, which would lose their unsynced writes.",
    }
    /// A certificate or one of its CAs expires soon.
    CertExpiring = "CERT_EXPIRING" {
        severity: Warning,
        subject: Certificate,
        source: Check(checks::credentials::expiring),
        remedy: "When the certificate expires, the cluster refuses its holder. Issue the certificate again into the \
                 same directory; the process reloads it without a restart. On Kubernetes, check the CronJob \
                 `tidewater-certificates`.",
    }
    /// A process cannot use the new files in its TLS directory.
    CertReloadFailed = "CERT_RELOAD_FAILED" {
        severity: Warning,
        subject: Process,
        source: Check(checks::credentials::reload_failed),
        remedy: "The process keeps using its previous certificate. Correct the new files or their permissions before \
                 the process restarts.",
    }
    /// A process cannot renew a certificate that is due.
    CertRenewalFailed = "CERT_RENEWAL_FAILED" {
        severity: Warning,
        subject: Process,
        source: Check(checks::credentials::renewal_failed),
        remedy: "Remove the cause that the message names, such as a read-only TLS directory. The process keeps trying.",
    }
    /// A gateway or another client of a release before 0.4.0 holds a volume.
    ClientOutdated = "CLIENT_OUTDATED" {
        severity: Warning,
        subject: Host,
        source: LeaderTask,
        remedy: "The client does not upgrade itself. Restart the gateways, mounts and programs on the host with the \
                 current release.",
    }
    /// A host's clock is more than five minutes from that of most hosts, or shows an impossible date.
    ClockWrong = "CLOCK_WRONG" {
        severity: Warning,
        subject: Host,
        source: Check(checks::clocks::wrong),
        remedy: "I/O continues, unless the host finds a certificate out of date. Correct the clock, and run NTP on \
                 every host. Nothing needs to be restarted.",
    }
    /// After a metadata restore, no chunkserver has a clone's parent snapshot.
    CloneParentLost = "CLONE_PARENT_LOST" {
        severity: Error,
        subject: Volume,
        source: Check(|state, _| checks::snapshots::lost_parents(state)),
        remedy: "The clone cannot read the data that it inherits. Repeat the metadata rebuild with the directories \
                 that hold the parent, or restore the clone from a backup.",
    }
    /// The cluster will be full within 14 days.
    ClusterFilling = "CLUSTER_FILLING" {
        severity: Warning,
        subject: Cluster,
        source: NodeTask,
        remedy: "Once the cluster is full, writes that need new space fail. Delete data or add capacity before the \
                 time to full in `tidewater predict space` has passed.",
    }
    /// `backup restore --all` has not restored some volumes or settings of a lost cluster.
    ClusterPartlyRestored = "CLUSTER_PARTLY_RESTORED" {
        severity: Warning,
        subject: Cluster,
        source: Check(|state, _| checks::backups::partly_restored(state)),
        remedy: "If the command is still running, wait for it. Otherwise remove the causes that it printed, and \
                 repeat `tidewater backup restore --all`, which does only what is missing. To do without the rest, \
                 add `--abandon`.",
    }
    /// A metadata restore is waiting for chunkservers.
    ClusterRestoring = "CLUSTER_RESTORING" {
        severity: Error,
        subject: Cluster,
        source: Scan,
        remedy: "The restore finishes by itself once every chunkserver has reported. Start the remaining \
                 chunkservers, or finish the restore without them.",
    }
    /// A meta node or a chunkserver has been unable to run for two thirds of the time, for more than 10 s.
    CpuStarved = "CPU_STARVED" {
        severity: Warning,
        subject: Process,
        source: Check(checks::cpu::starved),
        remedy: "The process keeps working slowly, and blames no other server for its timeouts. Raise the process's \
                 CPU limit, or take other load off its host.",
    }
    /// A read or the scrub found corrupt blocks that no replica could repair.
    DataUnreadable = "DATA_UNREADABLE" {
        severity: Error,
        subject: VolumeData,
        source: Scan,
        remedy: "Reads of these blocks fail until the blocks are replaced. Overwrite or discard the blocks, and \
                 delete the snapshots that hold them. Alternatively, restore a backup.",
    }
    /// The server's other devices have no room for the chunks of a draining device.
    DeviceDrainBlocked = "DEVICE_DRAIN_BLOCKED" {
        severity: Warning,
        subject: Chunkserver,
        source: Check(checks::tiering::blocked_drains),
        remedy: "The drain continues by itself once there is room. Free space on the server's other devices, add a \
                 device, or cancel the job.",
    }
    /// A device failed a write or sync, or was sick for `repair-delay`, and is out of service until it works again.
    DeviceFailed = "DEVICE_FAILED" {
        severity: Warning,
        subject: Disk,
        source: Scan,
        remedy: "I/O continues on the other replicas, and the cluster rebuilds the device's replicas by itself. A \
                 device that works again returns to service. Otherwise wait until this is the only finding, which \
                 means that the rebuild has finished, and then replace the disk that the message names. If the disk \
                 is sound and only its file system has turned read-only, as ext4 often does, stop the server, run \
                 `fsck`, mount the file system again and start the server.",
    }
    /// A disk predicts its own failure, or has returned corrupt or unreadable blocks from many chunks.
    DeviceFailing = "DEVICE_FAILING" {
        severity: Warning,
        subject: Disk,
        source: Check(checks::disks::failing),
        remedy: "The disk stays in service, and nothing is drained automatically. Run the drain command in the \
                 message, then replace the disk. Drain one disk at a time, because disks of one batch wear out \
                 together.",
    }
    /// A device, the journal or the catalog hangs or keeps failing, so its work moves away.
    DeviceSick = "DEVICE_SICK" {
        severity: Warning,
        subject: Disk,
        source: Check(checks::servers::sick_devices),
        remedy: "I/O continues on other replicas, and the disk's replicas catch up by themselves when it responds \
                 again. Read the kernel log of its host, and replace the disk if the fault lasts.",
    }
    /// A copy of a chunkserver's directory tried to register in the last 10 minutes.
    DirectoryRefused = "DIRECTORY_REFUSED" {
        severity: Warning,
        subject: Chunkserver,
        source: Check(|_, observed| observed.refused_directories.clone()),
        remedy: "The refused server has exited, and the finding ends 10 minutes after its last attempt. Start the \
                 server from its latest directory, or as a new server with empty directories.",
    }
    /// No server can take the replicas or fragments of a draining server.
    DrainBlocked = "DRAIN_BLOCKED" {
        severity: Warning,
        subject: Chunkserver,
        source: LeaderTask,
        remedy: "The drain continues by itself once a server can take the data. Free space, or add a chunkserver on \
                 another host. `tidewater node uncordon SERVER` cancels the drain.",
    }
    /// The cluster lacks the hosts or the space for a volume's erasure scheme.
    ErasurePolicyUnmet = "ERASURE_POLICY_UNMET" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Data that is not yet coded stays replicated until the scheme fits. Add hosts or space, or choose a \
                 narrower scheme.",
    }
    /// A volume's replicas tolerate fewer losses than its erasure scheme.
    ErasureUnderprotected = "ERASURE_UNDERPROTECTED" {
        severity: Warning,
        subject: VolumeData,
        source: LeaderTask,
        remedy: "The cluster does not add replicas by itself, and a K+M scheme needs M+1 of them. Run `tidewater \
                 volume set VOLUME --replicas N`, or lower M.",
    }
    /// The loss of the named region, zone or rack would block I/O or lose data, and the cluster allows a better spread.
    FailureDomainShared = "FAILURE_DOMAIN_SHARED" {
        severity: Warning,
        subject: VolumeData,
        source: LeaderTask,
        remedy: "Start or uncordon the servers of the other domains, or add space there. The leader then spreads the \
                 data.",
    }
    /// A chunkserver's writes wait, because the file system of a device, the journal or the catalog refuses them.
    FileSystemFull = "FILE_SYSTEM_FULL" {
        severity: Warning,
        subject: Disk,
        source: Check(checks::servers::full_disks),
        remedy: "Delete other files or snapshots of that file system, or raise its quota. Writes then resume by \
                 themselves.",
    }
    /// The file system of a device or a meta node is nearly full.
    FileSystemLow = "FILE_SYSTEM_LOW" {
        severity: Warning,
        subject: Disk,
        source: Check(checks::resources::low_file_systems),
        remedy: "Delete other files from the server's own file system, or enlarge it. A chunkserver recovers without \
                 a restart. A meta node exits when its disk is full; restart it.",
    }
    /// The leader's history is dropping samples.
    HistoryIncomplete = "HISTORY_INCOMPLETE" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "If the embedded store has too many series, use Prometheus or InfluxDB. Otherwise repair the disk or \
                 the database; dropped samples do not return.",
    }
    /// The leader could not read the history, so forecasts lack earlier load.
    HistoryNotLoaded = "HISTORY_NOT_LOADED" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "The leader keeps trying to read the history. Check the history database and the meta nodes' \
                 `history-url`.",
    }
    /// The external history database is down or refuses samples.
    HistoryUnreachable = "HISTORY_UNREACHABLE" {
        severity: Warning,
        subject: MetaNode,
        source: LeaderTask,
        remedy: "Check the database and the meta nodes' `history-url`. The leader keeps trying.",
    }
    /// The holder of an attachment has stopped sending heartbeats.
    HolderDead = "HOLDER_DEAD" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Check the holder's host, since it may only be cut off, or have an invalid certificate. Otherwise \
                 restart the holder, or run `tidewater attach detach SESSION`, which loses its unsynced writes.",
    }
    /// A host is in maintenance, or its removal has not finished.
    HostOutOfService = "HOST_OUT_OF_SERVICE" {
        severity: Warning,
        subject: Host,
        source: Check(|state, _| checks::hosts::out_of_service(state)),
        remedy: "The host gets no new data meanwhile, and does not return to service by itself. End the maintenance \
                 when the work is done. Repeat or cancel an interrupted removal.",
    }
    /// A host that runs `iscsi run` cannot serve a target.
    IscsiHostFailing = "ISCSI_HOST_FAILING" {
        severity: Warning,
        subject: Program,
        source: LeaderTask,
        remedy: "The target cannot fail over to this host meanwhile. Give the host the key or the grant that the \
                 message names.",
    }
    /// An iSCSI initiator is refused, because its cache may predate a rollback or another writer.
    IscsiInitiatorStale = "ISCSI_INITIATOR_STALE" {
        severity: Warning,
        subject: Program,
        source: LeaderTask,
        remedy: "The initiator stays refused until you confirm that its cache is gone. Restart the initiator's host, \
                 or remove the disk there. Then run `tidewater iscsi allow TARGET INITIATOR --restarted`.",
    }
    /// A voter lacks the issuing key. If all do, no certificate is renewed.
    IssuerKeyMissing = "ISSUER_KEY_MISSING" {
        severity: Warning,
        subject: MetaNode,
        source: LeaderTask,
        remedy: "Start a meta node that has the key, or run `tidewater cert delegate` again.",
    }
    /// A long operation makes no progress.
    JobStuck = "JOB_STUCK" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "The job keeps trying. Remove the cause that the message names, or cancel the job.",
    }
    /// A process's cgroup or machine is nearly out of memory.
    MemoryLow = "MEMORY_LOW" {
        severity: Warning,
        subject: Process,
        source: Check(checks::resources::low_memory),
        remedy: "The kernel may kill the process when the memory runs out. Add memory, raise the cgroup's limit, or \
                 lower a chunkserver's `memory`.",
    }
    /// A meta node's disk has not completed an operation in 5 s, or a snapshot in 60 s.
    MetaDiskHung = "META_DISK_HUNG" {
        severity: Warning,
        subject: MetaNode,
        source: Check(checks::meta_nodes::hung_disks),
        remedy: "If a majority of the meta nodes have responsive disks, they continue without this node until its \
                 disk answers. Repair the disk, or replace the meta node.",
    }
    /// Every sync of a meta node's disk has taken at least 400 ms for 15 s.
    MetaDiskSlow = "META_DISK_SLOW" {
        severity: Warning,
        subject: MetaNode,
        source: Check(checks::meta_nodes::slow_disks),
        remedy: "The cluster keeps working, but changes, failovers and elections take longer. Move other load off the \
                 disk, or replace the meta node with one on flash.",
    }
    /// The leader cannot reach a meta node.
    MetaNodeDown = "META_NODE_DOWN" {
        severity: Warning,
        subject: MetaNode,
        source: Check(checks::meta_nodes::down),
        remedy: "The cluster continues while a majority of the meta nodes is up, and the node catches up by itself \
                 when it returns. Restart the node. If its database is corrupt or lost, replace the node under a new \
                 id, since it may have forgotten a vote.",
    }
    /// A meta node started from an older or empty directory.
    MetaNodeStale = "META_NODE_STALE" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "The node has exited, and refuses to start from that directory. Mount the right disk, or replace the \
                 node.",
    }
    /// No meta leader answers.
    MetaNoLeader = "META_NO_LEADER" {
        severity: Error,
        subject: Cluster,
        source: Cli,
        remedy: "Open volumes keep serving I/O while none of their replicas fails, and the meta nodes elect a leader \
                 by themselves once a majority can reach each other. On a new cluster, run `cluster init`. Otherwise \
                 start a majority of the meta nodes, and check the network between them. If they have moved, set \
                 their addresses. If most are lost, restore the metadata.",
    }
    /// Meta nodes have different metadata at the same log index, because of corruption or a bug.
    MetaStateDiverged = "META_STATE_DIVERGED" {
        severity: Warning,
        subject: MetaNode,
        source: Check(checks::meta_nodes::diverged),
        remedy: "The cluster does not repair the difference by itself. Replace the meta node that the finding names, \
                 and keep its directory for a bug report. If that node is the leader, first run `tidewater cluster \
                 transfer-leader` to a node that agrees with the majority, because a new node may copy the leader's \
                 state. If no state has a majority, start the meta nodes that are down. If there is still no \
                 majority, choose one node as the leader, and replace the nodes that differ from it.",
    }
    /// The predictor's fast loop failed and restarted in the last hour.
    MonitorFailed = "MONITOR_FAILED" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "The loop has restarted by itself, and the finding ends an hour after the last failure. Report the \
                 failure as a bug, with the meta leader's log.",
    }
    /// The I/O of a mount or block device fails, because its attachment has ended.
    MountLost = "MOUNT_LOST" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "The mount does not recover by itself. Check `tidewater attach list` for a new holder, then unmount \
                 and mount again.",
    }
    /// A block device or its file system has not grown with its volume.
    MountNotGrown = "MOUNT_NOT_GROWN" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Remove the cause in the message; the mount retries every 30 s. Without `CAP_SYS_RESOURCE`, ext4 \
                 grows at the next mount.",
    }
    /// Running processes cannot reach each other.
    NetworkFault = "NETWORK_FAULT" {
        severity: Warning,
        subject: Network,
        source: Check(checks::network::faults),
        remedy: "Check what the message names: firewalls and routes, the MTU, or the cabling. Meanwhile the cluster \
                 works around the fault where it can, and it heals by itself afterwards.",
    }
    /// A chunkserver has stopped sending heartbeats.
    NodeDown = "NODE_DOWN" {
        severity: Warning,
        subject: Chunkserver,
        source: Scan,
        remedy: "I/O continues on the other replicas. After `repair-delay` (30 s), the cluster rebuilds the server's \
                 replicas on other hosts that have room; a server that returns sooner only catches up. Restart the \
                 chunkserver on its host. If it is running, check its network path to the meta nodes. If it is gone \
                 for good, remove its host.",
    }
    /// A chunkserver will be full within 7 days, much sooner than its peers, and none of its replicas can move.
    NodeFilling = "NODE_FILLING" {
        severity: Warning,
        subject: Chunkserver,
        source: LeaderTask,
        remedy: "The cluster would move replicas off the server by itself, but has found none that can move. Add a \
                 chunkserver to the server's tier, or move a volume.",
    }
    /// A chunkserver is out of space for new data.
    NodeFull = "NODE_FULL" {
        severity: Error,
        subject: Chunkserver,
        source: Scan,
        remedy: "Reads continue, but writes that need new space on this server fail. Make room, then repeat the \
                 writes that failed. The next `volume unmount` still reports them, with exit code 1.",
    }
    /// A chunkserver is up, but has failed three times in a row to rejoin a replica set.
    NodeNotRejoining = "NODE_NOT_REJOINING" {
        severity: Warning,
        subject: Chunkserver,
        source: Check(|state, observed| checks::servers::not_rejoining(state, &observed.servers)),
        remedy: "The replica set continues without the server, which keeps trying to rejoin. Check the server's \
                 disks, its log, and its link to the server that the message names.",
    }
    /// A chunkserver with client load has had a device or its shard threads saturated for 30 s.
    NodeSaturated = "NODE_SATURATED" {
        severity: Warning,
        subject: Chunkserver,
        source: NodeTask,
        remedy: "If the planner's mode lets it act, the planner moves load to other servers by itself. Check the \
                 mode, and approve any decision that is waiting. If all servers are busy, limit other volumes or add \
                 servers.",
    }
    /// A chunkserver is much slower than its peers.
    NodeSlow = "NODE_SLOW" {
        severity: Warning,
        subject: Chunkserver,
        source: Scan,
        remedy: "The cluster moves the server's primaries away by itself, and stops waiting for its replicas where \
                 the others suffice. If the server stays slow for `repair-delay`, spares replace those replicas. Look \
                 for a failing disk, a busy CPU or a bad link on its host. The server gets work again once it has \
                 been fast for the time that the meta nodes' `slow-hold` sets.",
    }
    /// A client of the volume cannot reach a chunkserver that is up.
    NodeUnreachable = "NODE_UNREACHABLE" {
        severity: Warning,
        subject: Volume,
        source: Check(checks::clients::unreachable_servers),
        remedy: "Check firewalls, routes and the MTU between the client and every shard's port. A link may drop only \
                 large packets. Meanwhile, primaries move to members that the client can reach.",
    }
    /// A chunkserver keeps crashing or falling silent, so spares replace its replicas.
    NodeUnstable = "NODE_UNSTABLE" {
        severity: Warning,
        subject: Chunkserver,
        source: Check(|_, observed| checks::servers::unstable(observed)),
        remedy: "The cluster rebuilds the server's replicas on spares, and the finding ends by itself once the server \
                 stays up. Find the cause in the server's log and the kernel's, and check its link to the meta nodes.",
    }
    /// A process is near its limit on open files.
    OpenFilesLow = "OPEN_FILES_LOW" {
        severity: Warning,
        subject: Process,
        source: Check(checks::resources::low_open_files),
        remedy: "At the limit, the process cannot accept new connections. Raise `LimitNOFILE` or `ulimit -n`, and \
                 restart the process.",
    }
    /// The predictor's planning loop failed and restarted in the last hour.
    PlannerFailed = "PLANNER_FAILED" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "The loop has restarted by itself, and the finding ends an hour after the last failure. Report the \
                 failure as a bug, with the meta leader's log.",
    }
    /// A policy's snapshot has waited for its backup for half an interval.
    PolicyBackupOverdue = "POLICY_BACKUP_OVERDUE" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "A running backup service retries by itself. Remove the cause that the message quotes. If the message \
                 quotes none, the service is probably not running. To start it, run `tidewater policy set NAME --repo \
                 LOCATION` as root on the host that will run the backups.",
    }
    /// A policy took no snapshot between two of its scheduled times.
    PolicyMissed = "POLICY_MISSED" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Look for an outage or a clock step at that time. The warning ends by itself.",
    }
    /// A policy names a volume that does not exist, so the intended one may be unprotected.
    PolicyVolumeMissing = "POLICY_VOLUME_MISSING" {
        severity: Warning,
        subject: Cluster,
        source: LeaderTask,
        remedy: "The policy covers the volume as soon as it exists. Create the volume, or correct the name with \
                 `tidewater policy add` and `tidewater policy remove`.",
    }
    /// A program is serving, but no standby could take over.
    ProgramNoStandby = "PROGRAM_NO_STANDBY" {
        severity: Warning,
        subject: Program,
        source: LeaderTask,
        remedy: "The program keeps serving, but cannot fail over. Run an agent on another host that can reach the \
                 storage.",
    }
    /// Automatic failover of a running program is paused.
    ProgramPaused = "PROGRAM_PAUSED" {
        severity: Warning,
        subject: Program,
        source: LeaderTask,
        remedy: "The program keeps running, but does not fail over until you run `tidewater program resume NAME`.",
    }
    /// A supervised program has failed, or is down and cannot be failed over.
    ProgramUnavailable = "PROGRAM_UNAVAILABLE" {
        severity: Error,
        subject: Program,
        source: LeaderTask,
        remedy: "Unless the program is `failed`, it starts by itself once an agent can run it. Read its agents' logs, \
                 and start the agents that are down; `tidewater program install NAME` adds one. If the program is \
                 `failed`, remove the cause and run `tidewater program start NAME`.",
    }
    /// Several hosts have no rack, although others in their zone have one.
    RackLabelsMissing = "RACK_LABELS_MISSING" {
        severity: Warning,
        subject: Cluster,
        source: Check(|state, _| checks::hosts::missing_racks(state)),
        remedy: "Placement treats all the hosts without a label as one rack. Set `rack` on every chunkserver or on \
                 none, and restart those that changed.",
    }
    /// No server can take the missing replicas of degraded segments and still keep room for writes.
    RepairBlocked = "REPAIR_BLOCKED" {
        severity: Warning,
        subject: Cluster,
        source: Scan,
        remedy: "The rebuild starts by itself once a server can take the replicas. Start the servers that are down, \
                 make room, or add a chunkserver on another host.",
    }
    /// One host failure would take several replicas of a segment.
    ReplicasShareHost = "REPLICAS_SHARE_HOST" {
        severity: Warning,
        subject: VolumeData,
        source: LeaderTask,
        remedy: "Check each server's `LOCATION` in `tidewater node list`. With enough hosts, the leader separates the \
                 replicas.",
    }
    /// A replica set recovered from one member whose disk had lost its last writes.
    ReplicaDiverged = "REPLICA_DIVERGED" {
        severity: Warning,
        subject: Volume,
        source: Scan,
        remedy: "The cluster keeps the returned replica until you choose. Check the volume's data. Then choose a \
                 replica: keeping a member gives up those writes, and keeping the returned replica gives up all later \
                 ones.",
    }
    /// A client's request has waited for 10 s.
    RequestStuck = "REQUEST_STUCK" {
        severity: Error,
        subject: Volume,
        source: Check(|state, observed| checks::clients::stuck(state, &observed.detector, observed.now)),
        remedy: "The client keeps retrying, and the request completes by itself once the cause is gone, unless the \
                 client's timeout ends it first. Start the server that the message names, or repair the network path \
                 to it. That server may be waiting for another one, so also resolve the findings of the other servers \
                 in `tidewater volume map VOLUME`. If the cause is `no space`, make room.",
    }
    /// A live restore has no job, or its job cannot copy some of the missing data.
    RestoreStalled = "RESTORE_STALLED" {
        severity: Error,
        subject: Volume,
        source: LeaderTask,
        remedy: "The volume keeps its data, but reads of missing data wait and then fail. A running job retries by \
                 itself, so make its source available. If there is no job, resume the restore. Repair or overwrite \
                 damaged ranges.",
    }
    /// A process lacks the published revocations, or a server lacks those in another's files.
    RevocationsDiffer = "REVOCATIONS_DIFFER" {
        severity: Warning,
        subject: Process,
        source: Check(checks::credentials::revocations_differ),
        remedy: "Publish the revocation list with `tidewater cert publish`. Upgrade a process that does not fetch it, \
                 or copy the list to its TLS directory.",
    }
    /// A volume is partly rolled back and cannot be attached, or restored metadata shows a rollback in progress.
    RollbackUnfinished = "ROLLBACK_UNFINISHED" {
        severity: Error,
        subject: Volume,
        source: LeaderTask,
        remedy: "The rollback does not continue by itself. Repeat or cancel it with a command from the message.",
    }
    /// A scrub pass has exceeded `scrub-interval`, or will even at its full rate.
    ScrubOverdue = "SCRUB_OVERDUE" {
        severity: Warning,
        subject: Chunkserver,
        source: Check(checks::servers::overdue_scrubs),
        remedy: "The scrub continues, but finds corruption later than intended. Raise `scrub-bytes-per-second` or \
                 `scrub-interval` on the chunkserver.",
    }
    /// A segment has fewer replicas than configured.
    SegmentDegraded = "SEGMENT_DEGRADED" {
        severity: Warning,
        subject: VolumeData,
        source: Scan,
        remedy: "The cluster rebuilds the missing replica by itself after `repair-delay` (30 s), and `tidewater job \
                 list` shows the progress. Start the missing server if you can. The rebuild needs a host without a \
                 replica or fragment of that data, so add one if there is none.",
    }
    /// A segment has no active primary, too many of its members are down, or its last member is filling another
    /// replica.
    SegmentInactive = "SEGMENT_INACTIVE" {
        severity: Error,
        subject: VolumeData,
        source: Scan,
        remedy: "Requests to the segment wait, and continue by themselves once enough of its replicas are available. \
                 Start the segment's servers that are down, or repair their disks, and erase nothing meanwhile. If \
                 only one replica is left, the cluster first copies it to a second server, so add a chunkserver if \
                 none has room. Only if the missing servers are gone for good, recover from one replica with \
                 `tidewater segment force`, which can lose writes.",
    }
    /// A meta node runs a release that is too old for the cluster.
    ServerOutdated = "SERVER_OUTDATED" {
        severity: Warning,
        subject: MetaNode,
        source: NodeTask,
        remedy: "The other meta nodes continue without this node. Restart it with the current release, and it catches \
                 up by itself.",
    }
    /// A backup repository may lack the cluster's current settings.
    SettingsNotBackedUp = "SETTINGS_NOT_BACKED_UP" {
        severity: Warning,
        subject: Cluster,
        source: Check(|_, observed| observed.outdated_settings.clone()),
        remedy: "Do what the message says, or read the log of the backup service. Until then, `tidewater backup \
                 restore --all` restores earlier settings, or none.",
    }
    /// A volume has missed its SLO for 30 s.
    SloViolated = "SLO_VIOLATED" {
        severity: Warning,
        subject: Volume,
        source: NodeTask,
        remedy: "If the planner's mode lets it act, the planner moves load to other servers by itself. Check the \
                 mode, and approve any decision that is waiting. If all servers are busy, limit other volumes or add \
                 servers.",
    }
    /// Some segments lack a snapshot after a metadata restore or a forced recovery.
    SnapshotIncomplete = "SNAPSHOT_INCOMPLETE" {
        severity: Warning,
        subject: VolumeData,
        source: LeaderTask,
        remedy: "The missing data cannot be rebuilt. Delete the snapshot, and take a new one.",
    }
    /// A volume has so many snapshots that new scheduled ones displace those that the rules keep.
    SnapshotLimitReached = "SNAPSHOT_LIMIT_REACHED" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Scheduled snapshots continue, but each one deletes an earlier snapshot. Delete snapshots, or lower \
                 the `--keep` counts of the volume's policies and schedule. `tidewater policy list --volume VOLUME` \
                 shows the policies.",
    }
    /// A reader has kept an expired snapshot for one interval of its schedule, and at least 30 s.
    SnapshotRetentionBlocked = "SNAPSHOT_RETENTION_BLOCKED" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "The cluster deletes the snapshot once its reader has gone. Find the reader in `tidewater attach \
                 list`, and stop or detach it.",
    }
    /// A schedule could not create its snapshot or delete an expired one.
    SnapshotScheduleFailing = "SNAPSHOT_SCHEDULE_FAILING" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "Remove the cause in the message, such as a full server or the limit of 256 snapshots. The schedule \
                 retries.",
    }
    /// The data of a standby volume is more than three intervals old, or the standby stopped following after a metadata
    /// restore.
    StandbyBehind = "STANDBY_BEHIND" {
        severity: Warning,
        subject: Volume,
        source: Check(|state, observed| checks::standbys::behind(state, observed.wall_ms)),
        remedy: "The standby catches up by itself once its schedule finds a newer backup. Check the source's backups, \
                 and the schedule that updates the standby. After a metadata restore, `tidewater standby demote` \
                 makes the standby follow again.",
    }
    /// A standby cannot reach its newest backup, or another volume has replaced its source.
    StandbyBlocked = "STANDBY_BLOCKED" {
        severity: Warning,
        subject: Volume,
        source: Check(checks::standbys::blocked),
        remedy: "The standby keeps its present data, and falls further behind. The message names the cause, and the \
                 command that resolves it.",
    }
    /// A backed-up volume under a followed prefix has no standby, or the repository cannot be read.
    StandbyMissing = "STANDBY_MISSING" {
        severity: Warning,
        subject: Volume,
        source: Check(checks::standbys::missing),
        remedy: "Remove the cause in the message, such as a quota or a taken name, and run `tidewater standby update \
                 --prefix` as an admin.",
    }
    /// A tier will be full within 14 days.
    TierFilling = "TIER_FILLING" {
        severity: Warning,
        subject: Tier,
        source: NodeTask,
        remedy: "Once the tier's servers are full, their writes that need new space fail. Delete data or add capacity \
                 in that tier before the time to full in `tidewater predict space` has passed.",
    }
    /// A volume's chunks cannot go where its tier policy requires.
    TierPolicyUnmet = "TIER_POLICY_UNMET" {
        severity: Warning,
        subject: Volume,
        source: LeaderTask,
        remedy: "I/O continues on the tiers that hold the chunks now. Add space to the tier that `tidewater tier \
                 status` shows as full or missing, or relax the policy.",
    }
    /// A meta node or chunkserver has a certificate but still accepts plaintext.
    TlsNotRequired = "TLS_NOT_REQUIRED" {
        severity: Warning,
        subject: Process,
        source: Check(checks::credentials::plaintext_accepted),
        remedy: "Finish the move to TLS. Until then, plaintext clients have every right.",
    }
    /// The cluster cannot reach feature level 5, and serves no volume.
    UpgradeBlocked = "UPGRADE_BLOCKED" {
        severity: Error,
        subject: Process,
        source: NodeTask,
        remedy: "The cluster raises its feature level by itself once nothing blocks it. Stop the named process, and \
                 restart it with the current release. Repeat an unfinished metadata restore.",
    }
    /// A volume has three or more replicas in a cluster of two storage hosts, so it stops if either fails.
    VolumeNeedsBothHosts = "VOLUME_NEEDS_BOTH_HOSTS" {
        severity: Warning,
        subject: VolumeData,
        source: Check(checks::layout::volumes_needing_both_hosts),
        remedy: "The volume works while both hosts are up. Add a third storage host. To stay with two and a witness, \
                 run `tidewater volume set NAME --replicas 2`.",
    }
    /// The leader's requests to a webhook have failed for a minute.
    WebhookFailing = "WEBHOOK_FAILING" {
        severity: Warning,
        subject: Cluster,
        source: LeaderTask,
        remedy: "Repair the receiver, or set another URL with `tidewater webhook set`. Queued notifications are then \
                 delivered.",
    }
    /// A witness shares its host with a chunkserver, so it cannot break a tie when that host fails.
    WitnessOnStorageHost = "WITNESS_ON_STORAGE_HOST" {
        severity: Warning,
        subject: MetaNode,
        source: Check(checks::layout::witnesses_on_storage_hosts),
        remedy: "Move the witness to a machine of its own. If its host is a third storage host, remove `witness` from `meta.toml`.",
    }
    /// Unflushed writes of a mount or an export were lost, so all its flushes fail.
    WritesLost = "WRITES_LOST" {
        severity: Error,
        subject: Volume,
        source: LeaderTask,
        remedy: "The lost writes do not return, and flushes keep failing so that the application notices. Mount the \
                 volume again, or restart its gateway and client. Then check the latest data.",
    }
    /// A client and the chunkservers on its host name different zones or regions.
    ZoneLabelsDiffer = "ZONE_LABELS_DIFFER" {
        severity: Warning,
        subject: Cluster,
        source: Check(|state, _| checks::hosts::differing_zones(state)),
        remedy: "I/O is not affected. Give the client and the chunkservers the same labels. In the chart, replace \
                 typed zones with `cluster.chunkserver.topologyFromNodes`.",
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::VolumeId;

    use super::*;

    /// Warnings are listed in the order of the variants.
    #[test]
    fn table_is_sorted_by_code_and_variants_match_their_codes() {
        assert!(Finding::ALL.is_sorted_by_key(|finding| finding.code()));
        for finding in Finding::ALL {
            assert_eq!(format!("{finding:?}").to_uppercase(), finding.code().replace('_', ""));
        }
    }

    #[test]
    fn a_clone_inherits_only_the_findings_about_its_parents_data() {
        let parent = VolumeId(1);
        let clone = VolumeId(2);
        let mut inherited = Vec::new();
        for &finding in Finding::ALL {
            let mut findings = crate::diagnosis::Findings::default();
            findings.add(finding, &[parent], Default::default);
            findings.inherit(clone, parent);
            if findings.severity_of(clone) == finding.severity() {
                inherited.push(finding.code());
            }
        }
        let expected = [
            "BASE_DEGRADED",
            "BASE_UNREADABLE",
            "DATA_UNREADABLE",
            "ERASURE_UNDERPROTECTED",
            "FAILURE_DOMAIN_SHARED",
            "REPLICAS_SHARE_HOST",
            "SEGMENT_DEGRADED",
            "SEGMENT_INACTIVE",
            "SNAPSHOT_INCOMPLETE",
            "VOLUME_NEEDS_BOTH_HOSTS",
        ];
        assert_eq!(inherited, expected);
    }
}
