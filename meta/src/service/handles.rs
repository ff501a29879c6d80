//! All handles of a meta node. Only the gRPC dispatch and start-up see this struct.

use std::sync::{Arc, Mutex};

use super::{
    console::{Console, survey::Surveys},
    logins::Links,
    shares::ShareCache,
};
use crate::{
    config::MetaConfig,
    consensus::Consensus,
    diagnosis::{Warnings, backup_failures::BackupFailures},
    issuer::Issuing,
    leader::{
        absence::AbsenceLeases,
        erasure::Usages,
        failover::Failover,
        health::{Reviewer, peers::Probed},
        jobs::Jobs,
        snapshot::Snapshotter,
        tiering::Tiering,
        webhooks::Deliveries,
    },
    predictor::Predictor,
    reports::{Clients, Fleet},
    telemetry::Telemetry,
};

/// Each handle owns one part of the node's state, and refers only to those listed before it.
pub(crate) struct Handles {
    pub(crate) config: Arc<MetaConfig>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) backup_failures: Arc<BackupFailures>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) issuing: Arc<Issuing>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) predictor: Arc<Predictor>,
    pub(crate) absence: Arc<Mutex<AbsenceLeases>>,
    pub(crate) coding: Arc<Usages>,
    pub(crate) failover: Failover,
    pub(crate) snapshotter: Arc<Snapshotter>,
    pub(crate) tiering: Tiering,
    pub(crate) jobs: Jobs,
    pub(crate) probed: Arc<Probed>,
    pub(crate) reviewer: Arc<Reviewer>,
    pub(crate) deliveries: Deliveries,
    pub(super) console: Arc<Console>,
    pub(super) links: Links,
    pub(super) shares: ShareCache,
    /// Held while revocation lists are merged and proposed.
    pub(super) publishing: tokio::sync::Mutex<()>,
    /// Held during each step of a host's removal.
    pub(super) removing: tokio::sync::Mutex<()>,
}

impl Handles {
    pub(crate) fn new(
        config: MetaConfig,
        consensus: Consensus,
        clients: Arc<Clients>,
        telemetry: Telemetry,
    ) -> Self {
        let consensus = Arc::new(consensus);
        let telemetry = Arc::new(telemetry);
        let fleet = Arc::new(Fleet::new(config.server_dead_after_ms, consensus.now()));
        let (warnings, predictor, coding, probed) = Default::default();
        let backup_failures = Arc::default();
        let jobs = Jobs::new(
            Arc::clone(&consensus),
            Arc::clone(&fleet),
            Arc::clone(&telemetry),
            Arc::clone(&coding),
        );
        let reviewer = Arc::new(Reviewer {
            consensus: Arc::clone(&consensus),
            fleet: Arc::clone(&fleet),
            clients: Arc::clone(&clients),
            telemetry: Arc::clone(&telemetry),
            warnings: Arc::clone(&warnings),
            backup_failures: Arc::clone(&backup_failures),
            probed: Arc::clone(&probed),
            prefers_redundancy: config.prefer_redundancy,
        });
        let console = Arc::new(Console {
            surveys: Surveys::default(),
            consensus: Arc::clone(&consensus),
            fleet: Arc::clone(&fleet),
            telemetry: Arc::clone(&telemetry),
            predictor: Arc::clone(&predictor),
            reviewer: Arc::clone(&reviewer),
        });
        Self {
            issuing: Arc::new(Issuing::new(&config)),
            config: Arc::new(config),
            clients,
            fleet,
            warnings,
            backup_failures,
            consensus,
            telemetry,
            predictor,
            absence: Arc::default(),
            coding,
            failover: Failover::default(),
            snapshotter: Arc::default(),
            tiering: Tiering::default(),
            jobs,
            probed,
            reviewer,
            deliveries: Deliveries::default(),
            console,
            links: Links::default(),
            shares: ShareCache::default(),
            publishing: tokio::sync::Mutex::default(),
            removing: tokio::sync::Mutex::default(),
        }
    }
}
