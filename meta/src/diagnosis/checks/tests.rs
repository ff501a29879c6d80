use std::collections::BTreeSet;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidewater_proto::{
    ids::{MetaId, Revision, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    rpc,
};

use super::{
    layout::volumes_needing_both_hosts,
    segments::{SegmentCheck, check_changed_segment, possibly_unhealthy},
    servers::{check_server, volumes_on},
    snapshots,
};
use crate::{
    diagnosis::{
        Finding, Findings, Observations, Problem, Source,
        observations::{ClockEvidence, MetaPathFaults},
        warnings::Raised,
    },
    fleet::{Detector, Heartbeat, Statuses},
    health::state_hashes::{HashComparison, HashComparisons},
    schedule::{Overview, rebalance, roster},
    state::{
        ClusterState,
        command::Command,
        hosts::{self, Purpose},
        layout,
        snapshot::{Ranges, SnapshotKey, SnapshotRow},
    },
    testing::{World, member, record, segment, volume, withdrawal},
};

fn world(servers: u64, volumes: &[&str]) -> World {
    let mut world = World::new(servers);
    for name in volumes {
        world.run(Command::CreateVolume(volume(name, 3))).expect("created");
    }
    world
}

fn check(
    state: &ClusterState,
    down: &BTreeSet<ServerId>,
    ids: &[SegmentId],
) -> Vec<rpc::FindingGroup> {
    let mut spares = roster::if_all_were_up(state, &Overview::new(1_000, 0));
    spares.retain(|spare| !down.contains(&spare.server));
    let mut findings = Findings::default();
    let mut check = SegmentCheck::new(down.clone(), Revision(u64::MAX), spares, false);
    check.check(&mut findings, state, ids, &|_| None);
    check.finish(&mut findings);
    findings.groups()
}

#[test]
fn indexes_yield_the_findings_of_a_full_scan() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = world(5, &["v"]);
        let all: Vec<_> = (0..30).map(segment).collect();
        for &segment in &all {
            let mut servers = [1, 2, 3, 4, 5];
            servers.shuffle(&mut random);
            let base = record(&servers[..random.random_range(2..=4)]);
            let active = base.active.filter(|_| random.random_bool(0.9));
            let record = SegmentRecord { segment, replicas: 3, floor: 2, active, ..base };
            world.state.put_segment(record);
        }
        let down = (1..=5).filter(|_| random.random_bool(0.3)).map(ServerId).collect();
        let indexed = Vec::from_iter(BTreeSet::from_iter(possibly_unhealthy(&world.state, &down)));
        let [found, scanned] = [&indexed, &all].map(|ids| check(&world.state, &down, ids));
        assert_eq!(found, scanned, "seed {seed}");
    }
}

#[test]
fn repair_is_blocked_only_without_a_spare() {
    for (servers, is_blocked) in [(3, true), (4, false)] {
        let mut world = world(servers, &["v"]);
        world.state.put_segment(SegmentRecord { replicas: 3, ..record(&[1, 2]) });
        let groups = check(&world.state, &[ServerId(3)].into(), &[segment(0)]);
        assert_eq!(groups.iter().any(|group| group.code == "REPAIR_BLOCKED"), is_blocked);
        assert_eq!(volumes_on(&world.state, ServerId(2)), [VolumeId(1)]);
    }
}

#[test]
fn the_only_advice_after_a_host_removal_is_to_add_a_host() {
    let observed = observations(&rpc::ProcessHealth::default());
    let advice = |state: &ClusterState| -> Vec<String> {
        let groups = check(state, &[ServerId(3)].into(), &[segment(0)]);
        let repair = groups.iter().find(|group| group.code == "REPAIR_BLOCKED").expect("blocked");
        let mut problems = rebalance::blocked_drains(state, &[], &|_| None);
        problems.extend(volumes_needing_both_hosts(state, &observed));
        let messages = problems.iter().map(|(_, text)| text).chain([&repair.findings[0].message]);
        messages.map(|text| text.split_once("; ").expect("advice").1.to_owned()).collect()
    };
    let mut world = world(3, &["v"]);
    let former = vec![member(3)];
    world.state.put_segment(SegmentRecord { replicas: 3, floor: 2, former, ..record(&[1, 2]) });
    assert_eq!(advice(&world.state), ["restart, uncordon or add a chunkserver, or free space"]);

    world.run(withdrawal(3, Purpose::Removal)).expect("withdrawn");
    let during = advice(&world.state);
    world.run(Command::Host(hosts::Op::RemoveServers { name: "host-3".into() })).expect("removed");
    let after = advice(&world.state);
    assert_eq!([during, after], [["add a host"; 2]; 2]);
}

