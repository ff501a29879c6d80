//! Options for opening a volume.

use std::{fs::File, num::NonZeroUsize, path::PathBuf, sync::Arc, time::Duration};

use tidewater_proto::{host_name, ids::VolumeId, rpc, tls};
use tokio_util::sync::CancellationToken;

use crate::keys::{Access, Secret, VolumeKey};

/// Default queue depth, at which throughput levels off for typical block clients.
const QUEUE_DEPTH: usize = 128;
/// Maximum queue depth. Servers keep deduplication state for every in-flight write.
const QUEUE_DEPTH_MAX: usize = 4096;
/// Upper bound on the I/O timeout, which keeps deadline arithmetic from overflowing.
const IO_TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);
/// Default I/O timeout, long enough to outlast a failover.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The access mode of an attachment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Read-write access for a single writer; earlier writers are fenced. Opening fails while another writer
    /// is attached, unless [`Open::take_over`] is set.
    #[default]
    Exclusive,
    /// Read-write access alongside other shared attachments.
    Shared,
    /// Read-only access, compatible with any other attachment unless [`Open::excluding_writers`] is set.
    ReadOnly,
}

/// Options for opening a volume, passed to [`VolumeRef::open`](crate::VolumeRef::open).
///
/// # After a crash
///
/// An attachment outlasts a process that exits without closing the volume, so that a pause never costs a service its
/// disk. An open replaces such a holder if it has the same [program and instance](Self::program), or also has none, and has
/// provably exited. The proof requires that it ran on this machine, since the last boot, and in this network namespace.
///
/// A holder that runs or is paused is never replaced, including this process. To recover after a reboot or in a new
/// container too, use [`take_over_own`](Self::take_over_own).
///
/// # Examples
///
/// ```
/// use tidewater_client::Open;
///
/// let options = Open::exclusive().program("db", "1").take_over_own().queue_depth(32);
/// ```
#[derive(Clone, Debug)]
pub struct Open {
    pub(crate) mode: Mode,
    pub(crate) snapshot: String,
    /// The ids that the volume and the named snapshot must have, or 0.
    pub(crate) volume_id: u64,
    pub(crate) snapshot_id: u64,
    pub(crate) excludes_writers: bool,
    pub(crate) expiring: bool,
    /// The number of leading segments that the open waits for. `None` stands for all segments.
    pub(crate) needed_segments: Option<u32>,
    pub(crate) intent: Intent,
    pub(crate) conflicts: Conflicts,
    pub(crate) holder: Holder,
    pub(crate) io: IoOptions,
    pub(crate) access: Access,
    /// See [`Self::resumable`]. Its contents determine the intent when the volume is opened.
    pub(crate) resume_file: Option<Arc<File>>,
    pub(crate) given_up: CancellationToken,
    /// Ends the session at once, failing its operations, without flushing or detaching.
    pub(crate) aborted: CancellationToken,
}

/// The purpose of an attach, which determines the request and whether a failed attach is undone.
#[derive(Clone, Debug)]
pub(crate) enum Intent {
    /// An ordinary new attachment.
    New,
    /// Every attach by a gateway. It keeps the recorded lock generation, `tenure` (0 if none), unless another writer
    /// has had the volume. If the gateway `has_clients` that may reconnect, a failed attach is not undone.
    Continue { tenure: u64, has_clients: bool },
    /// Begins or resumes a rollback to this snapshot, during which the volume accepts no other attachment.
    RollBack(String),
    /// Updates a standby, or turns a volume into one.
    Standby(rpc::StandbyRole),
    /// Uses the attachment that a promotion has created under this request id.
    Adopt(String),
    /// A new attachment under this request id, whose key lets a later process resume it.
    Resumable(String),
    /// Fences the previous process, and continues the attachment that has the key of this request id.
    Resume(String),
}

impl Intent {
    /// The request id, unless the session draws a random one.
    pub(crate) fn request(&self) -> Option<&String> {
        match self {
            Self::Adopt(id) | Self::Resumable(id) | Self::Resume(id) => Some(id),
            Self::New | Self::Continue { .. } | Self::RollBack(_) | Self::Standby(_) => None,
        }
    }

    /// Whether the attachment protects the clients of a restarted gateway, which may still be running.
    pub(crate) fn protects_clients(&self) -> bool {
        matches!(self, Self::Continue { has_clients: true, .. })
    }

    /// Whether the attachment existed before, and must survive a failed open so that the next process can try again.
    pub(crate) fn resumes(&self) -> bool {
        matches!(self, Self::Resume(_))
    }
}

