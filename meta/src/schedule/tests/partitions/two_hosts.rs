//! Which of two hosts keeps a volume when the link between them breaks.

use std::collections::BTreeSet;

use tidewater_proto::{ids::SessionId, record::SetChange};

use super::{
    members,
    model::{CLIENT, Cluster},
};
use crate::state::{
    command::{Attach, Command, Terms},
    handover,
    outcome::Applied,
    rows::{AttachMode, Holder, Liveness},
    snapshot::{self, Begin},
};

/// Each host in turn as the one that must win, with the other.
const SIDES: [(u64, u64); 2] = [(1, 2), (2, 1)];
const DECIDED_WITHIN: u64 = 5_000;

/// Each host leads one segment of a volume that nobody has attached.
fn detached() -> Cluster {
    let mut cluster = Cluster::new(2, &[&[1, 2], &[2, 1]]);
    let session = cluster.clients.remove(&CLIENT).expect("attached");
    cluster.log.run(Command::Detach { session, force: false }).expect("detached");
    cluster.run(1_000);
    cluster
}

fn begin_attach(cluster: &mut Cluster, volume: &str, mode: AttachMode, host: u64) -> SessionId {
    let attach = Box::new(Attach {
        volume: volume.to_owned(),
        mode,
        holder: Holder { host: format!("host-{host}"), ..Holder::default() },
        take_over: false,
        take_over_own: false,
        terms: Terms { accepts_handover: true, ..Terms::default() },
        request: String::new(),
        liveness: Liveness::Unmonitored,
    });
    let op = snapshot::Op::Attach { attach, snapshot: String::new(), roll_back_to: String::new() };
    match cluster.log.run(Command::Snapshot(op)) {
        Ok(Applied::Session(session)) => session,
        other => panic!("{other:?}"),
    }
}

/// Adds a client, whose number has its host in the tens.
fn attach(cluster: &mut Cluster, volume: &str, mode: AttachMode, host: u64) -> SessionId {
    let session = begin_attach(cluster, volume, mode, host);
    cluster.clients.insert(10 * host + cluster.clients.len() as u64, session);
    cluster.run(1_000);
    session
}

fn break_link(cluster: &mut Cluster) {
    let [first, second] = [1, 2].map(|host| {
        let clients = cluster.clients.keys().copied().filter(|client| client / 10 == host);
        clients.chain([host]).collect::<Vec<_>>()
    });
    cluster.split(&first, &second);
}

#[track_caller]
fn assert_continues_on(cluster: &mut Cluster, host: u64) {
    cluster.run(DECIDED_WITHIN);
    for record in cluster.records() {
        assert_eq!(members(&record), BTreeSet::from([host]), "{:#?}", cluster.changes);
        assert!(record.is_active(), "{record:?}");
    }
}

#[test]
fn the_writers_host_wins_against_readers_and_gets_new_segments() {
    for (own, other) in SIDES {
        let mut cluster = detached();
        attach(&mut cluster, "v", AttachMode::Shared, own);
        attach(&mut cluster, "v", AttachMode::ReadOnly, other);
        attach(&mut cluster, "v", AttachMode::ReadOnly, other);
        break_link(&mut cluster);
        assert_continues_on(&mut cluster, own);
        assert!((2..6).all(|index| cluster.place(index) == [own]));
    }
}

#[test]
fn the_writers_host_wins_if_only_one_direction_between_the_servers_fails() {
    for (own, _) in SIDES {
        for path in SIDES {
            let mut cluster = detached();
            attach(&mut cluster, "v", AttachMode::Exclusive, own);
            cluster.broken.insert(path);
            assert_continues_on(&mut cluster, own);
        }
    }
}

#[test]
fn the_lower_id_keeps_the_whole_volume_if_its_writers_are_on_neither_host_or_on_both() {
    for hosts in [&[3][..], &[2, 1]] {
        let mut cluster = detached();
        for &host in hosts {
            attach(&mut cluster, "v", AttachMode::Shared, host);
        }
        break_link(&mut cluster);
        assert_continues_on(&mut cluster, 1);
    }
}

#[test]
fn a_detached_volume_keeps_both_replicas_until_an_attach_decides() {
    for (own, _) in SIDES {
        let mut cluster = detached();
        break_link(&mut cluster);
        cluster.run(60_000);
        assert_eq!(cluster.changes, []);
        // This client answers no probe orders, because its attach has not returned.
        begin_attach(&mut cluster, "v", AttachMode::Exclusive, own);
        assert_continues_on(&mut cluster, own);
    }
}

#[test]
fn the_source_of_a_handover_wins_until_the_lock_has_moved() {
    for (source, destination) in SIDES {
        for has_moved in [false, true] {
            let mut cluster = detached();
            let session = attach(&mut cluster, "v", AttachMode::Exclusive, source);
            let host = format!("host-{destination}");
            let announce = handover::Op::Announce { volume: "v".into(), host, lifetime_ms: 60_000 };
            cluster.log.run(Command::Handover(announce)).expect("announced");
            attach(&mut cluster, "v", AttachMode::Exclusive, destination);
            if has_moved {
                cluster.log.run(Command::Handover(handover::Op::Yield { session })).expect("moved");
            }
            break_link(&mut cluster);
            assert_continues_on(&mut cluster, if has_moved { destination } else { source });
        }
    }
}

#[test]
fn a_template_stays_with_most_of_its_clones_and_the_others_are_reported() {
    for (most, other) in SIDES {
        let mut cluster = detached();
        let volumes = vec!["v".to_owned()];
        let begin = Begin { volumes, name: "s".into(), hold_ms: 1_000, ..Begin::default() };
        cluster.log.run(Command::Snapshot(snapshot::Op::Begin(begin))).expect("begun");
        let finish = snapshot::Op::Finish { id: cluster.log.revision };
        cluster.log.run(Command::Snapshot(finish)).expect("taken");
        for (name, host) in [("a", other), ("b", most), ("c", most)] {
            let clone =
                snapshot::Op::Clone { volume: "v".into(), snapshot: "s".into(), name: name.into() };
            cluster.log.run(Command::Snapshot(clone)).expect("cloned");
            attach(&mut cluster, name, AttachMode::Exclusive, host);
        }
        break_link(&mut cluster);
        assert_continues_on(&mut cluster, most);
        let cut_off = cluster.overview.detector.clients.broken_by_host(&cluster.log.state);
        assert_eq!(cut_off.into_keys().collect::<Vec<_>>(), [format!("host-{other}")]);
    }
}

#[test]
fn a_dead_member_leaves_at_once_even_on_the_writers_host() {
    let mut cluster = detached();
    attach(&mut cluster, "v", AttachMode::Exclusive, 2);
    cluster.dead.insert(2);
    assert!(cluster.run_until_serving(1_400).is_some(), "{:#?}", cluster.records());
}

#[test]
fn a_member_with_a_hung_disk_leaves_even_on_the_writers_host() {
    let mut cluster = detached();
    attach(&mut cluster, "v", AttachMode::Exclusive, 2);
    let record = cluster.log.record(0);
    let replica = record.members.iter().find(|m| m.server.0 == 2).expect("a member").replica;
    // Its server still answers probes, while the primary keeps asking for its removal.
    let change = (0..10).find_map(|_| {
        cluster.run(200);
        cluster.judge(&record, replica)
    });
    assert_eq!(change, Some(SetChange::Remove { replica }));
}