#[test]
fn blocked_segment_reports_its_down_member_and_the_lack_of_a_spare() {
    for (servers, is_blocked) in [(3, true), (4, false)] {
        let mut world = world(servers, &["v"]);
        let record = record(&[1, 2, 3]);
        world.state.put_segment(SegmentRecord { epoch: record.epoch.next(), ..record });
        let groups = check(&world.state, &[ServerId(2), ServerId(3)].into(), &[segment(0)]);
        assert!(groups[0].findings[0].message.contains("s2 is down"), "{groups:?}");
        assert_eq!(groups.iter().any(|group| group.code == "REPAIR_BLOCKED"), is_blocked);
    }
}

#[test]
fn snapshot_that_lacks_a_segment_is_incomplete() {
    let mut world = world(0, &["v"]);
    let volume = VolumeId(1);
    for (id, segments) in [(1, 2), (2, 1)] {
        let row = SnapshotRow {
            name: format!("s{id}"),
            size_bytes: 0,
            created_ms: 0,
            segments: Ranges::of(0..segments),
            expected: 2,
            scheduled: false,
            policy: None,
            cut_volumes: 0,
            request: 0,
            temporary: false,
            owner: String::new(),
        };
        world.state.snapshots.rows.insert(SnapshotKey { volume, id }, row);
    }
    let found = snapshots::incomplete(&world.state, volume);
    assert_eq!(found.iter().map(|(subject, _)| subject).collect::<Vec<_>>(), ["v@s2"]);
}

fn codes(findings: &Findings) -> Vec<String> {
    findings.groups().into_iter().map(|group| group.code).collect()
}

fn of_segment(members: u64, active_epoch: Option<u64>, down: &[u64]) -> Vec<String> {
    of_changed_segment(members, active_epoch, down, false)
}

fn of_changed_segment(
    members: u64,
    active_epoch: Option<u64>,
    down: &[u64],
    is_recent: bool,
) -> Vec<String> {
    let member = |id| rpc::Member { replica: id, server: id, fresh: false };
    let segment = rpc::Segment {
        volume: 1,
        epoch: 5,
        replicas: 3,
        floor: 2,
        primary: 1,
        members: (1..=members).map(member).collect(),
        active_epoch,
        active_token: active_epoch.map(|_| 0),
        ..rpc::Segment::default()
    };
    let record = (&segment).try_into().expect("valid");
    let mut findings = Findings::default();
    let down = down.iter().copied().map(ServerId).collect();
    check_changed_segment(&mut findings, &record, Some("v"), &down, is_recent);
    codes(&findings)
}

#[test]
fn missing_replicas_warn_and_blocked_io_is_an_error() {
    let both = ["SEGMENT_INACTIVE", "SEGMENT_DEGRADED"];
    assert_eq!(of_segment(3, Some(5), &[]), [""; 0]);
    assert_eq!(of_segment(2, Some(5), &[]), ["SEGMENT_DEGRADED"]);
    assert_eq!(of_segment(3, Some(4), &[]), ["SEGMENT_INACTIVE"]);
    assert_eq!(of_segment(2, None, &[]), both);
    assert_eq!(of_segment(3, Some(5), &[3]), [""; 0], "one failure is tolerated");
    assert_eq!(of_segment(2, Some(5), &[2]), both, "two failures in turn");
    assert_eq!(of_segment(3, Some(5), &[1, 2, 3]), ["SEGMENT_INACTIVE"], "all at once");
}

#[test]
fn only_the_first_attempt_of_a_live_primary_has_a_grace_period() {
    let of = |active_epoch, down| of_changed_segment(3, Some(active_epoch), down, true);
    assert_eq!(of(4, &[]), [""; 0]);
    assert_eq!(of(3, &[]), ["SEGMENT_INACTIVE"], "an earlier attempt failed");
    assert_eq!(of(4, &[1]), ["SEGMENT_INACTIVE"], "the primary is down");
    assert_eq!(of(4, &[2, 3]), ["SEGMENT_INACTIVE"], "too few members are up");
}

#[test]
fn silent_or_full_server_and_failed_device_are_findings() {
    let device = rpc::Device { name: "d0".into(), failed: true, ..Default::default() };
    let server = rpc::Server { low_on_space: true, devices: vec![device], ..Default::default() };
    let mut findings = Findings::default();
    check_server(&mut findings, &server, &[VolumeId(1)]);
    assert_eq!(findings.severity_of(VolumeId(1)), rpc::Severity::Error);
    assert_eq!(codes(&findings), ["NODE_FULL", "DEVICE_FAILED", "NODE_DOWN"]);
}

