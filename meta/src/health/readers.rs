#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The host that reads each volume, the host that will read it next, and their distances from the servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidewater_predict::balancer::{Arrival, SAME_HOST_MICROS, is_nearer};
use tidewater_proto::ids::{ServerId, VolumeId};

use crate::state::{
    ClusterState,
    predict::Mode,
    rows::{AttachMode, AttachState, AttachmentRow, Holder, Topology},
};

/// The round-trip times in microseconds that labels imply. A measurement can only raise them, except on the same host.
const SAME_RACK: u32 = 150;
const SAME_ZONE: u32 = 300;
const OTHER_ZONE: u32 = 1_000;
const OTHER_REGION: u32 = 20_000;
/// The program under which Tidewater's own commands attach. With a program's certificate, it prefixes the instance.
const TOOL: &str = "tidewater";

/// A client host.
#[derive(Debug)]
pub(crate) struct Location {
    /// In lower case.
    pub(crate) host: String,
    /// The round-trip time to each server, in microseconds.
    distances: BTreeMap<ServerId, u32>,
    /// The shortest and the longest of these round-trip times.
    range: [u32; 2],
    /// The servers whose round-trip time is a measurement. Labels imply the others.
    measured: BTreeSet<ServerId>,
}

impl Location {
    /// A server that has just registered counts as the farthest.
    pub(crate) fn distance(&self, server: ServerId) -> u32 {
        self.distances.get(&server).copied().unwrap_or(self.range[1])
    }

    pub(crate) fn is_measured(&self, server: ServerId) -> bool {
        self.measured.contains(&server)
    }

    /// Whether some servers are nearer than others.
    pub(crate) fn has_preference(&self) -> bool {
        is_nearer(self.range[0], self.range[1])
    }

    /// Whether the share of local reads is defined: some servers are nearer than others, or all are on this host.
    pub(crate) fn has_local_servers(&self) -> bool {
        self.has_preference() || self.range[0] == SAME_HOST_MICROS
    }

    /// Whether `server` runs on this host.
    pub(crate) fn runs(&self, server: ServerId) -> bool {
        self.distances.get(&server) == Some(&SAME_HOST_MICROS)
    }

    /// Whether no other server is nearer than `server`.
    pub(crate) fn is_local(&self, server: ServerId) -> bool {
        !is_nearer(self.range[0], self.distance(server))
    }
}

/// A volume's only reading host. The host is remembered after a detach, because the program is likely to return.
#[derive(Clone, Debug)]
pub(crate) struct Reader {
    pub(crate) location: Arc<Location>,
    /// The host to which the program is about to move, or would fail over.
    pub(crate) next: Option<(Arrival, Arc<Location>)>,
    /// The Unix time at which the program came to this host.
    pub(crate) since_ms: u64,
    /// The Unix time of the last attach, move or announcement.
    pub(crate) changed_ms: u64,
    /// Whether the planner brings the volume near to these hosts.
    pub(crate) is_followed: bool,
    /// Whether the program holds the exclusive lock of this very volume. See [`lock_host`].
    pub(crate) holds_lock: bool,
    /// The volume that the program has attached: this one, or the only clone through which this one is read.
    attached: VolumeId,
}

impl Reader {
    /// The present host, and the next one if it is known.
    pub(crate) fn locations(&self) -> impl Iterator<Item = &Arc<Location>> {
        std::iter::once(&self.location).chain(self.next.iter().map(|(_, location)| location))
    }
}

/// Information about hosts that is not in the replicated state.
pub(crate) struct Observations<'a> {
    pub(crate) wall_ms: u64,
    /// The measured round-trip times from the machine with this name.
    pub(crate) round_trips: &'a dyn Fn(&str) -> BTreeMap<ServerId, Duration>,
    /// The location of the first standby of each supervised program's volumes.
    pub(crate) standbys: BTreeMap<VolumeId, Topology>,
}

/// The reader of each volume. A volume has no entry if it has several readers, or has had none since this node started.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    volumes: BTreeMap<VolumeId, Reader>,
    /// The state's hash, the version of the round trips, and the standbys at the last [`Self::refreshed`].
    inputs: Option<(u64, u64, BTreeMap<VolumeId, Topology>)>,
}

