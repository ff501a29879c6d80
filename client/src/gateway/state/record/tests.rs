use std::net::{IpAddr, Ipv4Addr};

use proptest::{collection::vec, prelude::*};
use tidewater_proto::rpc::{self, ClientState};

use super::*;

const REMOTE: ClientId = ClientId::Host(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)));

fn plain(client: ClientId) -> (ClientId, Aliases) {
    (client, Aliases::default())
}

/// The reply of a leader that stores exactly the marks of `record`, whose volume has had no later writer.
fn reply(record: &ExportRecord) -> rpc::SyncClientsReply {
    let tenure = record.version.lock_generation;
    rpc::SyncClientsReply {
        is_accepted: true,
        marks: record.request("v").marks,
        tenure,
        token: tenure,
    }
}

/// A record at feature level 6 that has cut off one connection of `client`.
fn cut_off(client: ClientId) -> ExportRecord {
    let mut record = ExportRecord { is_replicated: true, ..ExportRecord::default() };
    record.attached(version(1));
    record.connect(0, plain(client), true);
    record.disconnect(0, Departure::CutOff);
    record
}

fn process(pid: i32) -> ClientId {
    ClientId::Process { pid, start: 1 }
}

fn version(generation: u64) -> ContentVersion {
    ContentVersion { cluster: "c".to_owned(), volume: 1, lock_generation: generation, snapshot: 0 }
}

proptest! {
    /// The model holds the contents that each client has cached, and its connection.
    #[test]
    fn exactly_the_clients_that_missed_a_change_are_stale(steps in vec((0..5_u8, 0..3_i32), 0..60)) {
        let (mut record, mut generation) = (ExportRecord::default(), 1);
        let mut model: [(Option<u64>, Option<u64>); 3] = Default::default();
        record.attached(version(generation));
        for (id, (step, pid)) in (0..).zip(steps) {
            let (cached, connection) = &mut model[pid as usize];
            match (step, *connection) {
                (0, None) => {
                    let is_stale = record.connect(id, plain(process(pid)), false) == ConnectionKind::Stale;
                    prop_assert_eq!(is_stale, *cached.get_or_insert(generation) != generation);
                    *connection = Some(id);
                }
                (1 | 2, Some(open)) => {
                    record.disconnect(open, if step == 1 { Departure::Left } else { Departure::CutOff });
                    (*cached, *connection) = (cached.filter(|_| step == 2), None);
                }
                (3 | 4, _) => {
                    record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
                    generation += u64::from(step == 4);
                    record.attached(version(generation));
                    model = model.map(|(cached, _)| (cached, None));
                }
                _ => {}
            }
        }
    }
}

#[test]
fn a_record_of_release_0_4_opens() {
    let stored = concat!(
        r#"{"export":"e","contents":{"cluster":"c","volume":1,"tenure":7,"snapshot":0},"is_held":true,"#,
        r#""is_vacant":true,"size_bytes":9,"entries":[{"peer":{"user":5},"is_stale":true}]}"#,
    );
    let record: ExportRecord = serde_json::from_str(stored).unwrap();
    assert!(record.is_held && record.awaits_first_client && record.version == version(7));
    assert_eq!(
        record.staleness(ClientId::User(5), Aliases::default()),
        Some(Staleness { size_bytes: 9, lasting: None })
    );
}

#[test]
fn the_stored_format_is_stable() {
    let stored = concat!(
        r#"{"export":"e","volume":"v","contents":{"cluster":"c","volume":1,"tenure":7,"snapshot":0},"#,
        r#""is_held":true,"is_vacant":true,"size_bytes":9,"is_replicated":true,"removed":[3],"entries":["#,
        r#"{"id":1,"peer":{"user":5},"aliases":{"address":"192.0.2.1"},"is_stale":false},"#,
        r#"{"id":2,"replaces":4,"peer":{"user":6},"aliases":{},"is_stale":false,"absence":"adopted"}]}"#,
    );
    let record: ExportRecord = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), stored);
}

#[test]
fn a_destination_admits_one_new_client_even_across_a_restart() {
    let mut record = ExportRecord::default();
    let admitted =
        |record: &ExportRecord| [1, 2, 3].map(|pid| record.admits_in_handover(process(pid), true));
    record.attached(version(1));
    assert!(!record.admits_in_handover(process(1), false), "a source admits nobody");
    record.connect(1, plain(process(1)), false);
    record.attached(version(2));
    assert_eq!(admitted(&record), [false, true, true], "the first client has an old cache");
    record.disconnect(1, Departure::Left);
    record.connect(2, plain(process(2)), false);
    assert_eq!(admitted(&record), [false, true, false]);
    record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
    record.attached(version(2));
    assert_eq!(admitted(&record), [false, true, false]);
    record.prune(|_| true);
    assert_eq!(admitted(&record), [false; 3], "INV-HANDOVER");
}