/// The meta leader's options if the volume has another holder. These permissions combine, and the client only
/// forwards them. Without any, the attach is refused.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent permissions")]
pub(crate) struct Conflicts {
    pub(crate) take_over: bool,
    pub(crate) take_over_own: bool,
    /// Replaces an earlier run that has provably exited.
    pub(crate) take_over_exited: bool,
    pub(crate) take_over_after: Option<Duration>,
    /// Replaces a gateway whose host is dead.
    pub(crate) take_over_dead: bool,
    pub(crate) accepts_handover: bool,
}

/// The identity under which meta nodes and chunkservers know a session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holder {
    pub(crate) program: String,
    pub(crate) instance: String,
    pub(crate) host: String,
    pub(crate) topology: rpc::Topology,
    /// Set when the volume is opened, except in a simulation.
    pub(crate) process: Option<rpc::ProcessId>,
}

/// How the session runs its operations. The meta nodes never see these options.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(crate) struct IoOptions {
    pub(crate) queue_depth: usize,
    pub(crate) timeout: Duration,
    /// `None` follows the load.
    pub(crate) threads: Option<NonZeroUsize>,
    /// Whether the session shares its thread with other volumes. If so, it closes idle connections to save descriptors.
    pub(crate) shares_thread: bool,
    pub(crate) lazy_watch: bool,
    pub(crate) ignores_limits: bool,
    /// The attached clone, if the session reads one of its ancestors.
    pub(crate) for_clone: Option<VolumeId>,
    pub(crate) keeps_loss: bool,
    pub(crate) copy_guard: CopyGuard,
}

/// A session's protection against a migration that copies the volume onto itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyGuard {
    Off,
    /// As a destination, the session examines its writes before it claims the lock.
    Destination,
    /// As a source, it also keeps the lock until its requests have stopped.
    BothSides,
}

impl Open {
    /// Creates default options with the given access mode.
    pub fn with_mode(mode: Mode) -> Self {
        Self {
            mode,
            snapshot: String::new(),
            volume_id: 0,
            snapshot_id: 0,
            excludes_writers: false,
            expiring: false,
            needed_segments: Some(0),
            intent: Intent::New,
            conflicts: Conflicts { take_over_exited: true, ..Conflicts::default() },
            holder: Holder { host: host_name::current(), ..Holder::default() },
            io: IoOptions {
                queue_depth: QUEUE_DEPTH,
                timeout: IO_TIMEOUT,
                threads: None,
                shares_thread: false,
                lazy_watch: false,
                ignores_limits: false,
                for_clone: None,
                keeps_loss: false,
                copy_guard: CopyGuard::Off,
            },
            access: Access::Plain,
            resume_file: None,
            given_up: CancellationToken::new(),
            aborted: CancellationToken::new(),
        }
    }

    /// Creates options for [exclusive](Mode::Exclusive) read-write access.
    pub fn exclusive() -> Self {
        Self::with_mode(Mode::Exclusive)
    }

    /// Creates options for [shared](Mode::Shared) read-write access.
    pub fn shared() -> Self {
        Self::with_mode(Mode::Shared)
    }

    /// Creates options for [read-only](Mode::ReadOnly) access.
    pub fn read_only() -> Self {
        Self::with_mode(Mode::ReadOnly)
    }

    /// Opens the volume's snapshot called `name`. The handle is read-only, whatever the mode. Opening
    /// `VOLUME@NAME` does the same, unless a volume has that name.
    #[must_use]
    pub fn snapshot(self, name: impl Into<String>) -> Self {
        Self { snapshot: name.into(), ..self }
    }

    /// Opens an [encrypted](crate::keys) volume with `secret`.
    ///
    /// Without a secret, opening such a volume fails with [`KeyRequired`](crate::Reason::KeyRequired). With a wrong
    /// secret, or with any secret for a volume that is not encrypted, it fails with
    /// [`WrongKey`](crate::Reason::WrongKey). Neither failure fences a holder.
    #[must_use]
    pub fn secret(self, secret: Secret) -> Self {
        Self { access: Access::Secret(secret), ..self }
    }

    /// Like [`secret`](Self::secret), with the file `NAME.key` or `NAME.passphrase` in `directory`, where `NAME` is the
    /// volume's name. A volume without such a file must not be encrypted.
    #[must_use]
    pub fn key_directory(self, directory: impl Into<PathBuf>) -> Self {
        Self { access: Access::Directory(directory.into()), ..self }
    }

