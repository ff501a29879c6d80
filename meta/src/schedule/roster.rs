#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Queries that combine the registered chunkservers with their latest heartbeats.

use std::collections::BTreeSet;

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord, SetChange},
};

use crate::{
    fleet::{
        Detector, Heartbeat, Liveness, Millis, ServerStatus, Statuses, assess, paths::PathVerdict,
        restarts,
    },
    health::headroom::Heat,
    schedule::{
        Overview,
        connected::Connected,
        erasure::status::awaits_rebuild,
        local_primary, partition,
        placement::{self, Candidate, Needs, NoPlacement},
        repair::write_room,
        steering::steer,
    },
    state::{
        ClusterState,
        apply::sets::floor,
        rows::{Device, ServerRow, VolumeRow},
    },
};

/// How long a heartbeat shows which peers its server hears. It is shorter than a primary's wait when all its members are
/// silent, so that members that have died together cannot depose the survivor, however long `server-dead-after` is.
const HEARING_TTL: Millis = 1_000;
/// The space that a server leaves on a file system for its catalog.
const CATALOG_BYTES: u64 = 64 << 20;

/// The server's devices from its latest heartbeat, falling back to the stored row.
pub(crate) fn devices<'a>(row: &'a ServerRow, overview: &'a Overview) -> &'a [Device] {
    overview
        .detector
        .beat(row.id)
        .filter(|beat| !beat.devices.is_empty())
        .map_or(&row.devices, |b| &b.devices)
}

/// Servers eligible for a new replica: not cordoned, dead or isolated, and with a heartbeat in this term. Suspect
/// servers are included, so that a brief overload does not fail a write for lack of servers.
pub(crate) fn candidates(state: &ClusterState, overview: &Overview, now: Millis) -> Vec<Candidate> {
    select(state, overview, now, |row, status| !row.cordoned && status.is_usable())
}

/// The [`candidates`] for a repair or a drain, which must not count on space that other programs have taken.
pub(crate) fn spares(state: &ClusterState, overview: &Overview, now: Millis) -> Vec<Candidate> {
    within_file_systems(candidates(state, overview, now), overview)
}

/// The servers that have ample room for their replicas to grow, even if they are cordoned.
pub(super) fn with_ample_room(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
) -> BTreeSet<ServerId> {
    let all = within_file_systems(select(state, overview, now, |_, _| true), overview);
    all.into_iter().filter(write_room::is_ample).map(|candidate| candidate.server).collect()
}

/// Deducts the capacity that nearly full file systems cannot provide.
pub(crate) fn within_file_systems(
    mut spares: Vec<Candidate>,
    overview: &Overview,
) -> Vec<Candidate> {
    for spare in &mut spares {
        let Some(beat) = overview.detector.beat(spare.server) else { continue };
        for device in &beat.devices {
            let missing = unavailable_bytes(device, beat);
            spare.free_bytes = spare.free_bytes.saturating_sub(missing);
            spare.capacity_bytes = spare.capacity_bytes.saturating_sub(missing);
        }
    }
    spares
}

/// The unused capacity of a device that its file system cannot provide.
fn unavailable_bytes(device: &Device, beat: &Heartbeat) -> u64 {
    let unused = device.capacity_bytes.saturating_sub(device.used_bytes);
    let low = beat.health.low_file_systems.iter().find(|low| low.device == device.name);
    low.map_or(0, |low| unused.saturating_sub(low.free_bytes.saturating_sub(CATALOG_BYTES)))
}

/// Returns the bytes on a device, and the bytes that the server's other devices can take.
pub(crate) fn drain_space(
    state: &ClusterState,
    detector: &Detector,
    server: ServerId,
    name: &str,
) -> (u64, u64) {
    let mut used = 0;
    let mut free = 0_u64;
    let Some(beat) = detector.beat(server) else { return (used, free) };
    for device in beat.devices.iter().filter(|device| !device.failed) {
        if device.name == name {
            used = device.used_bytes;
        } else if !state.is_draining(server, &device.name) {
            let unused = device.capacity_bytes.saturating_sub(device.used_bytes);
            free = free.saturating_add(unused - unavailable_bytes(device, beat));
        }
    }
    (used, free)
}

/// Why the drain of a device cannot finish, if it lacks space.
pub(crate) fn drain_obstacle(
    state: &ClusterState,
    detector: &Detector,
    server: ServerId,
    name: &str,
) -> Option<String> {
    let (used, free) = drain_space(state, detector, server, name);
    (used > free)
        .then(|| format!("device {name:?} cannot drain, because the other devices lack space"))
}

