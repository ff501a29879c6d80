//! The work of each Node call. It blocks, and it starts from what the kernel and the mounts' records show, so a call can
//! be repeated after any interruption.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidewater_client::{Cluster, MetaCode, OpenError, keys::Secret, rpc};
use tidewater_mount::{
    Count, Driver, Error, FileSystem, Mount, Request, ServerState, SharedServer, is_mount_point,
    unbind,
};
use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::{
    claim::Claim,
    publications::{Publication, Publications},
    takeover,
    workload::Workloads,
};
use crate::{
    spec::{self, volume_usage::Unit},
    status::{code_of, of_meta},
};

/// Time for the volume to be closed once its file system is unmounted.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const GROW_TIMEOUT: Duration = Duration::from_secs(80);

/// How a volume is to be staged.
#[derive(Clone, Debug)]
pub(super) struct Staging {
    pub(super) volume: String,
    /// The mount point, or `None` for a raw block volume.
    pub(super) directory: Option<PathBuf>,
    pub(super) read_only: bool,
    /// The file system to create if the volume is blank.
    pub(super) file_system: FileSystem,
    /// The mount options.
    pub(super) flags: Vec<String>,
    /// Whether the volume's lock may move between nodes, for live migration.
    pub(super) is_movable: bool,
    /// Whether a pod on a silent node keeps the volume.
    pub(super) waits_for_lost_node: bool,
    /// Opens an encrypted volume.
    pub(super) secret: Option<Secret>,
}

impl Staging {
    pub(super) fn has_read_only_flag(&self) -> bool {
        let last = self.flags.iter().rfind(|flag| ["ro", "rw"].contains(&flag.as_str()));
        last.is_some_and(|flag| flag == "ro")
    }

    fn mount_options(&self) -> Option<String> {
        let mut flags: Vec<_> = self.flags.iter().map(String::as_str).collect();
        if !self.read_only && !flags.contains(&"nodiscard") && !flags.contains(&"discard") {
            flags.push("discard");
        }
        (!flags.is_empty()).then(|| flags.join(","))
    }
}

pub(super) struct Volumes {
    pub(super) cluster: Cluster,
    pub(super) server: SharedServer,
    pub(super) driver: Option<Driver>,
    pub(super) node: String,
    pub(super) workloads: Arc<Workloads>,
    pub(super) publications: Publications,
    pub(super) runtime: Handle,
}

fn is_live(mount: &Mount) -> bool {
    mount.state != ServerState::Lost
}

/// Names the step and the volume in an error.
#[derive(Clone, Copy)]
struct Step<'a>(&'a str, &'a str);

impl Step<'_> {
    fn status(self, code: Code, why: impl std::fmt::Display) -> Status {
        Status::new(code, format!("cannot {} volume {:?}: {why}", self.0, self.1))
    }

    fn failed(self, error: &Error) -> Status {
        let code = match error {
            Error::Open(OpenError::Meta { source, .. }) if source.code != MetaCode::Conflict => {
                code_of(source)
            }
            Error::Unformatted { .. } => {
                let why = "it has no file system, and read-only use cannot create one; use it for writing first";
                return self.status(Code::FailedPrecondition, why);
            }
            Error::StillAttached => {
                let why = "it is unmounted here, but a process still has it open, or it is waiting for the \
                           cluster; stop that process, or check `tidewater health`";
                return self.status(Code::Unavailable, why);
            }
            Error::Open(_) | Error::NoDriver => Code::FailedPrecondition,
            Error::AlreadyMounted(_) => Code::AlreadyExists,
            _ => Code::Internal,
        };
        Status::new(code, error.explain(self.0, self.1))
    }
}

