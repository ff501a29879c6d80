//! A meta node and its metrics.

use std::{path::Path, time::Duration};

use tidewater_base::{
    config::{MetaFile, check_plaintext, install_users},
    file_system::check_on_disk,
    process::stop_signal,
};
use tidewater_meta::{
    MetaConfig, MetaMetrics, MetaNode, RestoreError, ScrapeTarget, TelemetryConfig,
};
use tidewater_proto::{
    rpc::{BackupStatus, Quota, Severity, Standby, Throttling, VolumeLimits},
    tls::Role,
    units::counted,
};

use super::{
    MetaVerb, abort_on_panic, file_or_default, memory, mount_points, private, set_up_process,
};
use crate::{
    failure::{Code, Failure},
    metrics::{self, Exposition},
};

/// Default metrics address. Chunkservers and gateways use the next two ports.
const DEFAULT_METRICS: ([u8; 4], u16) = ([127, 0, 0, 1], 7490);

pub(crate) fn run(verb: MetaVerb) -> Result<(), Failure> {
    match verb {
        MetaVerb::Run { config, flags } => {
            let file = file_or_default::<MetaFile>(config.as_deref())?.overridden(flags);
            run_node(file, config.as_deref())
        }
        MetaVerb::Restore { backup, servers, config, flags } => {
            let file = file_or_default::<MetaFile>(config.as_deref())?.overridden(flags);
            restore(file, &backup, servers)
        }
    }
}

fn restore(file: MetaFile, backup: &Path, servers: u32) -> Result<(), Failure> {
    private::restrict_new_files();
    let restored =
        tidewater_meta::restore(&file.config()?, backup, servers).map_err(|error| match error {
            RestoreError::Config(error) => Failure::config(error.to_string()),
            RestoreError::Store(error) => error.into(),
            RestoreError::KnownNode { .. } => Failure::new(Code::Conflict, error.to_string())
                .hint("choose a node id that this cluster has never used"),
            RestoreError::Exists { .. } => {
                Failure::new(Code::Conflict, error.to_string()).hint("choose an empty data-dir")
            }
            RestoreError::Backup { .. } => Failure::new(Code::Other, error.to_string())
                .hint("--backup must be a file from `cluster backup`, or a complete copy of a meta node's snapshots/N directory"),
        })?;
    eprintln!(
        "restored cluster {}: {}, {}, {}; once started, the node will wait \
         for {}",
        restored.cluster,
        counted(restored.volumes, "volume"),
        counted(restored.segments, "segment"),
        counted(restored.servers, "chunkserver"),
        counted(servers, "chunkserver")
    );
    Ok(())
}

fn run_node(file: MetaFile, path: Option<&Path>) -> Result<(), Failure> {
    file.tls.install(&[Role::Server])?;
    install_users("admin-group", file.admin_group.as_deref(), file.allow_plaintext)?;
    let scraping = metrics::Settings::new(file.metrics_listen, file.metrics_group.as_deref())?;
    let telemetry = file.telemetry_config()?;
    let config =
        MetaConfig { machine_name: Some(tidewater_proto::host_name::current()), ..file.config()? };
    config.validate().map_err(|e| Failure::config(e.to_string()))?;
    check_plaintext(&[config.listen])?;
    mount_points::check(path, std::slice::from_ref(&config.dir), &[])?;
    check_on_disk(&config.dir)?;
    set_up_process();
    private::restrict_new_files();
    private::restrict_existing(&config.dir, private::META);
    memory::disable_huge_pages();
    memory::start_trimming();
    abort_on_panic();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.map_err(anyhow::Error::from)?.block_on(serve(config, telemetry, scraping))
}

/// The most volumes in a family that lists only the worst ones.
const SERIES_MAX: usize = 100;

async fn serve(
    config: MetaConfig,
    telemetry: TelemetryConfig,
    scraping: metrics::Settings,
) -> Result<(), Failure> {
    let stop = stop_signal()?;
    let mut node = MetaNode::start_with_telemetry(config, telemetry).await?;
    crate::readiness::report();
    let source = node.metrics_source();
    let times_to_full = node.time_to_full_source();
    let findings = node.findings_source();
    let backups = node.backups_source();
    let repository_checks = node.repository_checks_source();
    let standbys = node.standbys_source();
    let limits = node.limits_source();
    let quotas = node.quotas_source();
    let local_reads = node.local_reads_source();
    let scores = node.scores_source();
    let render = move || {
        let mut out = exposition(
            &source(),
            &times_to_full(),
            &findings(),
            &backups(),
            &standbys(),
            &limits(),
            &quotas(),
        );
        add_local_reads(&mut out, local_reads());
        add_scores(&mut out, scores());
        add_repository_checks(&mut out, &repository_checks());
        out.finish()
    };
    // Rendering makes passes over the state, and this runtime runs Raft.
    let render = move || tokio::task::block_in_place(&render);
    let targets = node.targets_source();
    let pages = metrics::Pages::metrics(render)
        .targets(move || discovery_document(&tokio::task::block_in_place(&targets)));
    let exported = metrics::serve(scraping, DEFAULT_METRICS, Vec::new(), pages);
    let ended = tokio::select! {
        () = stop => Ok(()),
        error = node.failed() => Err(error.into()),
        error = exported => Err(error),
    };
    node.stop().await;
    ended
}