#[test]
fn findings_about_a_disk_identify_it_and_name_the_right_drain() {
    let disk = rpc::DiskReport {
        device: "d1".into(),
        path: "/srv/a".into(),
        serial: "S1".into(),
        wear_percent: Some(99),
        health: rpc::DiskHealth::Failing.into(),
        reason: "worn".into(),
        ..Default::default()
    };
    let mut world = crate::testing::World::new(1);
    let devices = &mut world.state.servers.get_mut(&ServerId(1)).expect("registered").devices;
    devices.push(devices[0].clone());
    let message = |disk: &rpc::DiskReport| {
        let health = rpc::ProcessHealth { disks: vec![disk.clone()], ..Default::default() };
        super::disks::failing(&world.state, &observations(&health)).pop().map(|(_, text)| text)
    };
    let expected = "worn (host host-1, path /srv/a, serial number S1, wear 99 %); run `tidewater device drain s1 d1`, \
                    then replace the disk";
    assert_eq!(message(&disk).as_deref(), Some(expected));
    let with_journal = message(&rpc::DiskReport { holds_journal: true, ..disk.clone() });
    assert!(with_journal.is_some_and(|text| text.contains("`tidewater node drain s1`")));
    assert_eq!(message(&rpc::DiskReport { health: 0, ..disk.clone() }), None);

    let device = rpc::Device { name: "d1".into(), failed: true, ..Default::default() };
    let server =
        rpc::Server { alive: true, devices: vec![device], disks: vec![disk], ..Default::default() };
    let mut findings = Findings::default();
    check_server(&mut findings, &server, &[]);
    let message = &findings.groups()[0].findings[0].message;
    assert!(message.ends_with("(path /srv/a, serial number S1, wear 99 %)"), "{message}");
}

/// The leader m1, its peer m2 and the chunkserver s1 all report `health`.
fn observations(health: &rpc::ProcessHealth) -> Observations {
    let mut detector = Detector::new(1_000, 0);
    detector.heard(ServerId(1), 0, Heartbeat { health: health.clone(), ..Heartbeat::default() });
    Observations {
        now: 0,
        wall_ms: 0,
        leader: MetaId(1),
        leader_health: health.clone(),
        peers: [(MetaId(2), Ok(health.clone()))].into(),
        state_hashes: HashComparisons::default(),
        meta_paths: MetaPathFaults::default(),
        clocks: ClockEvidence::default(),
        starved_nodes: Vec::new(),
        servers: Statuses::of_all(&World::new(1).state, &detector, 0),
        detector,
        refused_directories: Vec::new(),
        outdated_settings: Vec::new(),
        client_credentials: Vec::new(),
        reporting_hosts: BTreeSet::new(),
        expiring_certificates: Vec::new(),
        client_shortages: Vec::new(),
    }
}

/// Runs every check in the table, and keeps those that find a problem.
fn run_checks(observed: &Observations) -> Raised {
    let state = world(1, &["v"]).state;
    let mut raised = Raised::new();
    for &finding in Finding::ALL {
        if let Source::Check(check) = finding.source() {
            raised.insert(finding, check(&state, observed).into());
        }
    }
    raised.retain(|_, problems| !problems.is_empty());
    raised
}