impl Volumes {
    pub(super) fn stage(&self, asked: &Staging) -> Result<(), Status> {
        let step = Step("stage", &asked.volume);
        let failed = |error: Error| step.failed(&error);
        let mounts = self.server.confirmed_mounts(&asked.volume).map_err(failed)?;
        let live = mounts.iter().find(|mount| is_live(mount));
        let is_writable = live.is_some_and(|live| !live.read_only);
        let claim = if is_writable && !asked.read_only {
            Claim::default()
        } else {
            self.claim(&asked.volume)
        };
        let is_only_read = claim.is_only_read().filter(|_| !asked.has_read_only_flag());
        let mut wanted = asked.clone();
        // Readers can share a writable mount.
        wanted.read_only = is_only_read.map_or(asked.read_only, |is_read| is_read && !is_writable);
        wanted.is_movable |= claim.allows("ReadWriteMany");
        wanted.is_movable &= wanted.directory.is_none() && !wanted.read_only;
        if let Some(live) = live {
            if live.read_only && is_only_read == Some(false) {
                self.end_unused(live, "it is staged for readers", step)?;
            } else if (&live.directory, live.read_only) != (&wanted.directory, wanted.read_only) {
                let access = if live.read_only { "read-only" } else { "writable" };
                let place = live.directory.as_ref().map(|path| format!("at {}", path.display()));
                let place = place.unwrap_or_else(|| "as a block device".to_owned());
                let why = format!("it is staged {place}, {access}; stop its other pods first");
                return Err(step.status(Code::AlreadyExists, why));
            } else if live.directory.as_ref().is_some_and(|path| live.has_failed(path)) {
                self.end_unused(live, "its file system no longer accepts writes", step)?;
            } else {
                let directory = live.directory.as_ref();
                return directory.map_or(Ok(()), |path| remount(live, path).map_err(failed));
            }
        }
        // A lost raw device stays until it is unstaged. Its number is bound into pods, and must not be reused.
        if let Some(directory) = &wanted.directory {
            let here = mounts.iter().filter(|mount| mount.directory.as_ref() == Some(directory));
            for lost in here.filter(|mount| !is_live(mount)) {
                SharedServer::end(lost, CLOSE_TIMEOUT).map_err(failed)?;
            }
            self.server.unmount_orphan(directory).map_err(failed)?;
        }
        if !mounts.is_empty() {
            self.release_attachments(&wanted.volume, &mounts);
        }
        self.start(&wanted, &claim, step)
    }

    fn claim(&self, volume: &str) -> Claim {
        self.runtime.block_on(self.workloads.claim(volume, &self.node)).unwrap_or_else(|error| {
            tracing::warn!(volume, %error, "cannot find the volume's claim; using its first access mode");
            Claim::default()
        })
    }

    /// Ends a mount that cannot serve the next pod. The kubelet does not unstage a volume for which a pod waits.
    fn end_unused(&self, mount: &Mount, why: &str, step: Step<'_>) -> Result<(), Status> {
        if !self.publications.targets_of(&mount.volume).is_empty() {
            let why =
                format!("{why}; it is mounted again once its other pods on this node have stopped");
            return Err(step.status(Code::FailedPrecondition, why));
        }
        end(mount).map_err(|error| step.failed(&error))
    }

    fn start(&self, wanted: &Staging, claim: &Claim, step: Step<'_>) -> Result<(), Status> {
        let failed = |error: Error| step.failed(&error);
        let holder = self.runtime.block_on(self.workloads.holder_of(claim));
        let start = |read_only: bool| {
            let mut options = SharedServer::options(Driver::select(self.driver)?);
            options.format = !read_only;
            options.file_system = wanted.file_system;
            options.mount_options = wanted.mount_options();
            let mut request = Request::new(&wanted.volume, wanted.directory.clone());
            request.read_only = read_only;
            request.is_movable = wanted.is_movable;
            request.holder = Some(holder.clone());
            request.secret.clone_from(&wanted.secret);
            self.server.start(&request, &options)
        };
        let started = match start(wanted.read_only) {
            Err(Error::Open(OpenError::Meta { source, .. }))
                if source.code == MetaCode::Conflict =>
            {
                self.runtime.block_on(takeover::resolve_conflict(self, wanted))?;
                start(wanted.read_only)
            }
            // The claim also allows writing, so its first reader may create the file system.
            Err(Error::Unformatted { .. }) if claim.is_only_read() == Some(true) => {
                start(false).and_then(|mount| end(&mount)).and_then(|()| start(true))
            }
            started => started,
        };
        let mount = started.map_err(failed)?;
        let device = mount.device.as_ref().and_then(|path| path.to_str());
        tracing::info!(volume = mount.volume, device, "staged a volume");
        Ok(())
    }

