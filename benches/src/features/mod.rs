//! The subcommands of `tidewater-bench`, one for each feature. `make bench-NAME` runs one.

mod access;
mod background;
mod balance;
mod bindings;
mod console;
mod cores;
mod cost;
mod election;
mod encryption;
mod erasure;
mod failover;
mod fairness;
mod files;
mod handover;
mod hints;
mod hosts;
mod import;
mod iscsi;
mod journal;
mod large;
mod limits;
mod live_restore;
mod migration;
mod mount;
mod policy;
mod predict;
mod probes;
mod renewal;
mod scale;
mod sick;
mod snapshots;
mod standby;
mod states;
mod store;
mod streams;
mod telemetry;
mod tiering;
mod tls;
mod vhost;
mod volumes;
mod webhook;
mod witness;

use std::process::Command;

use anyhow::ensure;
use tidewater_launcher::{Cluster, binary};

#[derive(clap::Subcommand)]
pub(crate) enum Feature {
    /// The checks of a new connection that has no certificate
    Access(access::Args),
    /// Background work: the share that a periodic load defers to its troughs
    Background(background::Args),
    /// The segment planner: a large round, relief of a saturated server, and handover pauses
    Balance(balance::Args),
    /// The C library and the Python package against the Rust library and libnbd
    Bindings(bindings::Args),
    /// Start-up of `tidewater up`, the console's page loads, and its cost to the meta leader
    Console(console::Args),
    /// One volume on several threads: throughput, and each thread's CPU time
    Cores(cores::Args),
    /// Instructions, system calls, allocations and copies per request, counted by Valgrind
    Cost(cost::Args),
    /// Meta elections: the time to replace a dead leader, with quick and with slow syncs
    Election(election::Args),
    /// Encrypted volumes: their rates against those of a plain volume
    Encryption(encryption::Args),
    /// Erasure coding: space, encoding and rebuild rates, memory and read latency
    Erasure(erasure::Args),
    /// Program failover: outages, and the cost of the redirector and gate
    Failover(failover::Args),
    /// Fair sharing: shares by weight, a quiet volume's latency, and the cost in IOPS
    Fairness(fairness::Args),
    /// Getting a deleted file back from a snapshot and from a backup of 1 TiB
    Files(files::Args),
    /// Hints: the waiting of block traces during a modelled live restore, with and without them
    Hints(hints::Args),
    /// Three hosts with TLS and disks in memory: rate, CPU time and p99 of each interface, beside another store
    Hosts(hosts::Args),
    /// `volume import` against `qemu-img convert` to the gateway
    Import(import::Args),
    /// iSCSI against NBD, and against `tgt` over a raw device
    Iscsi(iscsi::Args),
    /// Live migration: what moving a disk's lock adds to the guest's pause
    Handover(handover::Args),
    /// Write latency with a slow system disk: the layout of `setup` against a hand-made one
    Journal(journal::Args),
    /// A chunkserver with terabytes: start-up, memory, and the catalog's cost per read and write
    Large(large::Args),
    /// Limits: how closely a saturated volume keeps to them
    Limits(limits::Args),
    /// Live restores: the first read of 1 TiB, and the whole restore against a plain one
    LiveRestore(live_restore::Args),
    /// Migrations: the pause at the switch, the rate, and client latency
    Migration(migration::Args),
    /// A FUSE mount against the gateway, and the pauses when its server is killed
    Mount(mount::Args),
    /// Policies: the time of a round over many volumes
    Policy(policy::Args),
    /// Prediction: early moves, SLO violations, and the cost of forecasts
    Predict(predict::Args),
    /// The CPU time that idle chunkservers spend on probing each other
    Probes(probes::Args),
    /// Three chunkservers that each hold every segment of a large volume
    Scale(scale::Args),
    /// Sick disks: the longest request, and false alarms under load
    Sick(sick::Args),
    /// Snapshots: write holds, clone discards, reads and backups
    Snapshots(snapshots::Args),
    /// Standbys: the lag on a one-minute schedule, and the time of a promotion
    Standby(standby::Args),
    /// Random I/O and pgbench just after a snapshot, and on clones
    States(states::Args),
    /// The bytes that a migration sends
    Streams(streams::Args),
    /// The cost of telemetry in IOPS
    Telemetry(telemetry::Args),
    /// Tiering: read latency, and the cost of heat tracking
    Tiering(tiering::Args),
    /// IOPS with and without TLS
    Tls(tls::Args),
    /// I/O and health while short certificates renew themselves
    Renewal(renewal::Args),
    /// vhost-user-blk against NBD: throughput, CPU time per request, and idle CPU use
    Vhost(vhost::Args),
    /// A thousand open volumes in one process: descriptors, threads, and the speed of a busy one
    Volumes(volumes::Args),
    /// Webhooks: the time from the death of a host to its notification
    Webhook(webhook::Args),
    /// Two hosts and a witness: the pause when a machine is lost or the link breaks
    Witness(witness::Args),
}

impl Feature {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Access(args) => access::run(args),
            Self::Background(args) => background::run(args),
            Self::Balance(args) => balance::run(args),
            Self::Bindings(args) => bindings::run(args),
            Self::Console(args) => console::run(args),
            Self::Cores(args) => cores::run(args),
            Self::Cost(args) => cost::run(args),
            Self::Election(args) => election::run(args),
            Self::Encryption(args) => encryption::run(args),
            Self::Erasure(args) => erasure::run(args),
            Self::Failover(args) => failover::run(args),
            Self::Fairness(args) => fairness::run(args),
            Self::Files(args) => files::run(args),
            Self::Hints(args) => hints::run(args),
            Self::Hosts(args) => hosts::run(args),
            Self::Import(args) => import::run(args),
            Self::Iscsi(args) => iscsi::run(args),
            Self::Handover(args) => handover::run(args),
            Self::Journal(args) => journal::run(args),
            Self::Large(args) => large::run(args),
            Self::Limits(args) => limits::run(args),
            Self::LiveRestore(args) => live_restore::run(args),
            Self::Migration(args) => migration::run(args),
            Self::Mount(args) => mount::run(args),
            Self::Policy(args) => policy::run(args),
            Self::Predict(args) => predict::run(args),
            Self::Probes(args) => probes::run(args),
            Self::Scale(args) => scale::run(args),
            Self::Sick(args) => sick::run(args),
            Self::Snapshots(args) => snapshots::run(args),
            Self::Standby(args) => standby::run(args),
            Self::States(args) => states::run(args),
            Self::Streams(args) => streams::run(args),
            Self::Telemetry(args) => telemetry::run(args),
            Self::Tiering(args) => tiering::run(args),
            Self::Tls(args) => tls::run(args),
            Self::Renewal(args) => renewal::run(args),
            Self::Vhost(args) => vhost::run(args),
            Self::Volumes(args) => volumes::run(args),
            Self::Webhook(args) => webhook::run(args),
            Self::Witness(args) => witness::run(args),
        }
    }
}

/// Runs a `tidewater` command against the cluster, and returns its output.
pub(crate) fn tidewater(cluster: &Cluster, args: &[&str]) -> anyhow::Result<serde_json::Value> {
    // Use the cluster's own binary, because a meta leader accepts management calls only from its own release.
    let mut command = Command::new(cluster.spec().binary.clone().map_or_else(binary, Ok)?);
    command.args(args).args(["-o", "json", "--timeout", "1m", "--endpoint"]);
    let ran = command.arg(cluster.endpoints().join(",")).output()?;
    ensure!(ran.status.success(), "{args:?}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(serde_json::from_slice(&ran.stdout)?)
}