    /// Like [`secret`](Self::secret), with a key from [`VolumeRef::unlock`](crate::VolumeRef::unlock).
    #[doc(hidden)]
    #[must_use]
    pub fn unlocked(self, key: VolumeKey) -> Self {
        Self { access: Access::Key(key), ..self }
    }

    /// Transfers the stored bytes of an encrypted volume, as a backup does. Has no effect on another volume.
    #[doc(hidden)]
    #[must_use]
    pub fn ciphertext(self) -> Self {
        Self { access: Access::Ciphertext, ..self }
    }

    pub(crate) fn intending(self, intent: Intent) -> Self {
        Self { intent, ..self }
    }

    /// Returns the options for reading a clone's parent `snapshot`. The parent needs no attachment besides the clone's.
    pub(crate) fn for_parent(&self, clone_id: VolumeId, snapshot: &str) -> Self {
        Self {
            mode: Mode::ReadOnly,
            snapshot: snapshot.to_owned(),
            volume_id: 0,
            snapshot_id: 0,
            // Request ids, rollbacks and standby roles belong to the clone's own attachment.
            intent: match &self.intent {
                intent @ Intent::Continue { .. } => intent.clone(),
                _ => Intent::New,
            },
            io: IoOptions {
                // The clone's session has charged the request to the clone.
                ignores_limits: true,
                for_clone: self.io.for_clone.or(Some(clone_id)),
                ..self.io
            },
            // The clone's session decrypts what it inherits, and copies it up unchanged.
            access: Access::Ciphertext,
            resume_file: None,
            ..self.clone()
        }
    }

    /// Detaches and fences conflicting attachments instead of failing.
    #[must_use]
    pub fn take_over(mut self) -> Self {
        self.conflicts.take_over = true;
        self
    }

    /// Takes over from an earlier run of the same program instance on this host, even without
    /// [proof that it has exited](Self#after-a-crash).
    ///
    /// A holder with the same names is replaced only if it is this process, or has exited. If
    /// it ran before a reboot or in another network namespace, it must have sent no heartbeat for 12 seconds, which
    /// the open waits for.
    #[must_use]
    pub fn take_over_own(mut self) -> Self {
        self.conflicts.take_over_own = true;
        self
    }

    /// Fences conflicting holders on any host once the meta leader has not heard them for `silence`, and for at least
    /// 6 seconds. Time without a leader does not count, and a holder whose requests the chunkservers report is not silent.
    ///
    /// If at most 20 seconds are missing, the open waits for them, and fails at the holder's next heartbeat.
    #[must_use]
    pub fn take_over_after(mut self, silence: Duration) -> Self {
        self.conflicts.take_over_after = Some(silence);
        self
    }

    /// Lets an exclusive open succeed beside the present holder if a [`Handover`](crate::Handover) to this host is
    /// announced. Reads then see that holder's writes, so the caller must not cache them.
    ///
    /// The lock moves at this handle's first write, or when the holder detaches. The holder's operations then fail with
    /// [`Fenced`](crate::Kind::Fenced). Closing this handle earlier cancels the handover. If the holder is a gateway whose
    /// client is still sending requests, writes fail with [`SourceActive`](crate::Kind::SourceActive) until it detaches.
    #[must_use]
    pub fn accepting_handover(mut self) -> Self {
        self.conflicts.accepts_handover = true;
        self
    }

    /// For a destination that serves a virtual machine: ignores writes that change nothing, and fails those that look
    /// like a copy of the volume onto itself, while the source is attached.
    #[doc(hidden)]
    #[must_use]
    pub fn refusing_copies(mut self) -> Self {
        self.io.copy_guard = CopyGuard::Destination;
        self
    }

    /// Makes the open wait until every segment has fenced the earlier writers, and fail if a segment stays inactive.
    ///
    /// By default, the open waits only 3 seconds for an inactive segment, and the requests for that segment wait instead. An
    /// earlier writer that is cut off together with that segment's replicas may then still write to it, although never after
    /// this handle's first request there.
    #[must_use]
    pub fn needing_all_segments(self) -> Self {
        Self { needed_segments: None, ..self }
    }

    /// Makes the open wait for the first segment, without which a file system cannot be mounted.
    #[doc(hidden)]
    #[must_use]
    pub fn needing_first_segment(self) -> Self {
        Self { needed_segments: Some(1), ..self }
    }