    pub(super) fn unstage(&self, volume: &str, directory: &Path) -> Result<(), Status> {
        let step = Step("unstage", volume);
        let failed = |error: Error| step.failed(&error);
        let mounts = self.server.mounts(volume).map_err(failed)?;
        let is_here = |mount: &Mount| mount.directory.as_deref().is_none_or(|own| own == directory);
        if mounts.iter().any(|mount| is_live(mount) && !is_here(mount)) {
            return Ok(());
        }
        if let Some(target) = self.publications.targets_of(volume).first() {
            let why = format!("it is still published at {}; unpublish it first", target.display());
            return Err(step.status(Code::FailedPrecondition, why));
        }
        for mount in &mounts {
            end(mount).map_err(failed)?;
        }
        self.server.unmount_orphan(directory).map_err(failed)?;
        self.release_attachments(volume, &mounts);
        Ok(())
    }

    /// Ends the attachments that `ended` mounts or an earlier boot of this node have left.
    fn release_attachments(&self, volume: &str, ended: &[Mount]) {
        let holders: Vec<_> = ended.iter().filter_map(Mount::holder).collect();
        self.runtime.block_on(takeover::release_own(&self.cluster, volume, &self.node, &holders));
    }

    /// `is_exclusive` refuses a volume that is published at another path.
    pub(super) fn publish(
        &self,
        wanted: &Publication,
        read_only: bool,
        is_exclusive: bool,
    ) -> Result<(), Status> {
        let step = Step("publish", &wanted.volume);
        let target = wanted.target.as_path();
        let failed = |error: Error| step.failed(&error);
        let mount = self.server.mounts(&wanted.volume).map_err(failed)?.into_iter().find(is_live);
        let mount = mount.ok_or_else(|| {
            step.status(Code::FailedPrecondition, "it is not staged; stage it first")
        })?;
        let read_only = read_only || mount.read_only;
        let occupied = |what: &str| {
            step.status(
                Code::AlreadyExists,
                format!("{} {what}; unpublish it first", target.display()),
            )
        };
        let is_bound = match mount.is_read_only_at(target).map_err(failed)? {
            Some(found) if found == read_only => true,
            Some(true) => return Err(occupied("is read-only")),
            Some(false) => return Err(occupied("is writable")),
            // A lost mount of this volume may be left there.
            None if self.publications.volume_at(target).as_ref() == Some(&wanted.volume) => {
                unbind(target).map(|()| false).map_err(failed)?
            }
            None if is_mount_point(target).map_err(failed)? => {
                return Err(occupied("holds another mount"));
            }
            None => false,
        };
        let others =
            if is_exclusive { self.publications.targets_of(&wanted.volume) } else { Vec::new() };
        if let Some(other) = others.iter().find(|other| *other != target) {
            let why = format!(
                "it allows one writer, and is published at {}; stop that pod first",
                other.display()
            );
            return Err(step.status(Code::FailedPrecondition, why));
        }
        // The record comes first, so that no bind mount is ever without one.
        self.publications.add(wanted).map_err(|source| {
            failed(Error::Step { step: "record it in --state-dir".to_owned(), source })
        })?;
        if !is_bound && let Err(error) = mount.bind(target, read_only) {
            self.publications.remove(target);
            return Err(failed(error));
        }
        Ok(())
    }

