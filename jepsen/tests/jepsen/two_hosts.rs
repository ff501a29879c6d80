//! Two hosts and a witness continue without any one machine, and without the link between the hosts.

use std::{collections::BTreeSet, fs, thread, time::Duration};

use tidewater_client::{Open, rpc};
use tidewater_jepsen::{
    net::can_cut,
    two_hosts::{HOSTS, SEGMENTS, TwoHosts, VOLUMES, WITNESS},
};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, wait_until};
use tidewater_proto::testing;

const LIMIT: Duration = Duration::from_mins(2);

fn start() -> Option<TwoHosts> {
    can_cut().inspect_err(|why| testing::skip(why)).ok()?;
    let mut site = TwoHosts::start(ClusterSpec::for_tests()).expect("starts");
    site.await_leader(WITNESS).expect("the witness leads");
    await_healthy(&site);
    Some(site)
}

fn await_healthy(TwoHosts { cluster, .. }: &TwoHosts) {
    let look = || match cluster.block_on(cluster.control().get_health(rpc::Empty {})) {
        Ok(health) if health.groups.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    };
    wait_until("all findings to end", LIMIT, look).expect("healthy");
}

/// Also writes the segments that were not placed at the start.
fn write(site: &TwoHosts, host: usize, round: u64) {
    let mut guest = site.guest(host).expect("connects");
    (0..2 * SEGMENTS).try_for_each(|segment| guest.write(segment, round)).expect("written");
}

fn check(site: &TwoHosts, host: usize, round: u64) {
    let mut guest = site.guest(host).expect("connects");
    (0..2 * SEGMENTS).try_for_each(|segment| guest.check(segment, round)).expect("intact");
}

/// Waits until the metadata records `count` clients of the volume of `host`.
fn await_clients(TwoHosts { cluster, .. }: &TwoHosts, host: usize, count: usize) {
    let look = || {
        let request = rpc::ListClientsRequest { volume: VOLUMES[host].to_owned() };
        match cluster.block_on(cluster.control().list_clients(request)) {
            Ok(listed) if listed.marks.len() == count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    wait_until("the marks of clients", LIMIT, look).expect("recorded");
}

/// Stops the gateway of `host` once its guests have left. A guest that the stop cut off could return, so the gateway
/// would refuse that address after another client's attach.
fn stop_gateway(site: &mut TwoHosts, host: usize) {
    // Marks reach the metadata in order, so the removal of this guest's mark follows that of all earlier ones.
    let guest = site.guest(host).expect("connects");
    await_clients(site, host, 1);
    drop(guest);
    await_clients(site, host, 0);
    site.cluster.stop(Daemon::Gateway(host)).expect("stops");
}

/// The hosts with a member of the volume of `host`. Volumes and servers have the ids 1 and 2.
fn holders(site: &TwoHosts, host: usize) -> BTreeSet<usize> {
    let segments = site.cluster.segments(host as u64 + 1).expect("listed");
    segments.iter().flat_map(|segment| &segment.members).map(|m| m.server as usize - 1).collect()
}

#[test]
fn each_volume_continues_on_its_holders_host_when_the_link_breaks() {
    let Some(mut site) = start() else { return };
    site.break_link(0, 1).expect("cut");
    for host in HOSTS {
        write(&site, host, 1);
        assert_eq!(holders(&site, host), BTreeSet::from([host]));
    }
    site.net.heal().expect("healed");
    await_healthy(&site);

    // Now only large packets are lost, in the direction of the first volume's writes. The second volume is detached.
    stop_gateway(&mut site, 1);
    site.net.block_large(Daemon::Meta(1), [Daemon::Meta(0)]).expect("cut");
    check(&site, 0, 1);
    write(&site, 0, 2);
    assert_eq!(holders(&site, 0), BTreeSet::from([0]));
    assert_eq!(holders(&site, 1), BTreeSet::from(HOSTS));

    site.break_link(0, 1).expect("cut");
    site.cluster.restart(Daemon::Gateway(1)).expect("starts");
    check(&site, 1, 1);
    assert_eq!(holders(&site, 1), BTreeSet::from([1]));
}

#[test]
fn any_machine_may_fail_and_a_host_with_old_data_waits_for_the_other() {
    let Some(mut site) = start() else { return };
    site.lose(WITNESS).expect("lost");
    for host in HOSTS {
        write(&site, host, 1);
    }
    site.net.heal().expect("healed");
    site.cluster.start_all().expect("starts");
    site.await_leader(WITNESS).expect("the witness leads again");
    await_healthy(&site);

    site.lose(1).expect("lost");
    write(&site, 0, 2);
    stop_gateway(&mut site, 0);
    site.lose(0).expect("lost");
    site.net.heal().expect("healed");
    for daemon in [Daemon::Meta(1), Daemon::Chunkserver(1)] {
        site.cluster.restart(daemon).expect("starts");
    }
    let volume = site.cluster.control().volume(VOLUMES[0]);
    let opened = site.cluster.block_on(volume.open(Open::exclusive().needing_all_segments()));
    let error = opened.map(drop).expect_err("only old data is available").to_string();
    assert!(error.contains("host h1, which has the only current replica"), "{error}");

    site.cluster.start_all().expect("starts");
    check(&site, 0, 2);
    check(&site, 1, 1);
    await_healthy(&site);
}

#[test]
fn the_witness_does_not_undo_an_operators_choice_of_a_leader() {
    let mut cluster = Cluster::start(ClusterSpec {
        chunkservers: 0,
        witness: Some(WITNESS),
        witness_lead_after: Some(Duration::from_millis(1)),
        ..ClusterSpec::for_tests()
    })
    .expect("starts");
    let has_transferred = |cluster: &Cluster| {
        let transfer = cluster.control().transfer_leader(rpc::TransferLeaderRequest { to: 2 });
        cluster.block_on(transfer).map_err(|error| error.to_string())
    };
    cluster.await_condition("the transfer", LIMIT, has_transferred).expect("transferred");
    // On a busy machine the witness may win an ordinary election, so only the log shows a handover.
    let log = cluster.directory().join("meta-2.log");
    let handovers =
        || fs::read_to_string(&log).expect("a log").matches("leadership to the witness").count();
    let before = handovers();
    thread::sleep(Duration::from_secs(6));
    assert_eq!(handovers(), before);
}
