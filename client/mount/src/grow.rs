//! Grows a block device and its file system when the volume is resized.

use std::{
    convert::Infallible,
    fs::{File, TryLockError},
    os::fd::AsFd as _,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use rustix::{
    process::{Pid, PidfdFlags, pidfd_open},
    thread::{CapabilitySet, ThreadNameSpaceType, move_into_thread_name_spaces},
};
use tidewater_client::{Cluster, rpc::MountProblem};
use tokio::time::timeout;

use crate::{
    error::{Context as _, Error, Result},
    exports::Exports,
    file_system::FileSystem,
    helper::Task,
    loop_device,
    report::{self, Reporter},
    target::{Target, open, run as run_tool, tool},
};

const RETRY: Duration = Duration::from_secs(30);
/// The first attempt waits this long, because the helper that mounts has just made its own.
const FIRST_ATTEMPT: Duration = Duration::from_secs(5);

/// Follows the size of the volume at `index`, and reports a failure to grow until an attempt succeeds. `applied` is
/// the size to which the device and the file system are known to have grown. `on_attempt` gets the size of each attempt,
/// and why it failed.
pub(crate) async fn follow(
    cluster: &Cluster,
    exports: &Exports,
    index: usize,
    mut applied: Option<u64>,
    namespaces_of: Option<u32>,
    on_attempt: impl Fn(u64, Option<&str>),
) -> Infallible {
    let disk = &exports.disks[index];
    let target = &exports.targets[index];
    let Some(volume) = &disk.volume else { return std::future::pending().await };
    let mut reporter = Reporter::new(cluster, volume.id(), target, MountProblem::NotGrown);
    let mut attempted = disk.info().size_bytes;
    let mut retry_at = Instant::now() + FIRST_ATTEMPT;
    let mut failure = None;
    let mut report_at = Instant::now();
    loop {
        let size = disk.info().size_bytes;
        if applied != Some(size) && (size != attempted || Instant::now() >= retry_at) {
            let grown = async {
                exports.resize(index, size).await.context("resize the block device")?;
                let task = Task::Grow { target: target.clone(), namespaces_of };
                task.run(exports.helper, Stdio::null()).await
            };
            failure = grown.await.err().map(|error| error.with_causes());
            applied = failure.is_none().then_some(size);
            on_attempt(size, failure.as_deref());
            attempted = size;
            retry_at = Instant::now() + RETRY;
            report_at = Instant::now();
        }
        if Instant::now() >= report_at {
            reporter.report(failure.as_deref()).await;
            report_at = Instant::now() + report::PERIOD;
        }
        if timeout(exports.pace.growth, exports.grow_now.notified()).await.is_ok() {
            retry_at = Instant::now();
        }
    }
}

/// The work of [`Task::Grow`].
pub(crate) fn run(target: &Target, namespaces_of: Option<u32>) -> Result<()> {
    let Target { source, usage } = target;
    // The device is gone if the volume has just been unmounted.
    let Some(device) = source.device() else { return Ok(()) };
    if source.nbd.is_none() {
        loop_device::resize(&open(&device)?).context("resize the loop device")?;
    }
    if let Some(view) = loop_device::find_view(&device).filter(|_| usage.directory.is_none()) {
        loop_device::resize(&open(&view)?).context("resize the read-only device")?;
    }
    let is_fixed = usage.read_only || usage.keeps_size;
    let (Some(directory), Some(kind), false) = (&usage.directory, usage.kind, is_fixed) else {
        return Ok(());
    };
    // Makes an unmount wait: see `is_running`.
    let lock = open(&device)?;
    lock.lock_shared().context("lock the device")?;
    if let Some(pid) = namespaces_of.and_then(|pid| Pid::from_raw(pid.cast_signed())) {
        // The tools need the PID namespace too, because its `/proc` is the one that they see.
        let namespaces = ThreadNameSpaceType::MOUNT | ThreadNameSpaceType::PROCESS_ID;
        move_into_thread_name_spaces(pidfd_open(pid, PidfdFlags::empty())?.as_fd(), namespaces)
            .context("enter the program's namespaces")?;
    }
    let _mounted = source.open_mounted(directory)?;
    mounted(kind, &device, directory)
}

/// Whether a helper is growing the file system on `device`, which keeps the file system busy.
pub(crate) fn is_running(device: &Path) -> bool {
    File::open(device).is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

/// The kernel grows a mounted ext4 only for a process with this capability, which many containers lack.
pub(crate) fn can_grow_mounted_ext4() -> bool {
    let capabilities = rustix::thread::capabilities(None);
    capabilities.is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE))
}

pub(crate) fn mounted(kind: FileSystem, device: &Path, directory: &Path) -> Result<()> {
    match kind {
        FileSystem::Xfs => run_tool(tool("xfs_growfs").arg("-d").arg(directory)),
        FileSystem::Ext4 => match run_tool(tool("resize2fs").arg(device)) {
            Err(_) if !can_grow_mounted_ext4() => Err(Error::Helper(
                "a mounted ext4 grows only with CAP_SYS_RESOURCE; mount the volume again while the cluster has space"
                    .to_owned(),
            )),
            result => result,
        },
    }
}
