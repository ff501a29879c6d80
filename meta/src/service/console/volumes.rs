//! Pages of volumes, and the details of one volume.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    ids::{ServerId, VolumeId},
    rpc,
};

use super::{Console, load_key, page::Page, targets};
use crate::{
    consensus::Reply,
    diagnosis::{Finding, Findings, checks::backups},
    health::standbys,
    service::{
        console::survey::{self, Stored},
        health::blocking,
        telemetry::volume_row,
        wire,
    },
    state::{ClusterState, outcome::Rejected, rows::VolumeRow},
    telemetry::Frame,
};

const COLUMNS: &[&str] = &[
    "name",
    "health",
    "size",
    "used",
    "replicas",
    "snapshots",
    "backup",
    "iops",
    "throughput",
    "p99",
];

/// The surveys that describe a volume.
struct Sources<'a> {
    console: &'a Console,
    state: &'a ClusterState,
    findings: &'a Findings,
    frame: Option<&'a Frame>,
    stored: &'a BTreeMap<VolumeId, Stored>,
}

impl Sources<'_> {
    fn stored(&self, id: VolumeId) -> Stored {
        self.stored.get(&id).copied().unwrap_or_default()
    }

    /// The volume's health in a few words. The leader words it, so that a search finds the text that the console shows.
    fn condition(&self, row: &VolumeRow) -> Cow<'static, str> {
        let lacks_replica =
            self.stored(row.id).replicas_up.is_some_and(|up| up < u32::from(row.replicas));
        Cow::Borrowed(match self.findings.worst_of(row.id) {
            // A silent server stays a member until the primary removes it, and only then is there a finding.
            None if lacks_replica => "replica down",
            None => "healthy",
            Some(Finding::SegmentDegraded | Finding::BaseDegraded) => "degraded",
            Some(Finding::SegmentInactive) => "I/O blocked",
            Some(Finding::BaseUnreadable) => "data unreadable",
            Some(Finding::NodeFull) => "server full",
            Some(Finding::SloViolated) => "SLO violated",
            Some(other) => return other.code().to_lowercase().replace('_', " ").into(),
        })
    }

    fn matches(&self, page: &Page, row: &VolumeRow) -> bool {
        let state = self.state;
        let condition = self.condition(row);
        let holders = state.attachments_of(row.id).map(|attachment| &attachment.holder);
        let holders = holders.flat_map(|holder| [holder.program.as_str(), holder.host.as_str()]);
        let marks = [
            (!state.master_id(row.id).is_empty()).then_some("encrypted"),
            state.jobs.live.contains(&row.id).then_some("restoring"),
        ];
        let texts = [row.name.as_str(), &condition].into_iter();
        page.matches(texts.chain(holders).chain(marks.into_iter().flatten()))
    }

    /// The sort key for any column but the name.
    fn key(&self, column: &str, id: VolumeId) -> Option<f64> {
        let state = self.state;
        match column {
            "health" => Some(i32::from(self.findings.severity_of(id)).into()),
            "size" => Some(state.volumes.get(&id)?.size_bytes as f64),
            "used" => Some(self.stored(id).used_bytes? as f64),
            "replicas" => {
                let configured = || Some(u32::from(state.volumes.get(&id)?.replicas));
                self.stored(id).replicas_up.or_else(configured).map(f64::from)
            }
            "snapshots" => Some(state.snapshots.of(id).count() as f64),
            "backup" => {
                let own = || Some(state.policies.backups.rows.get(&id)?.last.as_ref()?.snapshot_ms);
                Some(state.standby(id).map(standbys::data_ms).or_else(own)? as f64)
            }
            _ => load_key(column, self.frame?.volumes.get(&id).map(|v| v.load).unwrap_or_default()),
        }
    }

    fn summary(&self, row: &VolumeRow) -> rpc::VolumeSummary {
        let Console { consensus, predictor, .. } = self.console;
        let state = self.state;
        let id = row.id;
        let Stored { used_bytes, replicas_up } = self.stored(id);
        let affinity = predictor.volume_score(id);
        rpc::VolumeSummary {
            volume: Some(wire::volume(state, row)),
            severity: self.findings.severity_of(id).into(),
            code: self.findings.worst_of(id).map_or("", Finding::code).to_owned(),
            condition: self.condition(row).into_owned(),
            used_bytes,
            replicas_up,
            snapshots: state.snapshots.of(id).count() as u32,
            backup: backups::of(state, id, consensus.wall_ms()),
            standby: standbys::of(state, id, consensus.wall_ms()),
            load: self.frame.map(|frame| rpc::LoadRow { affinity, ..volume_row(frame, id, "") }),
        }
    }
}