#[test]
fn a_client_may_have_several_connections_and_keeps_the_export_while_disconnected() {
    let mut record = ExportRecord::default();
    record.connect(1, plain(process(1)), true);
    assert_eq!([1, 2].map(|pid| record.other_client(process(pid))), [None, Some(process(1))]);
    record.disconnect(1, Departure::CutOff);
    assert_eq!([1, 2].map(|pid| record.other_client(process(pid))), [None, Some(process(1))]);
    record.prune(|_| true);

    let remote = ClientId::Host([192, 0, 2, 1].into());
    record.connect(2, plain(remote), true);
    assert_eq!(record.other_client(remote), Some(remote), "the address may have two clients");
    record.disconnect(2, Departure::CutOff);
    assert_eq!(record.other_client(process(2)), None, "a dead host must not block the export");
    record.connect(3, plain(process(2)), true);
    assert_eq!(record.connect(4, plain(remote), true), ConnectionKind::Stale);
}

proptest! {
    /// Tools come and go at the address of a guest that was cut off, and the gateway restarts.
    #[test]
    fn no_other_connection_uses_up_the_mark_of_an_address(steps in vec(0..6_u8, 0..20)) {
        let mut record = cut_off(REMOTE);
        let (mut generation, mut has_changed) = (1, false);
        for (id, step) in (1..).zip(steps) {
            if step < 4 {
                let kind = record.connect(id, plain(REMOTE), true);
                prop_assert_eq!(kind == ConnectionKind::Stale, has_changed, "INV-CONTINUITY");
                let departures = [Departure::Left, Departure::Reset, Departure::CutOff, Departure::LeftAfterWrites];
                record.disconnect(id, departures[usize::from(step)]);
                has_changed |= step == 3;
            } else {
                record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
                generation += u64::from(step == 5);
                has_changed |= step == 5;
                record.attached(version(generation));
            }
            prop_assert_eq!(record.entries.len(), 1);
        }
    }
}

#[test]
fn only_a_forgotten_mark_ends_a_lasting_entry() {
    let mut record = cut_off(REMOTE);
    record.invalidate();
    let request = record.request("v");
    let mut forgotten = reply(&record);
    record.merge(&request, &rpc::SyncClientsReply { marks: Vec::new(), ..forgotten.clone() });
    assert_eq!(record.connect(1, plain(REMOTE), true), ConnectionKind::Stale, "restored metadata");
    forgotten.marks[0].set_state(ClientState::Forgotten);
    record.merge(&request, &forgotten);
    assert_eq!(record.request("v").removed, [forgotten.marks[0].id]);
    assert_eq!(record.connect(2, plain(REMOTE), true), ConnectionKind::New);
}

#[test]
fn a_reset_connection_is_stale_after_a_change_but_locks_no_successor_out() {
    for is_changed in [false, true] {
        let mut record = ExportRecord { is_replicated: true, ..ExportRecord::default() };
        record.connect(1, plain(REMOTE), true);
        record.disconnect(1, Departure::Reset);
        assert!(!record.awaits_reconnect(), "a killed client must not keep its volume");
        if is_changed {
            record.invalidate();
        }
        for id in [2, 3] {
            let kind = record.connect(id, plain(REMOTE), true);
            assert_eq!(kind == ConnectionKind::Stale, is_changed);
            record.disconnect(id, Departure::LeftAfterWrites);
        }
    }
}

#[test]
fn a_resumed_address_still_excludes_a_second_client() {
    let mut record = cut_off(REMOTE);
    record.entries.push(Entry::new(REMOTE, Aliases::default()));
    assert_eq!(record.connect(1, plain(REMOTE), true), ConnectionKind::Resumed);
    assert_eq!(record.other_client(REMOTE), Some(REMOTE));
}

#[test]
fn a_replacement_adopts_a_client_only_if_no_writer_came_in_between() {
    let before = reply(&cut_off(REMOTE));
    let replace = |generation| {
        let mut record = ExportRecord::default();
        record.merge(&record.request("v"), &before);
        record.attached(version(generation));
        record.adopt(&before);
        record
    };
    assert_eq!(replace(2).connect(1, plain(REMOTE), true), ConnectionKind::Resumed);
    assert_eq!(replace(2).request("v").marks[0].replaces, before.marks[0].id);
    assert_eq!(replace(3).connect(1, plain(REMOTE), true), ConnectionKind::Stale);
    let mut record = replace(2);
    assert_eq!(record.connect(1, plain(process(1)), false), ConnectionKind::New);
    assert_eq!(record.connect(2, plain(REMOTE), false), ConnectionKind::Stale);
}

#[test]
fn a_session_is_kept_only_for_a_client_that_the_gateway_itself_has_cut_off() {
    let kept =
        |record: &ExportRecord| [false, true].map(|is_stopping| record.kept_session(is_stopping));
    for (client, after_restart) in [(REMOTE, Some(7)), (process(1), None)] {
        let mut record = ExportRecord { session: Some(7), ..cut_off(client) };
        assert_eq!(kept(&record), [None, Some(7)], "a lost connection may mean a dead host");
        record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        assert_eq!(kept(&record), [after_restart, Some(7)]);
        record.invalidate();
        assert_eq!(kept(&record), [None, None]);
    }
}
