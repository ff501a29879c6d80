//! Client workloads that run during fault injection.
//!
//! | workload | registers | through |
//! | --- | --- | --- |
//! | [`Workload::Registers`] | 1,024 blocks over 8 segments, 64 of them hot: read, write, compare-and-write | one exclusive attachment |
//! | [`Workload::Shared`] | the same | nine clients that are separate processes, each with a shared attachment; two of them only read |
//! | [`Workload::Sectors`] | 48 sectors across a segment's end: reads and writes of 1 to 12 | two shared attachments |
//! | [`Workload::Takeover`] | 4 blocks over 4 segments | exclusive attachments that take the volume from each other |
//! | [`Workload::Append`] | a log of blocks through up to 128 segments | one exclusive attachment |
//! | [`Workload::Gateway`] | 1,024 blocks over 8 segments, 64 of them hot: read, write | NBD |
//! | [`Workload::Flush`] | 512 blocks over 16 segments: writes, a flush, reads | one exclusive attachment of a volume of durability `flush` |
//! | [`Workload::Reshape`] | 2,048 to 8,192 blocks, each of one thread: read, write, zero and discard of 1 to 256, while the volume grows | one exclusive attachment |
//! | [`Workload::Gateways`] | as for `Gateway` | NBD, through two gateways that share the volume |
//! | [`Workload::Database`] | none: transactions of a database | a machine with a mounted ext4, whose disk is a client of a gateway |
//! | [`Workload::Filesystem`] | none: files | the same |
//! | [`Workload::Handover`] | 4 blocks over 4 segments | NBD; while the gateway is paused, an attachment that takes over |
//! | [`Workload::Management`] | 64 blocks over 8 segments, while operators manage other volumes | one exclusive attachment, and the `tidewater` binary |

mod append;
mod device;
mod flush;
mod gateway;
mod handover;
mod ledger;
mod machine;
mod management;
mod nbd;
mod remote;
mod reshape;
mod takeover;
#[cfg(test)]
mod tests;
mod worker;

use std::{
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

pub(crate) use ledger::Ledger;
pub use machine::can_mount_volumes;
pub use remote::be_a_client;
use tidewater_client::{Cluster, Open, Volume, blocking::Disk, rpc};
use tidewater_launcher::{ExportMode, ExportSpec};

pub(crate) use device::{Device, Failure, Registers};
pub(crate) use gateway::{Attachment, Gateway};
pub(crate) use management::manage;
use remote::{Remote, Role};
pub(crate) use takeover::{announce_attach, attach};
pub(crate) use worker::{Mix, Worker, perform};

use crate::{clients::Clients, content::Layout, recorder::Recorder};

const MIB: u64 = 1 << 20;
/// Sectors of a MiB.
const MIB_SECTORS: u64 = MIB / 512;
/// Sectors of a block.
const BLOCK_SECTORS: u64 = 8;
/// Final size of the volume in the reshape workload.
const RESHAPED_BYTES: u64 = 32 * MIB;
/// Time for one operation: longer than any failover that is expected.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(15);
/// Name of the volume.
pub(crate) const VOLUME: &str = "register";

/// A client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Read, write and compare-and-write of blocks, through one exclusive attachment
    Registers,
    /// Read, write and compare-and-write by several processes that share the volume
    Shared,
    /// Reads and writes of sectors that overlap each other and a segment's end
    Sectors,
    /// Attachments that take the volume from each other
    Takeover,
    /// A log that grows over many segments
    Append,
    /// Writes and flushes of a volume whose writes are durable when they are flushed
    Flush,
    /// Writes, zeroes and discards of up to whole chunks, while the volume grows
    Reshape,
    /// Read and write of blocks over NBD
    Gateway,
    /// Read and write through two gateways that share the volume
    Gateways,
    /// A database on a file system on a machine that has the volume over NBD
    Database,
    /// Files on a file system mounted over NBD
    Filesystem,
    /// NBD reads and writes, with a takeover whenever the gateway is paused
    Handover,
    /// Registers, and random management commands on other volumes, some of which are killed
    Management,
}