pub(super) async fn search_volumes(
    console: &Arc<Console>,
    request: rpc::SearchVolumesRequest,
) -> Reply<rpc::VolumePage> {
    let rpc::SearchVolumesRequest { page, unhealthy, server } = request;
    let page = Page::new(&page.unwrap_or_default(), COLUMNS)?;
    console.consensus.linearized().await?;
    blocking(console, move |console| search(console, &page, unhealthy, server)).await
}

fn search(console: &Console, page: &Page, unhealthy: bool, server: u64) -> rpc::VolumePage {
    let (findings, _) = survey::health(console);
    let frame = survey::load(console);
    let stored = survey::stored(console);
    let state = &console.consensus.view().state;
    let sources =
        Sources { console, state, findings: &findings, frame: frame.as_deref(), stored: &stored };
    // A retired replica only awaits its deletion, and the server's count of replicas omits it too.
    let on_server: Option<BTreeSet<_>> = (server != 0).then(|| {
        state.replicated_on(ServerId(server)).map(|record| record.segment.volume).collect()
    });
    let matching = state.index.names.iter().filter(|&(_, id)| {
        (!unhealthy || findings.severity_of(*id) != rpc::Severity::Ok)
            && on_server.as_ref().is_none_or(|ids| ids.contains(id))
            && state.volumes.get(id).is_some_and(|row| sources.matches(page, row))
    });
    let (position, rows) = page.cut(matching.enumerate(), |&(rank, (_, &id))| match page.column {
        "name" => Some(rank as f64),
        column => sources.key(column, id),
    });
    let rows = rows.into_iter().filter_map(|(_, (_, id))| state.volumes.get(id));
    let volumes = rows.map(|row| sources.summary(row)).collect();
    rpc::VolumePage { position: Some(position), volumes }
}

pub(super) async fn get_volume_detail(
    console: &Arc<Console>,
    request: rpc::GetVolumeRequest,
) -> Reply<rpc::VolumeDetail> {
    console.consensus.linearized().await?;
    Ok(blocking(console, move |console| detail(console, &request.name)).await??)
}

fn detail(console: &Console, name: &str) -> Result<rpc::VolumeDetail, Rejected> {
    let unknown = || Rejected::UnknownVolume { name: name.to_owned() };
    let id = console.consensus.view().state.volume_named(name).ok_or_else(unknown)?.id;
    let findings = console.reviewer.review(Some(id));
    let frame = survey::load(console);
    let down = survey::servers_down(console);
    let state = &console.consensus.view().state;
    let row = state.volumes.get(&id).ok_or_else(unknown)?;
    let stored = BTreeMap::from([(id, Stored::of(console, state, id, &down))]);
    let sources =
        Sources { console, state, findings: &findings, frame: frame.as_deref(), stored: &stored };
    let schedule = state.snapshots.schedules.get(&id).map(|schedule| rpc::SnapshotSchedule {
        volume_id: id.0,
        volume: row.name.clone(),
        every_ms: schedule.every_ms,
        keep: schedule.keep,
    });
    Ok(rpc::VolumeDetail {
        summary: Some(sources.summary(row)),
        groups: findings.groups(),
        servers: shares(state, id, &down),
        schedule,
        slo: state.slo_of(id).map(targets),
    })
}

fn shares(state: &ClusterState, id: VolumeId, down: &BTreeSet<ServerId>) -> Vec<rpc::ServerShare> {
    let mut shares = BTreeMap::<ServerId, rpc::ServerShare>::new();
    for record in state.segments_of(id, 0) {
        shares.entry(record.primary_member().server).or_default().primaries += 1;
        for member in &record.members {
            shares.entry(member.server).or_default().members += 1;
        }
        for learner in &record.learners {
            shares.entry(learner.server).or_default().learners += 1;
        }
        for former in &record.former {
            shares.entry(former.server).or_default().former += 1;
        }
        for fragment in record.coding.locations() {
            shares.entry(fragment.server).or_default().fragments += 1;
        }
    }
    let located = |(server, share): (ServerId, rpc::ServerShare)| {
        let row = state.servers.get(&server);
        rpc::ServerShare {
            server: server.0,
            topology: row.map(|row| (&row.topology).into()),
            alive: row.is_some() && !down.contains(&server),
            ..share
        }
    };
    shares.into_iter().map(located).collect()
}