#[test]
fn process_reports_raise_their_findings_in_a_stable_order() {
    let disk = |name: &str| rpc::SickDisk { name: name.into(), ..Default::default() };
    let health = rpc::ProcessHealth {
        sick_disks: vec![disk("d0")],
        paused_devices: vec![disk("d0"), disk("d1")],
        low_file_systems: vec![rpc::LowFileSystem { device: "d0".into(), free_bytes: 0 }],
        late_scrub: Some(rpc::LateScrub::default()),
        resources: Some(rpc::ProcessResources {
            open_files: 10,
            open_files_limit: 10,
            ..Default::default()
        }),
        tls: Some(rpc::TlsHealth {
            reload_failure: "unreadable".into(),
            accepts_plaintext: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut found = Vec::new();
    for (finding, problems) in run_checks(&observations(&health)) {
        let subjects: Vec<_> = problems.iter().map(|(subject, _)| subject.as_str()).collect();
        found.push(format!("{} {}", finding.code(), subjects.join(" ")));
    }
    let expected = [
        "CERT_RELOAD_FAILED m1 m2 s1",
        "DEVICE_SICK s1/d0 s1/d1",
        "FILE_SYSTEM_LOW s1/d0 m2 m1",
        "META_DISK_HUNG m2 m1",
        "OPEN_FILES_LOW m2 m1 s1",
        "SCRUB_OVERDUE s1",
        "TLS_NOT_REQUIRED m1",
    ];
    assert_eq!(found, expected);
}

#[test]
fn a_full_copy_on_write_disk_is_reported_as_full_and_not_as_sick() {
    let name = "journal".to_owned();
    let health = rpc::ProcessHealth {
        sick_disks: vec![rpc::SickDisk { name: name.clone(), reason: "it is full".into() }],
        low_file_systems: vec![rpc::LowFileSystem { device: name.clone(), free_bytes: 0 }],
        full_disks: vec![name.clone()],
        copy_on_write_disks: vec![name],
        ..Default::default()
    };
    let raised = run_checks(&observations(&health));
    let expected = ("s1/journal".to_owned(), "it is full".to_owned());
    assert_eq!(raised[&Finding::FileSystemFull][..], [expected]);
    assert!(raised[&Finding::FileSystemLow][0].1.ends_with("even overwrites will wait"));
    assert!(!raised.contains_key(&Finding::DeviceSick));
}

#[test]
fn down_meta_node_is_raised() {
    let mut observed = observations(&rpc::ProcessHealth::default());
    observed.peers.insert(MetaId(3), Err("no response".into()));
    let raised = run_checks(&observed);
    assert_eq!(raised.keys().collect::<Vec<_>>(), [&Finding::MetaNodeDown]);
}

/// The findings if m2, m3 and so on have these differences from the leader's hash, at log indices 12, 13 and so on.
fn diverged(differences: &[u64]) -> Vec<Problem> {
    let mut observed = observations(&rpc::ProcessHealth::default());
    let poll = (2..).zip(differences).map(|(id, &difference)| {
        (MetaId(id), Some(HashComparison { index: Revision(10 + id), difference }))
    });
    observed.state_hashes.update(poll.collect());
    super::meta_nodes::diverged(&ClusterState::default(), &observed)
}

#[test]
fn differing_state_hashes_name_the_nodes_outside_the_majority() {
    for (differences, expected) in [
        (&[][..], ""),
        (&[0, 0], ""),
        (&[0, 7], "m3"),
        (&[7, 7], "m1"),
        (&[7], "m1 m2"),
        (&[7, 8], "m1 m2 m3"),
        (&[7, 0, 8, 0], "m2 m4"),
        (&[7, 0, 7, 7], "m1 m3"),
        (&[7, 8, 7, 7], "m1"),
    ] {
        let subjects: Vec<_> = diverged(differences).into_iter().map(|(node, _)| node).collect();
        assert_eq!(subjects.join(" "), expected, "{differences:?}");
    }
    assert_eq!(
        diverged(&[7, 7])[0].1,
        "the state of the leader m1 differs from that of m2 at log index 12 and m3 at log index 13; \
         most meta nodes agree with m2, m3"
    );
}

#[test]
fn only_three_replicas_on_exactly_two_hosts_need_both_hosts() {
    let observed = observations(&rpc::ProcessHealth::default());
    for (hosts, replicas, is_reported) in
        [(2, 3, true), (2, 2, false), (3, 3, false), (1, 3, false)]
    {
        let mut world = World::new(hosts);
        let witness = layout::Op::Role { node: 3, is_witness: true };
        world.run(Command::Layout(witness)).expect("recorded");
        world.run(Command::CreateVolume(volume("v", replicas))).expect("created");
        let found = volumes_needing_both_hosts(&world.state, &observed);
        let has_advice = found.iter().any(|(_, text)| text.contains("volume set v --replicas 2"));
        assert_eq!(has_advice, is_reported, "{replicas} replicas on {hosts} hosts");
    }
}

#[test]
fn a_witness_is_reported_if_its_host_has_a_chunkserver() {
    let observed = observations(&rpc::ProcessHealth::default());
    let mut world = World::new(2);
    world.run(Command::Layout(layout::Op::Role { node: 3, is_witness: true })).expect("recorded");
    world.state.hosts.meta_nodes.insert(1, "host-1".to_owned());
    for (host, problems) in [("small", 0), ("host-2", 1)] {
        world.state.hosts.meta_nodes.insert(3, host.to_owned());
        let found = super::layout::witnesses_on_storage_hosts(&world.state, &observed);
        assert_eq!(found.len(), problems, "{found:?}");
    }
}