/// The format of Prometheus's HTTP service discovery. A label `role` would clash with that of some metrics.
fn discovery_document(targets: &[ScrapeTarget]) -> String {
    let group = |ScrapeTarget { address, role, host }: &ScrapeTarget| {
        let labels = serde_json::json!({ "host": host, "__meta_tidewater_role": role });
        serde_json::json!({ "targets": [address], "labels": labels })
    };
    targets.iter().map(group).collect::<serde_json::Value>().to_string()
}

fn exposition(
    m: &MetaMetrics,
    times_to_full: &[(&str, String, Duration)],
    findings: &[(&str, Severity, u64)],
    backups: &[(String, BackupStatus)],
    standbys: &[Standby],
    limits: &[(String, VolumeLimits, Throttling)],
    quotas: &[Quota],
) -> Exposition {
    let mut out = Exposition::default();
    metrics::build_info(&mut out, "meta");
    let gauges = [
        ("tidewater_raft_term", "Raft term.", m.term),
        ("tidewater_raft_commit_index", "Last entry known to be committed.", m.committed),
        ("tidewater_raft_applied_index", "Last entry applied.", m.applied),
        ("tidewater_raft_snapshot_index", "Last entry in the snapshot.", m.snapshot),
        ("tidewater_raft_is_leader", "Whether this node leads.", m.is_leader.into()),
        (
            "tidewater_raft_follows_leader",
            "Whether this node hears a leader.",
            m.follows_leader.into(),
        ),
        (
            "tidewater_raft_lacks_quorum",
            "Whether this leader has lost its quorum.",
            m.lacks_quorum.into(),
        ),
        ("tidewater_attachments", "Attachments of volumes.", m.attachments),
        ("tidewater_learners", "Replicas that are catching up.", m.learners),
        ("tidewater_copies_retired", "Retired replicas awaiting deletion.", m.copies_retired),
        ("tidewater_coded_stored_bytes", "Space taken by all fragments.", m.fragment_bytes),
    ];
    for (name, help, value) in gauges {
        out.gauge(name, help).set(value as f64);
    }
    let failovers =
        out.counter("tidewater_program_failovers_total", "Automatic failovers of a program.");
    for (program, total) in &m.program_failovers {
        failovers.sample(&[("program", program.as_str())], *total as f64);
    }
    let volumes = out.gauge("tidewater_volumes", "Volumes by state.");
    volumes.sample(&[("state", "present")], m.volumes as f64);
    volumes.sample(&[("state", "trash")], m.volumes_trashed as f64);
    let servers = out.gauge("tidewater_servers", "Chunkservers by state.");
    servers.sample(&[("state", "registered")], m.servers as f64);
    if let Some(alive) = m.servers_alive {
        servers.sample(&[("state", "alive")], alive as f64);
    }
    let segments = out.gauge("tidewater_segments", "Placed segments by state.");
    segments.sample(&[("state", "placed")], m.segments as f64);
    segments.sample(&[("state", "degraded")], m.segments_degraded as f64);
    segments.sample(&[("state", "inactive")], m.segments_inactive as f64);
    let bases = out.gauge("tidewater_bases", "Erasure-coded bases by state.");
    bases.sample(&[("state", "placed")], m.bases as f64);
    bases.sample(&[("state", "degraded")], m.bases_degraded as f64);
    bases.sample(&[("state", "unreadable")], m.bases_unreadable as f64);
    let help = "Forecast time until a growing server, tier or cluster refuses new data.";
    let full = out.gauge("tidewater_time_to_full_seconds", help);
    for (scope, name, time) in times_to_full {
        full.sample(&[("scope", scope), ("name", name)], time.as_secs_f64());
    }
    let help = "Health findings by code; only the leader reports them.";
    let health = out.gauge("tidewater_health_findings", help);
    for &(code, severity, total) in findings {
        health.sample(&[("code", code), ("severity", severity.label())], total as f64);
    }
    let help = "Unix time of the snapshot in a volume's last backup; only the leader reports it.";
    let last = out.gauge("tidewater_backup_timestamp_seconds", help);
    for (volume, status) in backups {
        if let Some(backup) = &status.last {
            last.sample(&[("volume", volume.as_str())], (backup.snapshot_ms / 1_000) as f64);
        }
    }
    let help = "Whether a volume's expected backup is overdue; only the leader reports it.";
    let overdue = out.gauge("tidewater_backup_overdue", help);
    for (volume, status) in backups.iter().filter(|(_, status)| status.every_ms > 0) {
        overdue.sample(&[("volume", volume.as_str())], f64::from(u8::from(status.overdue)));
    }
    add_standbys(&mut out, standbys);
    add_limits(&mut out, limits);
    add_quotas(&mut out, quotas);
    add_iscsi(&mut out, &m.iscsi_sessions);
    out
}

