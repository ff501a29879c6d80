//! The cores and memory that this process may use.

use std::num::NonZeroUsize;

/// The machine, as far as it is available to this process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resources {
    /// Limited by the CPU affinity and the cgroup's CPU quota.
    pub(super) cores: NonZeroUsize,
    pub(super) physical_bytes: u64,
    /// The lowest memory limit of the process's cgroup and its ancestors, or `u64::MAX`.
    pub(super) limit_bytes: u64,
}

impl Resources {
    pub(super) fn detect() -> Self {
        let machine = rustix::system::sysinfo();
        Self {
            cores: std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
            physical_bytes: (u128::from(machine.totalram) * u128::from(machine.mem_unit)) as u64,
            limit_bytes: tidewater_proto::resources::memory_limit(),
        }
    }
}