/// State shared by all threads of a workload.
pub(crate) struct RunContext<'a> {
    pub(crate) recorder: &'a Recorder,
    pub(crate) endpoints: &'a [String],
    pub(crate) gateways: &'a [Gateway<'a>],
    pub(crate) clients: &'a Clients,
    /// The run's output directory.
    pub(crate) directory: &'a Path,
    pub(crate) seed: u64,
    pub(crate) stop: &'a AtomicBool,
    /// Number of clients that have been fenced.
    pub(crate) fenced: &'a AtomicUsize,
    /// Whether writes avoid each half of the registers in turn, so that chunks become cold.
    pub(crate) has_idle_windows: bool,
    /// Whether writes come in short bursts, between which the registers are destaged and read.
    pub(crate) favours_reads: bool,
}

impl RunContext<'_> {
    /// Counts a client that stops because it was fenced.
    pub(crate) fn lose_volume(&self) {
        self.fenced.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether workers should stop issuing operations.
    pub(crate) fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || self.recorder.is_full()
    }
}

impl Workload {
    /// Size in bytes of a segment.
    pub(crate) fn segment_bytes(self) -> u64 {
        match self {
            Self::Append => MIB,
            Self::Database | Self::Filesystem => 16 * MIB,
            Self::Registers
            | Self::Shared
            | Self::Sectors
            | Self::Takeover
            | Self::Flush
            | Self::Reshape
            | Self::Gateway
            | Self::Gateways
            | Self::Handover
            | Self::Management => 4 * MIB,
        }
    }

    /// Bytes of the volume at first.
    pub(crate) fn volume_bytes(self) -> u64 {
        match self {
            Self::Append | Self::Database | Self::Filesystem => 128 * MIB,
            Self::Flush => 64 * MIB,
            Self::Registers | Self::Shared | Self::Gateway | Self::Gateways | Self::Management => {
                32 * MIB
            }
            Self::Takeover | Self::Handover => 16 * MIB,
            Self::Sectors | Self::Reshape => 8 * MIB,
        }
    }

    /// Registers that the workload uses at most.
    pub(crate) fn registers(self) -> u64 {
        match self {
            Self::Append => self.volume_bytes() / 4096,
            Self::Reshape => RESHAPED_BYTES / 4096,
            Self::Flush => 512,
            // Use many more blocks than threads, so that a deposed primary also gets reads of blocks with no
            // write in flight.
            Self::Registers | Self::Shared | Self::Gateway | Self::Gateways => 1024,
            Self::Takeover | Self::Handover => 4,
            Self::Sectors => 48,
            Self::Management => 64,
            Self::Database | Self::Filesystem => 0,
        }
    }

    /// The placement of the registers on the volume.
    pub(crate) fn layout(self, seed: u64) -> Layout {
        let (base, stride, sectors) = match self {
            Self::Append | Self::Reshape | Self::Database | Self::Filesystem => {
                (0, BLOCK_SECTORS, BLOCK_SECTORS)
            }
            // Eight registers per MiB, none at the start of a segment.
            Self::Flush => (BLOCK_SECTORS, MIB_SECTORS / 8, BLOCK_SECTORS),
            Self::Registers | Self::Shared | Self::Gateway | Self::Gateways => {
                (BLOCK_SECTORS, MIB_SECTORS / 32, BLOCK_SECTORS)
            }
            Self::Management => (BLOCK_SECTORS, MIB_SECTORS / 2, BLOCK_SECTORS),
            Self::Takeover | Self::Handover => (BLOCK_SECTORS, 4 * MIB_SECTORS, BLOCK_SECTORS),
            // The registers straddle a segment boundary and several block boundaries.
            Self::Sectors => (4 * MIB_SECTORS - 20, 1, 1),
        };
        Layout { seed, base, stride, sectors }
    }

    /// Whether clients take the volume from each other.
    pub(crate) fn contends(self) -> bool {
        matches!(self, Self::Takeover | Self::Handover)
    }

    /// When a write of the volume is durable.
    pub(crate) fn durability(self) -> rpc::Durability {
        if self == Self::Flush { rpc::Durability::Flush } else { rpc::Durability::Sync }
    }

    /// The export of each gateway that the workload needs.
    pub(crate) fn exports(self) -> Vec<ExportSpec> {
        let alone = ExportSpec { take_over: true, ..ExportSpec::exclusive(VOLUME) };
        match self {
            Self::Gateway | Self::Handover | Self::Database | Self::Filesystem => vec![alone],
            Self::Gateways => ["1", "2"]
                .map(|instance| ExportSpec {
                    mode: ExportMode::Shared,
                    instance: instance.to_owned(),
                    ..ExportSpec::exclusive(VOLUME)
                })
                .to_vec(),
            _ => Vec::new(),
        }
    }