impl Readers {
    pub(crate) fn get(&self, volume: VolumeId) -> Option<&Reader> {
        self.volumes.get(&volume)
    }

    /// The volumes that the planner follows, and for which the choice of a server matters.
    pub(crate) fn followed(&self) -> impl Iterator<Item = (VolumeId, &Reader)> {
        let matters = |reader: &Reader| {
            reader.is_followed && reader.locations().any(|location| location.has_preference())
        };
        self.volumes
            .iter()
            .filter(move |(_, reader)| matters(reader))
            .map(|(&id, reader)| (id, reader))
    }

    /// Whether moving the volume's data from `from` to `to` would work against the planner's moves towards a reader.
    pub(crate) fn moves_away(&self, volume: VolumeId, from: ServerId, to: ServerId) -> bool {
        let reader = self.get(volume).filter(|reader| reader.is_followed);
        reader.is_some_and(|reader| {
            reader.locations().any(|at| is_nearer(at.distance(from), at.distance(to)))
        })
    }

    /// Whether `server` runs on the host that holds the volume's lock, and the planner brings the primaries there.
    pub(crate) fn claims(&self, volume: VolumeId, server: ServerId) -> bool {
        self.get(volume).is_some_and(|r| r.is_followed && r.holds_lock && r.location.runs(server))
    }

    /// Whether `server` is near to the volume's next host, and so should have the working set on flash.
    pub(crate) fn is_awaited(&self, volume: VolumeId, server: ServerId) -> bool {
        let next = self.get(volume).filter(|r| r.is_followed).and_then(|r| r.next.as_ref());
        next.is_some_and(|(_, at)| is_nearer(at.distance(server), at.range[1]))
    }

    /// Like [`Self::updated`], which visits every attachment, but returns `None` if no input has changed.
    pub(crate) fn refreshed(
        &self,
        state: &ClusterState,
        seen: &Observations<'_>,
        round_trips_version: u64,
    ) -> Option<Self> {
        let inputs = Some((state.hash(), round_trips_version, seen.standbys.clone()));
        (inputs != self.inputs).then(|| Self { inputs, ..self.updated(state, seen) })
    }

    /// Like [`Self::updated`], with the standbys of the last [`Self::refreshed`].
    pub(crate) fn caught_up(
        &self,
        state: &ClusterState,
        wall_ms: u64,
        round_trips: &dyn Fn(&str) -> BTreeMap<ServerId, Duration>,
    ) -> Self {
        let standbys =
            self.inputs.as_ref().map(|(_, _, standbys)| standbys.clone()).unwrap_or_default();
        self.updated(state, &Observations { wall_ms, round_trips, standbys })
    }