    /// Makes a reader of the live volume conflict with writers, so that it can cache what it has read.
    #[must_use]
    pub fn excluding_writers(self) -> Self {
        Self { excludes_writers: true, ..self }
    }

    /// Once a flush has failed with [`Lost`](crate::Kind::Lost), makes every later flush fail too, and reports that to
    /// the cluster's health. Use this if several users flush, as the files of a file system do.
    #[must_use]
    pub fn failing_after_loss(mut self) -> Self {
        self.io.keeps_loss = true;
        self
    }

    /// Ties the attachment to a short task, so that it cannot outlive the task.
    ///
    /// The cluster ends the attachment after 12 seconds without a heartbeat, and fences it if it may write. This also
    /// happens to a process that is stopped or cut off from the meta nodes for that long; its operations then fail
    /// with [`Fenced`](crate::Kind::Fenced).
    ///
    /// Dropping the last handle, or calling [`Cluster::release_expiring`](crate::Cluster::release_expiring), detaches
    /// at once, without flushing or waiting for operations. Use [`Volume::close`](crate::Volume::close) to keep writes.
    #[must_use]
    pub fn expiring(self) -> Self {
        Self { expiring: true, ..self }
    }

    /// Stops watching the volume's metadata while there is no I/O, which saves CPU time in a process with many idle
    /// volumes. An idle handle then learns of a resize after up to two minutes, or after
    /// [`Volume::resume_watch`](crate::Volume::resume_watch).
    #[must_use]
    pub fn lazy_watch(mut self) -> Self {
        self.io.lazy_watch = true;
        self
    }

    /// Lets another process continue the attachment if this one dies. `state` starts as an empty file that is open for
    /// reading and writing, and only one process may use it at a time. It need not survive a reboot.
    ///
    /// The first successful open attaches as usual. Each later open with the same file fences the previous process, and
    /// its first flush also covers the writes that were acknowledged to that process. Such an open fails with
    /// [`Conflict`](crate::MetaCode::Conflict) if the attachment has ended, so success proves that no other exclusive
    /// holder has had the volume in between. It can be repeated after a timeout.
    #[must_use]
    pub fn resumable(self, state: Arc<File>) -> Self {
        Self { resume_file: Some(state), ..self }
    }

    /// Sets the program and instance that own the attachment.
    #[must_use]
    pub fn program(mut self, program: impl Into<String>, instance: impl Into<String>) -> Self {
        self.holder.program = program.into();
        self.holder.instance = instance.into();
        self
    }

    /// Like [`program`](Self::program), for a tool that works on the volumes of any program.
    ///
    /// A program's certificate acts only in its own name. With one, the attachment belongs to that program, and to the
    /// instance `TOOL:INSTANCE`, which keeps it apart from the program's own instances. This considers the process's
    /// certificate; with [`ClusterBuilder::tls`](crate::ClusterBuilder::tls), use `program` instead.
    ///
    /// A tool does not replace its earlier runs [by default](Self#after-a-crash).
    #[must_use]
    pub fn tool(mut self, tool: &str, instance: impl Into<String>) -> Self {
        // Each command decides whether it may continue the work of an earlier run.
        self.conflicts.take_over_exited = false;
        // Unusable credentials are reported by the first connection.
        let identity = tls::current().ok().flatten().map(|credentials| credentials.identity());
        match identity.filter(|identity| identity.role == tls::Role::Program) {
            Some(own) => self.program(own.name.as_str(), format!("{tool}:{}", instance.into())),
            None => self.program(tool, instance),
        }
    }

    /// Exempts the session from the volume's limits. This is for Tidewater's own commands, such as a backup, which
    /// must not use up the allowance of the volume's program.
    #[doc(hidden)]
    #[must_use]
    pub fn ignoring_limits(mut self) -> Self {
        self.io.ignores_limits = true;
        self
    }

    /// Sets this client's location in the cluster topology.
    #[must_use]
    pub fn topology(mut self, topology: rpc::Topology) -> Self {
        self.holder.topology = topology;
        self
    }

    /// Sets the maximum number of in-flight operations. Further operations wait.
    ///
    /// The default is 128. The value is clamped to between 1 and 4,096.
    #[must_use]
    pub fn queue_depth(mut self, queue_depth: usize) -> Self {
        self.io.queue_depth = queue_depth.clamp(1, QUEUE_DEPTH_MAX);
        self
    }