/// The placements that have been decided, but that the state does not show yet.
pub(super) fn placing<'a>(
    state: &'a ClusterState,
    overview: &'a Overview,
) -> impl Iterator<Item = (&'a SegmentId, &'a Vec<ServerId>)> {
    overview.reservations.placing.iter().filter(|(segment, _)| state.segment(**segment).is_none())
}

/// The [`candidates`] for a new segment. They count the placements in flight, and have been reached by a probe.
fn candidates_to_place(state: &ClusterState, overview: &Overview, now: Millis) -> Vec<Candidate> {
    let mut usable = select(state, overview, now, |row, status| {
        !row.cordoned && status.is_usable() && !status.reach.is_unprobed
    });
    for (_, servers) in placing(state, overview) {
        for candidate in usable.iter_mut().filter(|c| servers.contains(&c.server)) {
            candidate.copies.copies += 1;
            candidate.copies.primaries += u32::from(servers[0] == candidate.server);
        }
    }
    usable
}

/// The servers that would be [`candidates`] if all were up.
pub(crate) fn if_all_were_up(state: &ClusterState, overview: &Overview) -> Vec<Candidate> {
    select(state, overview, overview.detector.heartbeats.last_tick(), |row, _| !row.cordoned)
}

/// Builds a candidate for each server that `keep` accepts. Failed devices add no capacity.
pub(super) fn select(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    keep: impl Fn(&ServerRow, &ServerStatus) -> bool,
) -> Vec<Candidate> {
    let all = state.servers.values().map(|row| (row, assess(row, &overview.detector, now)));
    let reserved = state.reserved_bytes();
    all.filter(|(row, status)| keep(row, status))
        .map(|(row, status)| {
            let sum = |of: fn(&Device) -> u64| {
                let working = devices(row, overview).iter().filter(|device| !device.failed);
                working.map(of).fold(0, u64::saturating_add)
            };
            let load = overview.detector.beat(row.id).map_or(0.0, |beat| beat.load);
            Candidate {
                server: row.id,
                topology: row.topology.clone(),
                free_bytes: sum(|d| d.capacity_bytes.saturating_sub(d.used_bytes))
                    .saturating_sub(reserved.get(&row.id).copied().unwrap_or_default()),
                capacity_bytes: sum(|d| d.capacity_bytes),
                copies: state.index.load(row.id),
                load_percent: (load.clamp(0.0, 1.0) * 100.0) as u32,
                heat: Heat::Cool,
                primary_heat: Heat::Cool,
                filling: overview.forecasts.space.filling.contains(&row.id),
                slow: status.speed.is_slow(),
                unstable: status.probation.is_unstable(),
                low: status.disks.is_low,
            }
        })
        .collect()
}

/// Why a segment cannot be placed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unplaced {
    /// There are not enough servers with room.
    #[error(transparent)]
    NoRoom(NoPlacement),
    /// Enough servers have space, but some of them are down or still starting.
    #[error("{0}; other servers are down")]
    ServersDown(NoPlacement),
}

/// Chooses servers for a new segment. With `full`, all `replicas` are required. Otherwise the set may be as
/// small as its floor, and suspect servers are excluded because such a set cannot lose a member.
pub(crate) fn place(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    segment: SegmentId,
    replicas: u8,
    full: bool,
    by_load: bool,
) -> Result<Vec<ServerId>, Unplaced> {
    let least = if full { replicas } else { floor(replicas) };
    let range = (least.into(), replicas.into());
    let needs = Needs::of(state);
    let mut up = candidates_to_place(state, overview, now);
    if !full {
        let servers = Statuses::of_all(state, &overview.detector, now);
        up.retain(|candidate| servers[candidate.server].liveness == Liveness::Alive);
    }
    steer(state, overview, segment, &mut up, by_load);
    let connected = Connected { state, detector: &overview.detector, volume: segment.volume };
    let pick = |needs| {
        connected.pick(&up, range, needs).map_err(|none| {
            let if_all_were_up =
                placement::pick_enough(&if_all_were_up(state, overview), range, needs);
            if_all_were_up.map_or(Unplaced::NoRoom(none), |_| Unplaced::ServersDown(none))
        })
    };
    match pick(needs) {
        // As a last resort, a segment starts on nearly full servers, so that file system metadata can use their reserve.
        Err(full @ Unplaced::NoRoom(_)) => {
            pick(Needs { bytes: CHUNK_BYTES, ..needs }).or(Err(full))
        }
        picked => picked,
    }
}