    /// The readers after the changes in `state`.
    pub(crate) fn updated(&self, state: &ClusterState, seen: &Observations<'_>) -> Self {
        let mut attachments = BTreeMap::<VolumeId, Vec<&AttachmentRow>>::new();
        let rows = state.attachments.values();
        for row in rows.filter(|row| !row.is_probe() && !row.is_incoming() && !is_job_writer(row)) {
            // A clone's reader also reads its ancestors.
            let ancestors = state.snapshots.ancestors(row.volume).map(|key| key.volume);
            for volume in ancestors.chain([row.volume]) {
                attachments.entry(volume).or_default().push(row);
            }
        }
        for &volume in self.volumes.keys().filter(|id| state.volumes.contains(id)) {
            attachments.entry(volume).or_default();
        }
        let plans = state.predict_settings().mode != Mode::Off;
        let mut locator = Locator::new(state, seen);
        let reader = |(volume, rows): (VolumeId, Vec<&AttachmentRow>)| {
            let earlier = self.get(volume);
            let live = rows.iter().filter(|row| row.snapshot == 0);
            let hosts: BTreeSet<_> = live.clone().map(|row| host_of(&row.holder)).collect();
            let all: BTreeSet<_> = rows.iter().map(|row| host_of(&row.holder)).collect();
            // One further host may read snapshots, as a backup does.
            if hosts.len() > 1 || all.len() > 1 + hosts.len() {
                return None;
            }
            let volumes: BTreeSet<_> = live.clone().map(|row| row.volume).collect();
            let attached = match volumes.first() {
                Some(&only) if volumes.len() == 1 => only,
                Some(_) => volume,
                None => earlier?.attached,
            };
            let newest = live.max_by_key(|row| row.created_ms);
            let location = match newest {
                Some(row) => locator.locate(&host_of(&row.holder)),
                None => locator.relocate(&earlier?.location),
            };
            let attached_ms = newest.map_or(0, |row| row.created_ms);
            let since_ms = match earlier {
                Some(earlier) if earlier.location.host == location.host => earlier.since_ms,
                Some(_) => seen.wall_ms,
                None => attached_ms,
            };
            let announced = state.handover(attached).map(|h| (Arrival::Announced, &h.host));
            let standby = seen.standbys.get(&attached).map(|at| (Arrival::Standby, &at.host));
            let next = announced.or(standby).map(|(arrival, host)| (arrival, locator.locate(host)));
            let next = next.filter(|(_, at)| at.host != location.host);
            let name = |next: &Option<(Arrival, Arc<Location>)>| {
                next.as_ref().map(|(arrival, at)| (*arrival, at.host.clone()))
            };
            let changed_ms = match earlier {
                Some(earlier) if name(&earlier.next) != name(&next) => seen.wall_ms,
                _ => earlier.map_or(0, |e| e.changed_ms).max(since_ms).max(attached_ms),
            };
            let is_followed =
                plans && [volume, attached].iter().all(|&id| !state.standing(id).stays);
            let holds_lock = lock_host(state, volume).is_some();
            let reader =
                Reader { location, next, since_ms, changed_ms, is_followed, holds_lock, attached };
            Some((volume, reader))
        };
        Self { volumes: attachments.into_iter().filter_map(reader).collect(), inputs: None }
    }
}

/// The host of the program that holds the volume's exclusive lock. `None` until the attach has finished, and while a job
/// such as an import or a restore writes to the volume.
pub(crate) fn lock_host(state: &ClusterState, volume: VolumeId) -> Option<String> {
    let row = state.lock_holder(volume).filter(|row| row.state == AttachState::Ready)?;
    let has_job = state.jobs.rows.contains(&volume) || state.jobs.live.contains(&volume);
    (!has_job && !is_job_writer(row)).then(|| host_of(&row.holder))
}

/// Whether a job writes through this attachment, which then does not show where the program runs. The names identify the
/// job, because most jobs attach before they are recorded.
fn is_job_writer(row: &AttachmentRow) -> bool {
    let (program, instance) = row.holder.own_names();
    let is_tool = program == TOOL || instance.split_once(':').is_some_and(|(tool, _)| tool == TOOL);
    is_tool && row.mode != AttachMode::ReadOnly
}

fn host_of(holder: &Holder) -> String {
    let Topology { region, zone, rack, host } = &holder.topology;
    let name = [host, &holder.host].into_iter().find(|name| !name.is_empty());
    // An agent of the library may have no host name. Such agents in different zones must not share their labels.
    name.cloned().unwrap_or_else(|| format!("{region}/{zone}/{rack}")).to_ascii_lowercase()
}

/// Whether two names are equal, or one is the other without its domain.
pub(crate) fn is_same_host(a: &str, b: &str) -> bool {
    let begins = |long: &str, short| {
        long.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case(short))
    };
    !a.is_empty() && (a.eq_ignore_ascii_case(b) || begins(a, b) || begins(b, a))
}

/// Finds the distances of a host from its name.
struct Locator<'a> {
    state: &'a ClusterState,
    seen: &'a Observations<'a>,
    /// The labels of each known host, merged from the servers, agents and clients on it.
    labels: BTreeMap<String, Topology>,
    /// By host: the name under which its clients report round trips.
    machines: BTreeMap<String, &'a str>,
    located: BTreeMap<String, Arc<Location>>,
}

