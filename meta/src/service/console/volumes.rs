//! Pages of volumes, and the details of one volume.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    health::Findings,
    ids::{ServerId, VolumeId},
    rpc,
};

use super::{load_key, page::Page, targets};
use crate::{
    consensus::failure::Failure,
    diagnosis::findings::volumes_on,
    health::backups,
    leader::health::review,
    node::Node,
    service::{
        console::survey::{self, Stored},
        health::blocking,
        telemetry::volume_row,
        wire,
    },
    state::{State, outcome::Rejected, rows::VolumeRow},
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
    node: &'a Node,
    state: &'a State,
    findings: &'a Findings,
    frame: Option<&'a Frame>,
    stored: &'a BTreeMap<VolumeId, Stored>,
}

impl Sources<'_> {
    fn stored(&self, id: VolumeId) -> Stored {
        self.stored.get(&id).copied().unwrap_or_default()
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
            "backup" => Some(state.backups.rows.get(&id)?.last.as_ref()?.snapshot_ms as f64),
            _ => load_key(column, self.frame?.volumes.get(&id).map(|v| v.load).unwrap_or_default()),
        }
    }

    fn summary(&self, row: &VolumeRow) -> rpc::VolumeSummary {
        let (node, state, id) = (self.node, self.state, row.id);
        let Stored { used_bytes, replicas_up } = self.stored(id);
        let affinity = node.predictor.volume_score(id);
        rpc::VolumeSummary {
            volume: Some(wire::volume(state, row)),
            severity: self.findings.severity_of(id).into(),
            code: self.findings.code_of(id).unwrap_or_default().to_owned(),
            used_bytes,
            replicas_up,
            snapshots: state.snapshots.of(id).count() as u32,
            backup: state.backups.rows.get(&id).map(|row| backups::status(row, node.wall_ms())),
            load: self.frame.map(|frame| rpc::LoadRow { affinity, ..volume_row(frame, id, "") }),
        }
    }
}

pub(super) async fn search_volumes(
    node: &Arc<Node>,
    request: rpc::SearchVolumesRequest,
) -> Result<rpc::VolumePage, Failure> {
    let rpc::SearchVolumesRequest { page, unhealthy, server } = request;
    let page = Page::new(&page.unwrap_or_default(), COLUMNS)?;
    node.linearized().await?;
    blocking(node, move |node| search(node, &page, unhealthy, server)).await
}

fn search(node: &Node, page: &Page, unhealthy: bool, server: u64) -> rpc::VolumePage {
    let ((findings, _), frame) = (survey::health(node), survey::load(node));
    let stored = survey::stored(node);
    let state = &node.live.read().state;
    let sources =
        Sources { node, state, findings: &findings, frame: frame.as_deref(), stored: &stored };
    let on_server = (server != 0).then(|| volumes_on(state, ServerId(server)));
    let matching = state.index.names.iter().filter(|&(name, &id)| {
        let programs = std::iter::once(id).flat_map(|id| state.attachments_of(id));
        let programs = programs.map(|attachment| attachment.holder.program.as_str());
        (!unhealthy || findings.severity_of(id) != rpc::Severity::Ok)
            && on_server.as_ref().is_none_or(|ids| ids.binary_search(&id).is_ok())
            && page.matches(std::iter::once(name.as_str()).chain(programs))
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
    node: &Arc<Node>,
    request: rpc::GetVolumeRequest,
) -> Result<rpc::VolumeDetail, Failure> {
    node.linearized().await?;
    Ok(blocking(node, move |node| detail(node, &request.name)).await??)
}

fn detail(node: &Node, name: &str) -> Result<rpc::VolumeDetail, Rejected> {
    let unknown = || Rejected::UnknownVolume { name: name.to_owned() };
    let id = node.live.read().state.volume_named(name).ok_or_else(unknown)?.id;
    let (findings, frame) = (review(node, Some(id)), survey::load(node));
    let down = survey::servers_down(node);
    let state = &node.live.read().state;
    let row = state.volumes.get(&id).ok_or_else(unknown)?;
    let stored = BTreeMap::from([(id, Stored::of(node, state, id, &down))]);
    let sources =
        Sources { node, state, findings: &findings, frame: frame.as_deref(), stored: &stored };
    let schedule = state.snapshots.schedules.get(&id).map(|schedule| rpc::SnapshotSchedule {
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

fn shares(state: &State, id: VolumeId, down: &BTreeSet<ServerId>) -> Vec<rpc::ServerShare> {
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
