//! A chunkserver and its metrics.

use std::{
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tidewater_base::{
    config::{ChunkserverFile, DeviceFile, TierName, check_plaintext, install_users, required},
    file_system::check_on_disk,
    process::{runtime, stop_signal},
};
use tidewater_chunkserver::{
    ChunkserverConfig, ServerError, ServerMetrics,
    replica::Timing,
    shard::{LATENCY_BOUNDS_US, RebuildRate, SCRUB_BYTES_PER_SECOND, ShardCounters},
    store::{DeviceConfig, LimitsConfig, StoreConfig, device::Tier, existing_shards},
};
use tidewater_proto::{rpc, tls::Role};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

use super::{
    ChunkserverVerb, abort_on_panic,
    capacity::{self, Claim, Reserved},
    disk_health, file_or_default, memory, mount_points, private,
    resources::Resources,
    rotation, set_up_process,
    sizing::{self, Disks},
};
use crate::{
    failure::{Code, Failure},
    meta_nodes,
    metrics::{self, Exposition},
    units::ByteSize,
};

/// Default address of the control plane.
const DEFAULT_LISTEN: ([u8; 4], u16) = ([127, 0, 0, 1], 7410);
const DEFAULT_METRICS: ([u8; 4], u16) = ([127, 0, 0, 1], 7491);
const DEFAULT_META: &str = "127.0.0.1:7400";
/// How long a failed device must work before it returns.
const PROBATION: Duration = Duration::from_secs(5);

pub(crate) fn run(verb: ChunkserverVerb) -> Result<(), Failure> {
    match verb {
        ChunkserverVerb::Run { config, flags, accept_stale_directory } => {
            let file = file_or_default::<ChunkserverFile>(config.as_deref())?.overridden(*flags);
            run_server(file, config.as_deref(), accept_stale_directory)
        }
        ChunkserverVerb::CheckDisks { config } => check_disks(&file_or_default(Some(&config))?),
    }
}

fn check_disks(file: &ChunkserverFile) -> Result<(), Failure> {
    let data_dir = required(file.data_dir.clone(), "data-dir")?;
    let devices = devices_of(file).into_iter().enumerate();
    let mut directories: Vec<_> =
        devices.map(|(position, device)| device.locate(position, &data_dir).1).collect();
    directories.push(data_dir);
    disk_health::check(&directories)
}

/// A server without a configured device has one in its data directory.
fn devices_of(file: &ChunkserverFile) -> Vec<DeviceFile> {
    if file.device.is_empty() { vec![DeviceFile::default()] } else { file.device.clone() }
}

fn run_server(
    file: ChunkserverFile,
    path: Option<&Path>,
    accept_stale_directory: bool,
) -> Result<(), Failure> {
    file.tls.install(&[Role::Server]).inspect_err(|_| {
        if let Some(directory) = file.tls.directory() {
            tidewater_proto::tls::dispute_dates(&directory, &file.meta);
        }
    })?;
    install_users("admin-group", file.admin_group.as_deref(), file.allow_plaintext)?;
    let scraping = metrics::Settings::new(file.metrics_listen, file.metrics_group.as_deref())?;
    check_mounted(path, &file)?;
    let config = library_config(file)?;
    check_plaintext(&config.shard_listen)?;
    set_up_process();
    make_private(&config.store);
    meta_nodes::remember_for_server(config.store.dir.join("meta-nodes"));
    memory::start_trimming();
    if accept_stale_directory {
        tidewater_chunkserver::accept_stale_directory(&config.store.dir)?;
    }
    let store = &config.store;
    let overlay = ByteSize(store.overlay_bytes);
    let block_cache = ByteSize(store.cache_bytes);
    let cached_rows = store.cached_rows();
    tracing::info!(shards = store.shards, %overlay, %block_cache, cached_rows, "sized the shards");
    for device in store.devices.iter().filter(|device| device.tier == Tier::Nvme) {
        if rotation::is_on_hard_disk(&device.path) {
            tracing::warn!(
                device = device.name,
                "the device's tier is nvme, but its disk reports rotation; set tier = \"hdd\" if it is a hard disk"
            );
        }
    }
    abort_on_panic();
    // Shards have threads of their own; this one talks to the metadata cluster.
    runtime()?.block_on(serve(config, scraping))
}

fn make_private(store: &StoreConfig) {
    private::restrict_new_files();
    // A device may be inside the data directory, where it would otherwise look like another program's files.
    for device in &store.devices {
        private::restrict_existing(&device.path, private::DEVICE);
    }
    private::restrict_existing(&store.dir, private::CHUNKSERVER);
}

async fn serve(config: ChunkserverConfig, scraping: metrics::Settings) -> Result<(), Failure> {
    let stop = stop_signal()?;
    crate::readiness::limit_wait();
    let (figures, shown) = watch::channel(None::<ServerMetrics>);
    let ports = config.shard_listen.iter().chain([&config.listen]).map(SocketAddr::port).collect();
    let pages = metrics::Pages::metrics(move || text(shown.borrow().as_ref()));
    let exported = metrics::serve(scraping, DEFAULT_METRICS, ports, pages);
    let mut destage = signal(SignalKind::user_defined1()).map_err(anyhow::Error::from)?;
    let requested = figures.subscribe();
    tokio::spawn(async move {
        while destage.recv().await.is_some() {
            tracing::info!("moving the journal's data to the devices, as requested");
            if let Some(server) = &*requested.borrow() {
                server.request_destage();
            }
        }
    });
    tokio::select! {
        ended = run_until(stop, config, &figures) => Ok(ended?),
        error = exported => Err(error),
    }
}

/// Runs the server, and publishes its metrics once it serves.
async fn run_until(
    stop: impl Future<Output = ()>,
    mut config: ChunkserverConfig,
    figures: &watch::Sender<Option<ServerMetrics>>,
) -> Result<(), ServerError> {
    let ready = |metrics| {
        tracing::info!("registered and serving");
        figures.send_replace(Some(metrics));
        crate::readiness::report();
    };
    config.store.probation = Some(PROBATION);
    tidewater_chunkserver::run(config, ready, stop).await
}

fn check_mounted(config: Option<&Path>, file: &ChunkserverFile) -> Result<(), Failure> {
    let data_dir = required(file.data_dir.clone(), "data-dir")?;
    let mut directories = vec![data_dir.clone()];
    let mut exempt = Vec::new();
    for (position, device) in file.device.iter().enumerate() {
        let (name, path) = device.locate(position, &data_dir);
        if file.give_up_device.contains(&name) {
            exempt.push(path.clone());
        }
        directories.push(path);
    }
    mount_points::check(config, &directories, &exempt)
}

fn library_config(file: ChunkserverFile) -> Result<ChunkserverConfig, Failure> {
    let directory = required(file.data_dir.clone(), "data-dir")?;
    check_on_disk(&directory)?;
    std::fs::create_dir_all(&directory).map_err(|e| unusable("data-dir", &directory, &e))?;
    let (store, shards) = library_store(&file, &directory)?;
    let scrub_rate = SCRUB_BYTES_PER_SECOND.max(store.scrub_rate_for_capacity());
    let mut topology = file.topology;
    let rebuild = RebuildRate::default();
    if topology.host.is_empty() {
        topology.host = tidewater_proto::host_name::current();
    }
    Ok(ChunkserverConfig {
        meta: if file.meta.is_empty() { vec![DEFAULT_META.to_owned()] } else { file.meta },
        listen: file.listen.unwrap_or_else(|| DEFAULT_LISTEN.into()),
        shard_listen: shards,
        advertise: file.advertise,
        topology: topology.into(),
        disks: disk_health::follow(&store),
        store,
        timing: Timing::default(),
        rebuild: RebuildRate {
            limit: file.rebuild_bytes_per_second.map_or(rebuild.limit, |rate| rate.0),
            floor: file.rebuild_bytes_per_second_min.map_or(rebuild.floor, |rate| rate.0),
        },
        scrub_bytes_per_second: file.scrub_bytes_per_second.map_or(scrub_rate, |rate| rate.0),
    })
}

/// Sizes the store, and returns it with the address of each shard.
fn library_store(
    file: &ChunkserverFile,
    directory: &Path,
) -> Result<(StoreConfig, Vec<SocketAddr>), Failure> {
    let mut store = StoreConfig::new(directory, 1);
    store.given_up.clone_from(&file.give_up_device);
    store.fair_sharing = file.fair_sharing.unwrap_or(store.fair_sharing);
    store.warm_secondaries = file.warm_secondaries.unwrap_or(store.warm_secondaries);
    if let Some(interval) = file.scrub_interval {
        if interval.0.is_zero() {
            return Err(Failure::new(Code::Usage, "scrub-interval must be above zero")
                .hint("set scrub-bytes-per-second to 0 to disable the scrub"));
        }
        store.scrub_interval = interval.0;
    }
    if let Some(size) = file.journal.size {
        store.journal_bytes = size.0;
    }
    // A default capacity excludes the journals, so it is estimated first and computed once the shards are known.
    let free =
        rustix::fs::statvfs(directory).map_err(|e| unusable("data-dir", directory, &e.into()))?;
    let capacities = library_devices(file, &store)?.into_iter().map(|device| device.capacity_bytes);
    let disks = Disks {
        existing_shards: sizing::is_automatic(file).then(|| existing_shards(directory)).flatten(),
        capacity_bytes: capacities.fold(0, u64::saturating_add),
        journals_that_fit: free.f_bavail * free.f_frsize / store.journal_bytes.max(1),
    };
    let sizing = sizing::choose(file, Resources::detect(), disks)?;
    store.shards = sizing.shard_listen.len();
    store.set_memory(sizing.memory_bytes);
    if let Some(size) = file.cache_size {
        store.set_cache(size.0);
    }
    store.devices = library_devices(file, &store)?;
    Ok((store, sizing.shard_listen))
}

fn library_devices(
    file: &ChunkserverFile,
    store: &StoreConfig,
) -> Result<Vec<DeviceConfig>, Failure> {
    let mut journal = Reserved {
        directory: store.dir.join("journal"),
        bytes: store.journal_bytes.saturating_mul(store.shards as u64),
        catalog_bytes: 0,
    };
    let devices = devices_of(file);
    let mut configs = Vec::new();
    let mut claims = Vec::new();
    for (position, device) in devices.iter().enumerate() {
        let config = library_device(device, position, &store.dir)?;
        let capacity_bytes = device.capacity.map(|capacity| capacity.0);
        claims.push(Claim { directory: config.path.clone(), capacity_bytes });
        configs.push(config);
    }
    journal.catalog_bytes = capacity::catalog_bytes(&claims, &journal);
    for (config, claim) in configs.iter_mut().zip(&claims) {
        config.capacity_bytes = capacity::bytes(claim, &claims, &journal)
            .map_err(|e| unusable("device", &config.path, &e))?;
    }
    Ok(configs)
}

fn unusable(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(Code::Usage, format!("{what} {}: {error}", path.display()))
        .hint("choose a writable directory on a disk; if this one has worked before, check the kernel log for a failed disk")
}

/// The caller must set the capacity, which depends on the other devices.
fn library_device(
    file: &DeviceFile,
    position: usize,
    data_dir: &Path,
) -> Result<DeviceConfig, Failure> {
    let (name, path) = file.locate(position, data_dir);
    let seek_us = file.limits.seek_time.map_or(0, |span| span.0.as_micros() as u64);
    if seek_us > 0 && file.limits.iops.is_some() {
        let message = format!("device {name}: seek-time and iops cannot be combined");
        return Err(Failure::new(Code::Usage, message).hint("remove iops; the seek time limits it"));
    }
    check_on_disk(&path)?;
    Ok(DeviceConfig {
        name,
        path,
        tier: match file.tier {
            TierName::Nvme => Tier::Nvme,
            TierName::Ssd => Tier::Ssd,
            TierName::Hdd => Tier::Hdd,
        },
        capacity_bytes: 0,
        limits: LimitsConfig {
            iops: file.limits.iops.map(u64::from),
            bytes_per_second: file.limits.bytes_per_second.map(|rate| rate.0),
            latency_us: file.limits.added_latency.map_or(0, |span| span.0.as_micros() as u64),
            seek_us,
        },
    })
}

/// Sums a counter over all shards.
fn total(metrics: &ServerMetrics, counter: fn(&ShardCounters) -> &AtomicU64) -> f64 {
    metrics.shards.iter().map(|shard| counter(shard).load(Ordering::Relaxed)).sum::<u64>() as f64
}

fn text(metrics: Option<&ServerMetrics>) -> String {
    let mut out = Exposition::default();
    metrics::build_info(&mut out, "chunkserver");
    let Some(metrics) = metrics else { return out.finish() };
    let sum = |counter| total(metrics, counter);
    let ops = out.counter("tidewater_shard_ops_total", "Client requests completed.");
    ops.sample(&[("op", "read")], sum(|s| &s.reads));
    ops.sample(&[("op", "write")], sum(|s| &s.writes));
    ops.sample(&[("op", "flush")], sum(|s| &s.flushes));
    ops.sample(&[("op", "refused")], sum(|s| &s.refused));
    let replicas = out.gauge("tidewater_replicas", "Replicas held, by role.");
    let held = sum(|s| &s.replicas);
    let led = sum(|s| &s.primaries);
    replicas.sample(&[("role", "primary")], led).sample(&[("role", "secondary")], held - led);
    usage_text(&mut out, metrics);
    super::sharing_metrics::add(&mut out, metrics);
    writes_text(&mut out, metrics);
    devices_text(&mut out, &metrics.devices());
    super::background_metrics::add(&mut out, metrics);
    super::tier_metrics::add(&mut out, &metrics.tiering(), metrics.piece_bytes());
    let help = "Time that shard threads spent working.";
    out.counter("tidewater_shard_busy_seconds_total", help).set(sum(|s| &s.busy_us) / 1e6);
    let help = "Full size of the chunks copied to replicas that are catching up.";
    out.counter("tidewater_rebuild_bytes_total", help).set(sum(|s| &s.copied_bytes));
    let help = "Bytes sent to replicas that are catching up, after compression and deduplication.";
    out.counter("tidewater_rebuild_sent_bytes_total", help).set(sum(|s| &s.rebuild_sent_bytes));
    let help = "Current rebuild rate limit, summed over shards.";
    out.gauge("tidewater_rebuild_rate_bytes_per_second", help).set(sum(|s| &s.rebuild_rate));
    let help = "Stored bytes verified by the scrub.";
    out.counter("tidewater_scrub_bytes_total", help).set(sum(|s| &s.scrubbed_bytes));
    let help = "Completed scrub passes, summed over shards.";
    out.counter("tidewater_scrub_rounds_total", help).set(sum(|s| &s.scrub_rounds));
    let help = "Reads that local clients made directly from the server's devices.";
    out.counter("tidewater_direct_reads_total", help).set(sum(|s| s.direct_reads()));
    let help = "Reads that found a checksum mismatch in stored data.";
    out.counter("tidewater_rotten_reads_total", help).set(sum(|s| &s.rotten_reads));
    let help = "Corrupt blocks repaired from another replica.";
    out.counter("tidewater_mended_blocks_total", help).set(sum(|s| &s.mended_blocks));
    let help = "Block repairs abandoned because no replica had intact data.";
    out.counter("tidewater_rotten_given_up_total", help).set(sum(|s| &s.rotten_given_up));
    let help = "Shards that reject new chunks because space is low.";
    out.gauge("tidewater_shards_low_on_space", help).set(sum(|s| &s.low_on_space));
    fragments_text(&mut out, metrics);
    out.finish()
}

/// Adds the metrics of the write path.
fn writes_text(out: &mut Exposition, metrics: &ServerMetrics) {
    let sum = |counter| total(metrics, counter);
    let help = "Bytes of writes of 64 KiB and more. Those in the journal reach the disk twice.";
    let family = out.counter("tidewater_large_write_bytes_total", help);
    family.sample(&[("path", "direct")], sum(|s| &s.large_direct_bytes));
    family.sample(&[("path", "journal")], sum(|s| &s.large_journalled_bytes));
    let help = "Time during which writes were delayed because destaging fell behind.";
    out.counter("tidewater_write_pacing_seconds_total", help).set(sum(|s| &s.paced_us) / 1e6);
    let help = "Chunks that are not on their replica's home device.";
    out.gauge("tidewater_stray_chunks", help).set(sum(|s| &s.background.stray_chunks));
    let help = "Destage rounds that SIGUSR1 requested and that all shards have finished.";
    let finished = metrics.requested_destages() as f64;
    out.counter("tidewater_requested_destages_total", help).set(finished);
}

/// Adds the metrics of erasure-coded data.
fn fragments_text(out: &mut Exposition, metrics: &ServerMetrics) {
    let sum = |counter| total(metrics, counter);
    let help = "Fragments of erasure-coded data on this server.";
    out.gauge("tidewater_fragments", help).set(sum(|s| &s.fragments.held));
    let help = "Reads of erasure-coded data by this server's primaries.";
    let family = out.counter("tidewater_coded_reads_total", help);
    family.sample(&[("result", "direct")], sum(|s| &s.fragments.direct_reads));
    family.sample(&[("result", "decoded")], sum(|s| &s.fragments.decoded_reads));
    family.sample(&[("result", "failed")], sum(|s| &s.fragments.failed_reads));
    let help = "Chunk bytes that this server's primaries encoded.";
    out.counter("tidewater_encoded_bytes_total", help).set(sum(|s| &s.fragments.encoded_bytes));
    let help = "Bytes written to this server's fragments.";
    out.counter("tidewater_fragment_written_bytes_total", help)
        .set(sum(|s| &s.fragments.stored_bytes));
    let help = "Bytes written to replacements of lost or moved fragments.";
    out.counter("tidewater_fragment_rebuilt_bytes_total", help)
        .set(sum(|s| &s.fragments.rebuilt_bytes));
    let help = "Fragments in which a corrupt piece was found.";
    out.counter("tidewater_damaged_fragments_total", help).set(sum(|s| &s.fragments.damaged));
}

fn devices_text(out: &mut Exposition, devices: &[rpc::Device]) {
    let tier = |device: &rpc::Device| device.tier().as_str_name().to_lowercase();
    let tiers: Vec<_> = devices.iter().map(|device| (device, tier(device))).collect();
    let help = "Capacity and usage of a device, rounded to chunks.";
    let family = out.gauge("tidewater_device_bytes", help);
    for (device, tier) in &tiers {
        for (kind, bytes) in [("capacity", device.capacity_bytes), ("used", device.used_bytes)] {
            let labels = [("device", &*device.name), ("tier", tier), ("kind", kind)];
            family.sample(&labels, bytes as f64);
        }
    }
    let help = "Whether the device has failed and is out of service.";
    let family = out.gauge("tidewater_device_failed", help);
    for (device, tier) in &tiers {
        let labels = [("device", &*device.name), ("tier", tier)];
        family.sample(&labels, f64::from(u8::from(device.failed)));
    }
}

/// Adds I/O metrics per program and volume.
fn usage_text(out: &mut Exposition, metrics: &ServerMetrics) {
    let counts = metrics.usage.counts();
    let samples: Vec<_> = counts
        .iter()
        .flat_map(|(user, counts)| {
            [("read", &counts.reads), ("write", &counts.writes), ("flush", &counts.flushes)]
                .map(|(op, counts)| (user.program.as_str(), user.volume.to_string(), op, counts))
        })
        .collect();
    let help = "Requests answered, by program and volume.";
    let family = out.counter("tidewater_program_ops_total", help);
    for (program, volume, op, counts) in &samples {
        let labels = [("program", *program), ("volume", volume.as_str()), ("op", *op)];
        family.sample(&labels, counts.ops as f64);
    }
    for (user, counts) in &counts {
        let volume = user.volume.to_string();
        let program = user.program.as_str();
        let volume = volume.as_str();
        let labels = [("program", program), ("volume", volume), ("op", "refused")];
        family.sample(&labels, counts.refused as f64);
    }
    let help = "Bytes read and written, by program and volume.";
    let family = out.counter("tidewater_program_bytes_total", help);
    for (program, volume, op, counts) in &samples {
        let labels = [("program", *program), ("volume", volume.as_str()), ("op", *op)];
        family.sample(&labels, counts.bytes as f64);
    }
    let help = "Time from the arrival of a request to its answer.";
    let family = out.histogram("tidewater_program_io_duration_seconds", help);
    for (program, volume, op, counts) in &samples {
        let labels = [("program", *program), ("volume", volume.as_str()), ("op", *op)];
        let bounds = LATENCY_BOUNDS_US.map(|micros| micros as f64 / 1e6);
        let within = bounds.into_iter().zip(counts.within);
        family.distribution(&labels, within, counts.ops, counts.micros as f64 / 1e6);
    }
}