    /// Sets how long an operation is retried before it fails with [`TimedOut`](crate::Kind::TimedOut).
    ///
    /// The default is 30 seconds. The value is capped at one year. Time spent waiting for the volume's limits does
    /// not count.
    #[must_use]
    pub fn io_timeout(mut self, io_timeout: Duration) -> Self {
        self.io.timeout = io_timeout.min(IO_TIMEOUT_MAX);
        self
    }

    /// Fixes the number of threads that do the volume's work, up to 256: its own, and `threads - 1` I/O threads for socket
    /// calls, TLS and the checksums of large requests. Volumes with the same setting share their I/O threads.
    ///
    /// By default, a volume shares its thread with other volumes, and uses I/O threads only while that thread is saturated
    /// and the process has cores to spare. A fixed number above 1 applies at any load, and adds latency to a light one.
    /// Ordering and durability are the same with any number.
    #[must_use]
    pub fn threads(mut self, threads: NonZeroUsize) -> Self {
        self.io.threads = Some(threads);
        self
    }

    /// Sets a token that cancels the attach and releases any attachment already created. Cancelling the token after the volume is
    /// open lifts the volume's I/O limits instead.
    #[doc(hidden)]
    #[must_use]
    pub fn given_up_at(self, given_up: CancellationToken) -> Self {
        Self { given_up, ..self }
    }

    /// Adopts the attachment that a promotion created, until `aborted` is cancelled.
    pub(crate) fn adopting(self, request: String, aborted: CancellationToken) -> Self {
        Self { intent: Intent::Adopt(request), aborted, ..self }
    }

    /// A write to a resume file can block its thread, and a supervised program's lease must not wait for other volumes.
    pub(crate) fn may_share_thread(&self) -> bool {
        self.io.threads.is_none()
            && self.resume_file.is_none()
            && !matches!(self.intent, Intent::Adopt(_))
    }

    /// Whether the attach replaces an earlier run only with proof that it has exited.
    fn needs_proof_of_exit(&self) -> bool {
        let Conflicts { take_over, take_over_own, take_over_exited, .. } = self.conflicts;
        take_over_exited && !take_over && !take_over_own
    }

    /// Whether an attachment that this process is closing could make the attach fail.
    pub(crate) fn awaits_own_close(&self) -> bool {
        let can_conflict = self.mode != Mode::ReadOnly || self.excludes_writers;
        self.needs_proof_of_exit() && can_conflict && self.snapshot.is_empty()
    }

    pub(crate) fn attach_request(&self, volume: &str, request: String) -> rpc::AttachRequest {
        let Holder { program, instance, host, topology, process } = self.holder.clone();
        let mut asked = rpc::AttachRequest {
            request,
            process,
            master_id: self.access.master_id().to_owned(),
            ciphertext: matches!(self.access, Access::Ciphertext),
            demands_chunks: true,
            ..rpc::AttachRequest::default()
        };
        match &self.intent {
            // The leader copies everything else from the attachment that is resumed.
            Intent::Resume(_) => {
                return rpc::AttachRequest { resume: true, needed_segments: Some(0), ..asked };
            }
            Intent::Continue { tenure, .. } => asked.tenure = Some(*tenure),
            Intent::RollBack(snapshot) => asked.roll_back_to.clone_from(snapshot),
            Intent::Standby(role) => asked.set_standby_role(*role),
            Intent::New | Intent::Adopt(_) | Intent::Resumable(_) => {}
        }
        let Conflicts {
            take_over,
            take_over_own,
            take_over_after,
            take_over_dead,
            accepts_handover,
            take_over_exited: _,
        } = self.conflicts;
        let mode = match self.mode {
            Mode::Exclusive => rpc::AttachMode::Exclusive,
            Mode::Shared => rpc::AttachMode::Shared,
            Mode::ReadOnly => rpc::AttachMode::ReadOnly,
        };
        rpc::AttachRequest {
            volume: volume.to_owned(),
            mode: mode.into(),
            snapshot: self.snapshot.clone(),
            volume_id: self.volume_id,
            snapshot_id: self.snapshot_id,
            excludes_writers: self.excludes_writers,
            expiring: self.expiring,
            needed_segments: self.needed_segments,
            program,
            instance,
            host,
            topology: Some(topology),
            take_over,
            take_over_own,
            take_over_exited: self.needs_proof_of_exit() && asked.process.is_some(),
            take_over_after_ms: take_over_after
                .map(|silence| silence.as_millis().try_into().unwrap_or(u64::MAX)),
            take_over_dead,
            accepts_handover,
            reads_snapshots: true,
            sends_heartbeats: true,
            waited_ms: Some(0),
            ..asked
        }
    }
}