    pub(super) fn unpublish(&self, volume: &str, target: &Path) -> Result<(), Status> {
        let step = Step("unpublish", volume);
        if self.publications.volume_at(target).is_some_and(|other| other != volume) {
            return Ok(());
        }
        unbind(target).map_err(|error| step.failed(&error))?;
        self.publications.remove(target);
        let removed =
            if target.is_dir() { fs::remove_dir(target) } else { fs::remove_file(target) };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let why = format!("cannot remove {}: {error}; move it away", target.display());
                Err(step.status(Code::Internal, why))
            }
            _ => Ok(()),
        }
    }

    /// Each publication with its mount.
    pub(super) fn published(&self) -> Vec<(Publication, Mount)> {
        // Read the publications first, so that none of them is newer than the list of mounts.
        let publications = self.publications.all();
        let mounts = self.server.all_mounts().unwrap_or_default();
        let with_mount = |publication: Publication| {
            let own: Vec<_> = mounts.iter().filter(|m| m.volume == publication.volume).collect();
            // Reading the mount table is slow, and only needed if the volume has several mounts because one was lost.
            let mount = own.iter().copied().find(|mount| {
                own.len() == 1 || matches!(mount.is_read_only_at(&publication.target), Ok(Some(_)))
            })?;
            Some((publication, mount.clone()))
        };
        publications.into_iter().filter_map(with_mount).collect()
    }

    /// The mount that is staged or published at `path`.
    fn mount_at(&self, step: Step<'_>, path: &Path) -> Result<Mount, Status> {
        let mounts = self.server.mounts(step.1).map_err(|error| step.failed(&error))?;
        let is_there =
            |mount: &&Mount| mount.is_read_only_at(path).is_ok_and(|found| found.is_some());
        // A raw device leaves nothing in its staging directory.
        let is_raw = |mount: &&Mount| mount.directory.is_none() && is_live(mount) && path.is_dir();
        let found = mounts.iter().find(is_there).or_else(|| mounts.iter().find(is_raw));
        found
            .cloned()
            .ok_or_else(|| step.status(Code::NotFound, format!("it is not at {}", path.display())))
    }

    pub(super) fn statistics(
        &self,
        volume: &str,
        path: &Path,
    ) -> Result<spec::NodeGetVolumeStatsResponse, Status> {
        let mount = self.mount_at(Step("measure", volume), path)?;
        let mut problem = self.server.problem(&mount);
        // The kubelet ignores the condition of a reply that has no usage.
        let total = mount.device_bytes().unwrap_or(0).cast_signed();
        let mut usage =
            vec![spec::VolumeUsage { total, unit: Unit::Bytes.into(), used: 0, available: 0 }];
        if mount.directory.is_some() && is_live(&mount) {
            match mount.capacity(path) {
                Ok(found) => {
                    usage = vec![
                        usage_of(found.bytes, Unit::Bytes),
                        usage_of(found.inodes, Unit::Inodes),
                    ];
                }
                Err(error) => problem = problem.or(Some(format!("the file system fails: {error}"))),
            }
        }
        let condition = spec::VolumeCondition {
            abnormal: problem.is_some(),
            message: problem.unwrap_or_else(|| "the volume is being served".to_owned()),
        };
        Ok(spec::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition) })
    }

    /// Grows the device and its file system to the volume's size, which it returns.
    pub(super) fn expand(&self, volume: &str, path: &Path, least: u64) -> Result<u64, Status> {
        let step = Step("expand", volume);
        let mount = self.mount_at(step, path)?;
        if let Some(reason) = &mount.reason {
            return Err(step.status(Code::FailedPrecondition, Error::Lost(reason.clone())));
        }
        let found = self
            .runtime
            .block_on(self.cluster.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }));
        let bytes = found
            .map_err(|error| of_meta(&format!("expand volume {volume:?}"), &error))?
            .size_bytes;
        if bytes < least {
            let why =
                format!("it has {bytes} bytes, not {least}; the controller must expand it first");
            return Err(step.status(Code::OutOfRange, why));
        }
        // With this code the kubelet lets the pod run, and the file system grows when it is staged again.
        self.server
            .grow(&mount, bytes, GROW_TIMEOUT)
            .map_err(|error| step.status(Code::FailedPrecondition, error))?;
        Ok(bytes)
    }
}

fn end(mount: &Mount) -> Result<(), Error> {
    match SharedServer::end(mount, CLOSE_TIMEOUT) {
        Ok(()) => tracing::info!(volume = mount.volume, lost = mount.reason, "unstaged"),
        // The mount is gone, and a retry could not save its writes.
        Err(error @ (Error::NotClosed(_) | Error::ServerDied)) => {
            tracing::warn!(volume = mount.volume, %error, "unstaged");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Makes sure that a live file system is at its staging directory.
fn remount(mount: &Mount, directory: &Path) -> Result<(), Error> {
    match mount.is_read_only_at(directory)? {
        Some(_) => Ok(()),
        None if is_mount_point(directory)? => Err(Error::AlreadyMounted(directory.to_path_buf())),
        None => SharedServer::remount(mount),
    }
}

fn usage_of(count: Count, unit: Unit) -> spec::VolumeUsage {
    let [total, used, available] = [count.total, count.used, count.available].map(u64::cast_signed);
    spec::VolumeUsage { available, total, used, unit: unit.into() }
}