/// Whether `server` may finish a graceful shutdown. Each of its segments with another live member must either
/// be served without it, or be at its floor with no replacement about to join. Nor may a base need the
/// server's fragment while a rebuild is about to restore another.
pub(crate) fn can_do_without(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    server: ServerId,
) -> bool {
    let servers = Statuses::of_all(state, &overview.detector, now);
    let is_settled = |record: &SegmentRecord| {
        let above_floor = record.members.len() > usize::from(record.floor);
        let mut members = record.members.iter();
        record.is_active()
            && record.primary_member().server != server
            && !(above_floor && members.any(|m| m.server == server))
    };
    // The set is at its floor, but a live learner will soon allow this server to leave.
    let is_replaced_soon = |record: &SegmentRecord| {
        record.members.len() <= usize::from(record.floor)
            && record.members.iter().any(|m| m.server == server)
            && record
                .joining()
                .any(|l| l.server != server && servers[l.server].liveness == Liveness::Alive)
    };
    let has_others = |record: &SegmentRecord| {
        record.members.iter().any(|m| !servers[m.server].liveness.is_dead())
    };
    let mut records = state.index.on_server(server).filter_map(|segment| state.segment(segment));
    records.all(|record| !is_replaced_soon(record) && (is_settled(record) || !has_others(record)))
        && !awaits_rebuild(state, server, |other| !servers[other].liveness.is_dead())
}

/// Requests probes between the primary and a silent replica that the primary wants to remove. Must precede [`judge`].
pub(crate) fn note_silence(
    overview: &mut Overview,
    now: Millis,
    record: &SegmentRecord,
    silent: ReplicaId,
) {
    if let Some(other) = record.copies().find(|other| other.replica == silent) {
        overview.detector.paths.note_wait(record.primary_member().server, other.server, now);
    }
}

/// Decides on a primary's request to remove a replica that does not respond. Returns `None` if the member stays for now.
///
/// A member that keeps sending heartbeats is removed only once probes have shown that the network is not at fault.
/// Otherwise the primary may be the one that has to go, which repair decides. Without probes, [`partition::judge`] does.
pub(crate) fn judge(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    record: &SegmentRecord,
    silent: ReplicaId,
) -> Option<SetChange> {
    let detector = &overview.detector;
    let rows = record.members.iter().filter_map(|member| state.servers.get(&member.server));
    let servers = Statuses(rows.map(|row| (row.id, assess(row, detector, now))).collect());
    let are_dead = |server: ServerId| servers[server].liveness.is_dead();
    let is_kept = |m: &Member| restarts::keeps(&servers, record, m.server, now);
    if record.member(silent).is_some_and(is_kept) {
        return None;
    }
    let primary = record.primary_member().server;
    let alive = record.member(silent).filter(|m| match servers[m.server].liveness {
        Liveness::Alive => true,
        // A suspect member behind a broken path counts as alive, so that one late heartbeat does not decide which side
        // keeps the segment.
        Liveness::Suspect => !detector.paths.picture().works(primary, m.server),
        Liveness::Leaving | Liveness::Dead { .. } => false,
    });
    let verdict = alive.map(|member| detector.paths.verdict(primary, member.server, now));
    if verdict == Some(PathVerdict::Doubtful) {
        return None;
    }
    let hears = |server| {
        let alive = !are_dead(server);
        let (heard, _) = detector.heartbeats.last_heard(server, now);
        let is_fresh = heard.is_some_and(|at| now < at + HEARING_TTL);
        detector.beat(server).filter(|_| alive && is_fresh).map(|beat| &beat.hears)
    };
    partition::judge(record, silent, hears, are_dead)
}

/// Like [`place`], but a new segment follows its volume's last migration if that destination can take it, and its
/// primary starts on the program's host if it can.
pub(crate) fn place_for(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    volume: &VolumeRow,
    index: u32,
    full: bool,
    by_load: bool,
) -> Result<Vec<ServerId>, Unplaced> {
    let segment = SegmentId { volume: volume.id, index };
    let at_home = state.migrations.home(volume.id).and_then(|home| {
        let is_home = |server| state.servers.get(&server).is_some_and(|row| home.includes(row));
        let mut usable = candidates_to_place(state, overview, now);
        usable.retain(|candidate| is_home(candidate.server) && !candidate.low && !candidate.slow);
        steer(state, overview, segment, &mut usable, by_load);
        placement::pick(&usable, volume.replicas.into(), Needs::of(state)).ok()
    });
    let preferred = at_home.or_else(|| place_despite_drain(state, overview, now, volume.replicas));
    let connected = Connected { state, detector: &overview.detector, volume: volume.id };
    let servers = match preferred.filter(|servers| connected.accepts(servers)) {
        Some(servers) => servers,
        None => place(state, overview, now, segment, volume.replicas, full, by_load)?,
    };
    Ok(local_primary::reordered(state, overview, now, segment, &servers).unwrap_or(servers))
}