impl<'a> Locator<'a> {
    fn new(state: &'a ClusterState, seen: &'a Observations<'a>) -> Self {
        let mut labels = BTreeMap::<String, Topology>::new();
        let mut machines = BTreeMap::new();
        let mut learn = |host: String, topology: &Topology| {
            let Topology { region, zone, rack, .. } = labels.entry(host).or_default();
            for (known, label) in
                [(region, &topology.region), (zone, &topology.zone), (rack, &topology.rack)]
            {
                if known.is_empty() {
                    known.clone_from(label);
                }
            }
        };
        let servers = state.servers.values().map(|row| &row.topology);
        for topology in servers.chain(seen.standbys.values()) {
            learn(topology.host.to_ascii_lowercase(), topology);
        }
        for AttachmentRow { holder, .. } in state.attachments.values() {
            learn(host_of(holder), &holder.topology);
            machines.insert(host_of(holder), holder.host.as_str());
        }
        Self { state, seen, labels, machines, located: BTreeMap::new() }
    }

    /// Like [`Self::locate`], but keeps the distances of a host of which nothing is known any longer.
    fn relocate(&mut self, earlier: &Arc<Location>) -> Arc<Location> {
        if self.machines.contains_key(&earlier.host) {
            self.locate(&earlier.host)
        } else {
            Arc::clone(earlier)
        }
    }

    fn locate(&mut self, host: &str) -> Arc<Location> {
        let mut host = host.to_ascii_lowercase();
        // An announcement may name the machine instead of its topology host.
        if !self.labels.contains_key(&host)
            && let Some((label, _)) =
                self.machines.iter().find(|(_, name)| name.eq_ignore_ascii_case(&host))
        {
            host.clone_from(label);
        }
        let locate = |host: &String| {
            let own =
                self.state.servers.values().find(|row| is_same_host(&row.topology.host, host));
            let name =
                own.map_or_else(|| host.clone(), |row| row.topology.host.to_ascii_lowercase());
            let labels = self.labels.get(&name).cloned().unwrap_or_default();
            let measured =
                (self.seen.round_trips)(self.machines.get(host).unwrap_or(&host.as_str()));
            let micros =
                |id: &ServerId| Some(measured.get(id)?.as_micros().try_into().unwrap_or(u32::MAX));
            let servers =
                || self.state.servers.values().map(|row| (row, implied(&labels, &row.topology)));
            // A server that has not been measured must not look nearer than those with the same labels.
            let mut longest = BTreeMap::new();
            for (row, least) in servers() {
                let known = longest.entry(least).or_insert(least);
                *known = micros(&row.id).unwrap_or(0).max(*known);
            }
            let distances = servers().map(|(row, least)| {
                let distance = micros(&row.id).unwrap_or(longest[&least]).max(least);
                let is_own = is_same_host(&row.topology.host, host);
                (row.id, if is_own { SAME_HOST_MICROS } else { distance })
            });
            let distances: BTreeMap<_, _> = distances.collect();
            let range = [distances.values().min(), distances.values().max()]
                .map(|d| d.copied().unwrap_or(0));
            let measured = distances.keys().copied().filter(|id| micros(id) == Some(distances[id]));
            let measured = measured.collect();
            Arc::new(Location { host: host.clone(), distances, range, measured })
        };
        Arc::clone(self.located.entry(host).or_insert_with_key(locate))
    }
}

/// The round-trip time between two different hosts with these labels. A missing label implies nothing.
fn implied(a: &Topology, b: &Topology) -> u32 {
    let differ = |a: &String, b: &String| !a.is_empty() && !b.is_empty() && a != b;
    if differ(&a.region, &b.region) {
        OTHER_REGION
    } else if differ(&a.zone, &b.zone) {
        OTHER_ZONE
    } else if !a.rack.is_empty() && a.rack == b.rack {
        SAME_RACK
    } else {
        SAME_ZONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn readers_are_located_once_per_change_of_an_input() {
        let mut state = World::new(1).state;
        let mut readers = Readers::default();
        let mut count = |state: &ClusterState, version, standbys: &[VolumeId]| {
            let standbys = standbys.iter().map(|&id| (id, Topology::default())).collect();
            let seen = Observations { wall_ms: 0, round_trips: &|_| BTreeMap::new(), standbys };
            (0..3)
                .filter_map(|_| readers.refreshed(state, &seen, version).map(|new| readers = new))
                .count()
        };
        assert_eq!(count(&state, 0, &[]), 1);
        state.drain_changes();
        assert_eq!(
            [count(&state, 0, &[]), count(&state, 1, &[]), count(&state, 1, &[VolumeId(1)])],
            [1; 3]
        );
    }
}