    /// Whether clients are processes that can be killed.
    pub(crate) fn has_clients(self) -> bool {
        matches!(self, Self::Shared) || self.ledger().is_some()
    }

    /// Whether client processes connect to the cluster directly rather than through a gateway.
    pub(crate) fn hosts_clients(self) -> bool {
        self == Self::Shared
    }

    /// The application, for workloads that use a file system instead of registers.
    pub(crate) fn ledger(self) -> Option<Ledger> {
        match self {
            Self::Database => Some(Ledger::Bank),
            Self::Filesystem => Some(Ledger::Files),
            _ => None,
        }
    }

    /// Whether the gateway loses the volume to another client, and must be started again to get it back.
    pub(crate) fn contests_gateway(self) -> bool {
        self == Self::Handover
    }

    /// Runs until the run ends.
    ///
    /// # Errors
    ///
    /// If a client could not be set up.
    pub(crate) fn run(self, context: &RunContext<'_>) -> anyhow::Result<()> {
        let layout = self.layout(context.seed);
        let worker = |number, mix, span_max| {
            let registers = self.registers();
            Worker { layout, registers, mix, span_max, seed: context.seed, number }
        };
        match self {
            Self::Registers => {
                together(context, &[Open::exclusive()], 8, |number| worker(number, Mix::ALL, 1))
            }
            // A light load, which leaves the machine to the operators.
            Self::Management => {
                together(context, &[Open::exclusive()], 1, |number| worker(number, Mix::ALL, 1))
            }
            Self::Shared => {
                std::thread::scope(|threads| {
                    for number in 0..9 {
                        let only_reads = number % 4 == 3;
                        let endpoints = context.endpoints.to_vec();
                        let away = number % 2 == 1;
                        let role = Role { endpoints, only_reads, layout, away };
                        let mut client = Remote::new(context.clients, role);
                        let mix = if only_reads { Mix::READ } else { Mix::ALL };
                        let worker = worker(number, mix, 1);
                        threads.spawn(move || worker.run(context, &mut client));
                    }
                });
                Ok(())
            }
            Self::Sectors => {
                let open = [Open::shared(), Open::shared()];
                together(context, &open, 4, |number| worker(number, Mix::READ_WRITE, 12))
            }
            Self::Takeover => takeover::run(context, |number| worker(number, Mix::READ_WRITE, 1)),
            Self::Append => append::run(context, layout, self.registers()),
            Self::Reshape => reshape::run(context, layout, RESHAPED_BYTES),
            Self::Flush => flush::run(context, layout, self.registers()),
            Self::Database => Ledger::Bank.run(context),
            Self::Filesystem => Ledger::Files.run(context),
            Self::Gateway | Self::Gateways | Self::Handover => {
                let worker = |number| worker(number, Mix::READ_WRITE, 1);
                std::thread::scope(|threads| {
                    for (number, gateway) in (0..8).zip(context.gateways.iter().cycle()) {
                        let mut client =
                            nbd::Connection::new(gateway, context.endpoints, VOLUME, layout);
                        threads.spawn(move || worker(number).run(context, &mut client));
                    }
                    let contested = context.gateways.first().filter(|_| self.contests_gateway());
                    contested.map_or(Ok(()), |gateway| handover::contend(context, gateway, worker))
                })
            }
        }
    }
}

/// Opens the test volume from synchronous code.
pub(crate) fn open(endpoints: &[String], options: Open) -> anyhow::Result<Volume> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster = Cluster::connect(endpoints).await?;
        Ok(cluster.volume(VOLUME).open(options.io_timeout(IO_TIMEOUT)).await?)
    })
}

/// Opens each of `attachments` and runs `threads` workers on it.
fn together(
    context: &RunContext<'_>,
    attachments: &[Open],
    threads: u64,
    worker: impl Fn(u64) -> Worker,
) -> anyhow::Result<()> {
    let volumes = attachments.iter().map(|options| open(context.endpoints, options.clone()));
    let volumes = volumes.collect::<anyhow::Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        for number in 0..threads * volumes.len() as u64 {
            let volume = volumes[number as usize % volumes.len()].clone();
            let worker = worker(number);
            let disk = Disk::new(volume)?;
            scope.spawn(move || worker.run(context, &mut Device::new(disk, worker.layout)));
        }
        Ok(())
    })
}