/// A full replica set that includes draining servers, if the cluster is too small for one without them. Redundancy
/// matters more than a drain that cannot finish anyway.
fn place_despite_drain(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    replicas: u8,
) -> Option<Vec<ServerId>> {
    let draining = select(state, overview, now, |row, status| row.draining && status.is_usable());
    let pick = |among: &[_]| placement::pick(among, replicas.into(), Needs::of(state)).ok();
    if draining.is_empty() || pick(&if_all_were_up(state, overview)).is_some() {
        return None;
    }
    let mut usable = candidates_to_place(state, overview, now);
    // Placement ranks slow servers last.
    usable.extend(draining.into_iter().map(|server| Candidate { slow: true, ..server }));
    pick(&usable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fleet::Heartbeat,
        state::{
            command::{Command, RegisterServer, UpdateServer},
            rows::Topology,
        },
        testing::{World, record, register, segment},
    };

    #[test]
    fn a_candidate_has_the_load_and_usage_of_its_last_heartbeat() {
        let world = World::new(2);
        let mut overview = Overview::new(1_000, 0);
        let of = |load: f64, used_bytes: u64| {
            let registered = &world.state.servers.get(&ServerId(1)).expect("registered").devices[0];
            let works = Device { capacity_bytes: 1_000, used_bytes, ..registered.clone() };
            let failed = Device { failed: true, ..works.clone() };
            Heartbeat { devices: vec![works, failed], load, ..Heartbeat::default() }
        };
        for (load, used_bytes, expected) in [
            (0.5, 300, (50, 300, 700)),
            (7.0, 1_000, (100, 1_000, 0)),
            (f64::NAN, 0, (0, 0, 1_000)),
        ] {
            overview.detector.heard(ServerId(1), 10, of(load, used_bytes));
            let candidates = candidates(&world.state, &overview, 20);
            let c = &candidates[0];
            assert_eq!((c.load_percent, c.used_bytes(), c.free_bytes), expected);
            assert_eq!(candidates.len(), 1, "server 2 has sent no heartbeat");
        }
    }

    #[test]
    fn placement_needs_heartbeats_and_a_short_set_excludes_suspect_servers() {
        let world = World::new(4);
        let mut overview = Overview::new(1_000, 0);
        overview.detector.lead(1, 5_000);
        let place = |overview: &Overview, now, full| {
            let placed = place(&world.state, overview, now, segment(0), 3, full, false);
            placed.map(|mut servers| {
                servers.sort_unstable();
                servers.into_iter().map(|server| server.0).collect::<Vec<_>>()
            })
        };
        assert!(place(&overview, 5_001, false).is_err(), "no heartbeats in this term");
        for (server, at) in [(1, 5_010), (2, 5_010), (3, 5_500)] {
            overview.detector.heard(ServerId(server), at, Heartbeat::default());
        }
        assert_eq!(place(&overview, 5_515, true), Ok(vec![1, 2, 3]));
        assert!(place(&overview, 5_515, false).is_err(), "two servers are suspect");
        overview.detector.heard(ServerId(1), 5_515, Heartbeat::default());
        assert_eq!(place(&overview, 5_515, false), Ok(vec![1, 3]));
    }

    #[test]
    fn the_last_heartbeats_of_killed_members_do_not_depose_their_primary() {
        let world = World::new(3);
        let mut overview = Overview::new(10_000, 0);
        for id in 1..=3 {
            overview.detector.heard(ServerId(id), 20_000, Heartbeat::default());
        }
        let replica = ReplicaId(2);
        let change = |now| judge(&world.state, &overview, now, &record(&[1, 2, 3]), replica);
        assert_eq!(change(20_200), Some(SetChange::Replace { to: ReplicaId(3) }));
        assert_eq!(change(21_500), Some(SetChange::Remove { replica }));
    }

    #[test]
    fn a_spare_has_no_more_room_than_its_file_system() {
        let world = World::new(1);
        let devices = world.state.servers.get(&ServerId(1)).expect("registered").devices.clone();
        let low = tidewater_proto::rpc::LowFileSystem {
            device: devices[0].name.clone(),
            free_bytes: CATALOG_BYTES + 7,
        };
        let mut beat = Heartbeat { devices, ..Heartbeat::default() };
        beat.health.low_file_systems.push(low);
        let mut overview = Overview::new(1_000, 0);
        overview.detector.heard(ServerId(1), 10, beat);
        assert_eq!(spares(&world.state, &overview, 20)[0].free_bytes, 7);
    }

    #[test]
    fn a_server_may_stop_once_no_set_needs_it() {
        let mut world = World::new(3);
        let mut overview = Overview::new(1_000, 0);
        for id in 1..=3 {
            overview.detector.heard(ServerId(id), 10, Heartbeat::default());
        }
        let is_served_by = |replicas: &[u64], floor| SegmentRecord { floor, ..record(replicas) };
        for (case, record, may_leave) in [
            ("holds no replica", is_served_by(&[1, 2], 1), true),
            ("holds the primary", is_served_by(&[3, 1], 1), false),
            ("member of a set above its floor", is_served_by(&[1, 2, 3], 2), false),
            ("the set may not be smaller", is_served_by(&[1, 3], 2), true),
            ("others have to activate", SegmentRecord { active: None, ..record(&[1, 3]) }, false),
        ] {
            world.state.put_segment(record);
            let leaves = can_do_without(&world.state, &overview, 20, ServerId(3));
            assert_eq!(leaves, may_leave, "{case}");
        }
    }

    #[test]
    fn replicas_never_share_a_host_even_while_only_one_host_is_up() {
        let mut world = World::new(2);
        let on = |host: &str, id| RegisterServer {
            topology: Topology { host: host.to_owned(), ..Topology::default() },
            ..register(id, id)
        };
        world.run(Command::RegisterServer(on("host-1", 3))).expect("registered");
        let mut overview = Overview::new(1_000, 0);
        for id in [1, 3] {
            overview.detector.heard(ServerId(id), 10, Heartbeat::default());
        }
        let placed = place(&world.state, &overview, 20, segment(0), 3, false, false);
        assert!(matches!(placed, Err(Unplaced::ServersDown(_))), "{placed:?}");
    }

    #[test]
    fn replicas_may_share_the_last_host_when_the_other_hosts_are_drained() {
        let mut world = World::new(2);
        let beside = Topology { host: "host-1".to_owned(), ..Topology::default() };
        let third = RegisterServer { topology: beside, ..register(3, 3) };
        world.run(Command::RegisterServer(third)).expect("registered");
        let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(2)) };
        world.run(Command::UpdateServer(drain)).expect("accepted");
        let mut overview = Overview::new(1_000, 0);
        (1..=3).for_each(|id| overview.detector.heard(ServerId(id), 10, Heartbeat::default()));
        let placed = place(&world.state, &overview, 20, segment(0), 3, false, false);
        assert_eq!(placed.map(|servers| servers.len()), Ok(2));
    }

    /// This occurs during an upgrade from a version that did not require a host label.
    #[test]
    fn servers_without_a_host_label_count_as_separate_hosts() {
        let mut world = World::new(1);
        for id in [2, 3] {
            let second = RegisterServer { topology: Topology::default(), ..register(id, id) };
            world.run(Command::RegisterServer(second)).expect("registered");
        }
        world.run(Command::RegisterServer(register(4, 4))).expect("registered");
        let mut overview = Overview::new(1_000, 0);
        (1..=3).for_each(|id| overview.detector.heard(ServerId(id), 10, Heartbeat::default()));
        let placed = place(&world.state, &overview, 20, segment(0), 3, true, false);
        assert_eq!(placed.map(|servers| servers.len()), Ok(3));
    }

    #[test]
    fn placement_reports_no_space_only_if_down_servers_would_not_help() {
        let overview = Overview::new(1_000, 0);
        let now = 10_000;
        let why = |servers: u64| {
            place(&World::new(servers).state, &overview, now, segment(0), 3, false, false)
                .expect_err("all are down")
        };
        let none = NoPlacement { wanted: 3, found: 0, need_bytes: 1 << 20 };
        assert_eq!(why(1), Unplaced::NoRoom(none));
        assert_eq!(why(2), Unplaced::ServersDown(none), "two are enough to begin with");
    }
}