fn add_iscsi(out: &mut Exposition, targets: &[(String, usize)]) {
    let help = "Sessions of an iSCSI target; only the leader reports them.";
    let sessions = out.gauge("tidewater_iscsi_sessions", help);
    for (target, open) in targets {
        sessions.sample(&[("target", target.as_str())], *open as f64);
    }
}

fn add_local_reads(out: &mut Exposition, mut volumes: Vec<(String, f64)>) {
    volumes.sort_by(|a, b| a.1.total_cmp(&b.1));
    let help =
        "Share of a volume's reads that its nearest servers answer; only the leader reports it.";
    let local = out.gauge("tidewater_volume_local_read_ratio", help);
    for (volume, share) in volumes.into_iter().take(SERIES_MAX) {
        local.sample(&[("volume", volume.as_str())], share);
    }
}

fn add_scores(out: &mut Exposition, mut volumes: Vec<(String, f64)>) {
    volumes.sort_by(|a, b| b.1.total_cmp(&a.1));
    let help = "Data Affinity Score of a volume, from 0 to 100; only the leader reports it.";
    let scores = out.gauge("tidewater_volume_affinity_score", help);
    for (volume, score) in volumes.into_iter().take(SERIES_MAX) {
        scores.sample(&[("volume", volume.as_str())], score);
    }
}

fn add_repository_checks(out: &mut Exposition, checks: &[tidewater_proto::rpc::RepositoryCheck]) {
    let help =
        "Unix time at which every undamaged backup in a repository was last known to be intact.";
    let verified = out.gauge("tidewater_backup_verified_timestamp_seconds", help);
    for check in checks.iter().filter(|check| check.verified_ms > 0) {
        let seconds = check.verified_ms / 1_000;
        verified.sample(&[("repository", check.location.as_str())], seconds as f64);
    }
    let help = "Backups in a repository that cannot be restored; only the leader reports them.";
    let damaged = out.gauge("tidewater_backups_damaged", help);
    for check in checks {
        let count = check.damaged.iter().map(|volume| f64::from(volume.count));
        let count = count.fold(0.0, |total, count| total + count);
        damaged.sample(&[("repository", check.location.as_str())], count);
    }
}

fn add_standbys(out: &mut Exposition, standbys: &[Standby]) {
    let help = "Standby volumes; 0 except on the leader.";
    out.gauge("tidewater_standbys", help).sample(&[], standbys.len() as f64);
    let help = "Standbys that are more than three intervals behind; 0 except on the leader.";
    let overdue = standbys.iter().filter(|standby| standby.overdue).count();
    out.gauge("tidewater_standbys_overdue", help).sample(&[], overdue as f64);
    let mut worst: Vec<_> = standbys.iter().collect();
    worst.sort_by_key(|standby| std::cmp::Reverse((standby.overdue, standby.lag_ms)));
    let help = "Age of the data in the 100 standbys furthest behind; only the leader reports it.";
    let lag = out.gauge("tidewater_standby_lag_seconds", help);
    for standby in worst.into_iter().take(SERIES_MAX) {
        lag.sample(&[("volume", standby.volume.as_str())], standby.lag_ms as f64 / 1e3);
    }
}

fn add_quotas(out: &mut Exposition, quotas: &[Quota]) {
    let mut gauge = |name, help, value: fn(&Quota) -> u64| {
        let family = out.gauge(name, help);
        for quota in quotas {
            let scope = if quota.prefix.is_empty() { "cluster" } else { "prefix" };
            family.sample(&[("scope", scope), ("prefix", &quota.prefix)], value(quota) as f64);
        }
    };
    let help = "A quota's cap on provisioned size; only the leader reports it.";
    gauge("tidewater_quota_limit_bytes", help, |quota| quota.limit_bytes);
    let help = "Provisioned size that counts against a quota; only the leader reports it.";
    gauge("tidewater_quota_provisioned_bytes", help, |quota| quota.provisioned_bytes);
}

fn add_limits(out: &mut Exposition, volumes: &[(String, VolumeLimits, Throttling)]) {
    let mut gauge = |name, help, value: fn(&VolumeLimits, &Throttling) -> Option<f64>| {
        let family = out.gauge(name, help);
        for (volume, limits, throttling) in volumes {
            if let Some(value) = value(limits, throttling) {
                family.sample(&[("volume", volume.as_str())], value);
            }
        }
    };
    let help = "A volume's IOPS limit; only the leader reports it.";
    gauge("tidewater_volume_limit_iops", help, |limits, _| Some(limits.iops? as f64));
    let help = "A volume's bandwidth limit; only the leader reports it.";
    gauge("tidewater_volume_limit_bytes_per_second", help, |limits, _| {
        Some(limits.bytes_per_second? as f64)
    });
    let help = "Part of the time in which requests wait for a limit; only the leader reports it.";
    gauge("tidewater_volume_throttled_ratio", help, |_, throttling| Some(throttling.ratio));
}
