//! Describes the chunkservers, for their listing and for the findings about them.

use tidewater_proto::{rpc, tiering::TIERS};

use crate::{
    consensus::Consensus,
    fleet::{Liveness, assess},
    reports::Fleet,
    schedule::roster,
    state::rows::{Device, Topology},
};

pub(crate) fn describe(consensus: &Consensus, fleet: &Fleet) -> Vec<rpc::Server> {
    let now = consensus.now();
    let view = consensus.view();
    let overview = fleet.overview();
    let servers = view.state.servers.iter().map(|(&id, row)| {
        let status = assess(row, &overview.detector, now);
        let load = view.state.index.load(id);
        let disks = overview.detector.beat(id).map_or_else(
            || {
                let recorded = view.state.monitoring.inventory.processes.get(&id.to_string());
                recorded.iter().flat_map(|entry| &entry.disks).map(Into::into).collect()
            },
            |beat| beat.health.disks.clone(),
        );
        rpc::Server {
            address: Some((&row.address).into()),
            topology: Some((&row.topology).into()),
            devices: roster::devices(row, &overview).iter().map(device).collect(),
            run: row.run.0,
            alive: status.liveness == Liveness::Alive,
            cordoned: row.cordoned,
            draining: row.draining,
            slow: status.speed.is_slow(),
            low_on_space: status.disks.is_low,
            segments: load.copies,
            primaries: load.primaries,
            fragments: view.state.index.erasure.count(id).all,
            disks,
        }
    });
    servers.collect()
}

fn device(d: &Device) -> rpc::Device {
    rpc::Device {
        name: d.name.clone(),
        tier: TIERS[d.tier as usize].into(),
        capacity_bytes: d.capacity_bytes,
        used_bytes: d.used_bytes,
        failed: d.failed,
    }
}

impl From<&Topology> for rpc::Topology {
    fn from(t: &Topology) -> Self {
        Self {
            region: t.region.clone(),
            zone: t.zone.clone(),
            rack: t.rack.clone(),
            host: t.host.clone(),
        }
    }
}
