//! Agents, redirectors and other `tidewater` processes that run beside a cluster.

use std::{fs, io, path::Path, sync::mpsc, thread, time::Duration};

use rustix::{
    mount::{MountPropagationFlags, UnmountFlags},
    process::Signal,
};
use tidewater_proto::{mount_table, rpc};

use super::{
    Cluster, ClusterError, binary,
    child::{Child, command},
    wait_until,
};

/// A `tidewater` process that is killed on drop, and when the launcher exits.
#[derive(Debug)]
pub struct Companion {
    child: Child,
    /// Keeps the spawning thread alive, because the kernel sends the child its parent-death signal when that thread exits.
    _parent: mpsc::Sender<()>,
}

impl Companion {
    /// Runs `tidewater` with `args` against `cluster`, appending its output to `NAME.log` in the cluster's
    /// directory. `network` is the file of a network namespace.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub fn start(
        cluster: &Cluster,
        name: &str,
        args: &[impl AsRef<std::ffi::OsStr>],
        network: Option<&Path>,
    ) -> io::Result<Self> {
        let binary = binary().map_err(io::Error::other)?;
        let directory = cluster.directory().to_path_buf();
        let log = cluster.directory().join(format!("{name}.log"));
        let mut command = command(&binary, network, &log)?;
        command.args(args).env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        if network.is_some() {
            command.env(tidewater_proto::users::PLAINTEXT_VARIABLE, "1");
        }
        let (started, child) = mpsc::channel();
        let (parent, dropped) = mpsc::channel();
        thread::spawn(move || {
            // Ignore a failure: without the privilege to isolate mounts, the child cannot create mount namespaces either.
            drop(isolate_mounts(&directory));
            drop(started.send(command.spawn()));
            let _ = dropped.recv();
        });
        let process = child.recv().map_err(io::Error::other)??;
        Ok(Self { child: Child { process, log }, _parent: parent })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.process.id()
    }

    /// Sends a signal.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be signalled.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.child.signal(signal)
    }

    /// The process's output so far.
    pub fn log(&self) -> String {
        self.child.read_log().unwrap_or_default()
    }

    /// The process's resident memory in bytes, or 0 if it has exited.
    pub fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0_u64) << 10
    }
}

/// Moves the calling thread to a private mount namespace, and there unmounts what other clusters have mounted next to
/// `directory`. Otherwise the namespace would keep those mounts alive, and the other clusters' tests could not unmount
/// them.
///
/// # Errors
///
/// Fails without `CAP_SYS_ADMIN`.
pub fn isolate_mounts(directory: &Path) -> io::Result<()> {
    tidewater_mount::unshare_mounts()?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let parent = directory.parent().unwrap_or(directory);
    for mount in mount_table::of_thread()?.iter().rev() {
        let point = &mount.mount_point;
        let source = mount.mount_source.as_deref().unwrap_or_default();
        let is_temporary = source.starts_with("/dev/loop") || mount.fs_type.starts_with("fuse");
        if is_temporary && point.starts_with(parent) && !directory.starts_with(point) {
            // Ignore a failure, because unmounting a parent may already have removed this mount.
            let _ = rustix::mount::unmount(point, UnmountFlags::DETACH);
        }
    }
    Ok(())
}

impl Cluster {
    /// Waits until a supervised program satisfies `wanted`, and returns it.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`] with the program's last state.
    pub fn await_program(
        &self,
        name: &str,
        limit: Duration,
        wanted: impl Fn(&rpc::SupervisedProgram) -> bool,
    ) -> Result<rpc::SupervisedProgram, ClusterError> {
        wait_until(&format!("program {name}"), limit, || {
            let request = rpc::SupervisedProgramsRequest { name: name.to_owned() };
            let listed = self.block_on(self.control().list_supervised_programs(request));
            let program = listed.map_err(|error| error.to_string())?.programs.remove(0);
            if wanted(&program) { Ok(program) } else { Err(format!("{program:?}")) }
        })
    }

    /// Waits until a program serves in a generation after `after`, with at least `standbys` available.
    ///
    /// # Errors
    ///
    /// As [`Cluster::await_program`].
    pub fn await_serving(
        &self,
        name: &str,
        after: u64,
        standbys: usize,
    ) -> Result<rpc::SupervisedProgram, ClusterError> {
        self.await_program(name, Duration::from_mins(3), |program| {
            let available = program.agents.iter().filter(|a| !a.active && a.unavailable.is_empty());
            program.phase() == rpc::ProgramPhase::Serving
                && program.generation > after
                && available.count() >= standbys
        })
    }
}
