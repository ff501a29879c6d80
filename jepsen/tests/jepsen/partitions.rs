//! I/O continues while paths between chunkservers stay broken, and while all but one member of a set stay down.

use std::{collections::BTreeSet, thread, time::Duration};

use tidewater_client::rpc;
use tidewater_jepsen::net::{Net, can_cut};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, ExportSpec, nbd_client::NbdClient, wait_until,
};
use tidewater_proto::testing;

const LIMIT: Duration = Duration::from_mins(2);
const GATEWAY: Daemon = Daemon::Gateway(0);
const SEGMENT_BYTES: u64 = 4 << 20;
/// The volume has twice as many segments, so that some can be placed during a fault.
const SEGMENTS: u64 = 8;
const SERVERS: [Daemon; 4] = [
    Daemon::Chunkserver(0),
    Daemon::Chunkserver(1),
    Daemon::Chunkserver(2),
    Daemon::Chunkserver(3),
];

/// A cluster whose volume `v` has three replicas of its first [`SEGMENTS`].
struct Stage {
    cluster: Cluster,
    volume: u64,
    nbd: NbdClient,
}

impl Stage {
    fn start(spec: ClusterSpec) -> Self {
        // Nothing in these tests may depend on the end of the repair delay.
        let repair_delay = 10 * LIMIT;
        let spec = ClusterSpec { metas: 1, segment_bytes: SEGMENT_BYTES, repair_delay, ..spec };
        let mut cluster = Cluster::start(spec).expect("starts");
        let created =
            cluster.create_volume("v", 2 * SEGMENTS * SEGMENT_BYTES, 3, rpc::Durability::Sync);
        let volume = created.expect("created").id;
        cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("starts");
        let nbd = NbdClient::connect(cluster.address(GATEWAY), "v", LIMIT).expect("connects");
        let mut stage = Self { cluster, volume, nbd };
        stage.write(SEGMENTS, 1);
        stage.cluster.await_full_redundancy(volume, LIMIT).expect("replicated");
        stage
    }

    fn on_network() -> Option<(Net, Self)> {
        can_cut().inspect_err(|why| testing::skip(why)).ok()?;
        let net =
            Net::new(SERVERS.into_iter().chain([Daemon::Meta(0), GATEWAY])).expect("a network");
        let stage = Self::start(ClusterSpec { hosts: net.hosts(), ..ClusterSpec::for_tests() });
        Some((net, stage))
    }

    fn write(&mut self, segments: u64, round: u8) {
        for segment in 0..segments {
            self.nbd
                .write(segment * SEGMENT_BYTES, &block(segment, round), false)
                .expect("written");
        }
    }

    fn check(&mut self, segments: u64, round: u8) {
        let mut found = block(0, 0);
        for segment in 0..segments {
            self.nbd.read(segment * SEGMENT_BYTES, &mut found).expect("read");
            assert!(found == block(segment, round), "segment {segment}");
        }
    }

    fn id(&self, server: Daemon) -> u64 {
        self.cluster.server_run(server).expect("registered").server
    }

    fn segments(&self) -> Vec<rpc::Segment> {
        self.cluster.segments(self.volume).expect("listed")
    }

    /// The servers with a member of any segment.
    fn holders(&self) -> BTreeSet<u64> {
        self.segments().iter().flat_map(|segment| &segment.members).map(|m| m.server).collect()
    }

    fn findings(&self) -> Vec<rpc::FindingGroup> {
        self.cluster
            .block_on(self.cluster.control().get_health(rpc::Empty {}))
            .expect("a leader")
            .groups
    }

    /// Waits until the first finding is the only network fault, and has `subject`. Returns its message.
    fn await_fault(&self, subject: &str) -> String {
        let look = || match self.findings().first() {
            Some(rpc::FindingGroup { code, findings, total: 1, .. })
                if code == "NETWORK_FAULT" && findings[0].subject == subject =>
            {
                Ok(findings[0].message.clone())
            }
            other => Err(format!("{other:?}")),
        };
        wait_until("the fault to be named", LIMIT, look).expect("named")
    }

    fn await_healthy(&self) {
        let look = || {
            let findings = self.findings();
            if findings.is_empty() { Ok(()) } else { Err(format!("{findings:?}")) }
        };
        wait_until("all findings to end", LIMIT, look).expect("healthy");
    }
}

/// Large enough to need several packets.
fn block(segment: u64, round: u8) -> Vec<u8> {
    vec![16 * round + segment as u8; 16 << 10]
}

#[test]
fn a_server_that_its_peers_cannot_reach_is_left_out_until_they_can() {
    let Some((net, mut stage)) = Stage::on_network() else { return };
    let [faulty, peers @ ..] = SERVERS;
    let id = stage.id(faulty);
    let before = stage.segments();
    net.block_large(faulty, peers).expect("cut");
    stage.write(2 * SEGMENTS, 2);
    stage.check(2 * SEGMENTS, 2);
    let message = stage.await_fault(&format!("s{id}"));
    assert!(message.contains("on port") && message.contains("MTU"), "{message}");
    assert!(!stage.holders().contains(&id));
    for (before, now) in before.iter().zip(stage.segments()) {
        let mut sound = before.members.iter().filter(|member| member.server != id);
        assert!(sound.all(|member| now.members.contains(member)), "{before:?} became {now:?}");
    }
    net.heal().expect("healed");
    stage.await_healthy();
    stage.check(2 * SEGMENTS, 2);
}

#[test]
fn a_volume_continues_on_its_writers_side_of_a_split() {
    let Some((net, mut stage)) = Stage::on_network() else { return };
    let (far, near) = SERVERS.split_at(2);
    for &server in far {
        for &other in near.iter().chain(&[GATEWAY]) {
            net.block(server, [other]).expect("cut");
        }
    }
    stage.write(2 * SEGMENTS, 2);
    stage.check(2 * SEGMENTS, 2);
    assert_eq!(stage.holders(), near.iter().map(|&server| stage.id(server)).collect());
    net.heal().expect("healed");
    stage.await_healthy();
    stage.check(2 * SEGMENTS, 2);
}

#[test]
fn a_set_recovers_from_its_last_current_member_and_acknowledges_nothing_before() {
    let mut stage = Stage::start(ClusterSpec { chunkservers: 3, ..ClusterSpec::for_tests() });
    let [stale, _, absent, _] = SERVERS;
    let absent_id = stage.id(absent);
    stage.cluster.kill(stale).expect("killed");
    stage.write(SEGMENTS, 2);
    // Only the segments that lose their primary need a recovery. A surviving primary can promote a learner without one.
    let is_led_by_absent = |segment: &&rpc::Segment| {
        segment.members.iter().any(|m| m.replica == segment.primary && m.server == absent_id)
    };
    let recovered: Vec<_> =
        stage.segments().iter().filter(is_led_by_absent).map(|s| s.index).collect();
    assert!(!recovered.is_empty());
    stage.cluster.kill(absent).expect("killed");

    let mut nbd = NbdClient::connect(stage.cluster.address(GATEWAY), "v", LIMIT).expect("connects");
    let writer = thread::spawn(move || nbd.write(1 << 20, &block(0, 3), false));
    let is_blocked = || {
        let findings = stage.findings();
        let is_reported = findings.iter().any(|group| group.code == "REQUEST_STUCK");
        is_reported.then_some(()).ok_or(format!("{findings:?}"))
    };
    wait_until("the write to wait", LIMIT, is_blocked).expect("one replica takes no write");
    assert!(!writer.is_finished());

    stage.cluster.restart(stale).expect("starts");
    writer.join().expect("no panic").expect("written");
    stage.check(SEGMENTS, 2);
    stage.write(SEGMENTS, 4);
    for segment in stage.segments() {
        assert_eq!(segment.members.len(), 2);
        assert_eq!(segment.former.iter().map(|m| m.server).collect::<Vec<_>>(), [absent_id]);
        let absent = segment.recovery.map_or(0, |recovery| recovery.absent.len());
        assert!(absent == 1 || !recovered.contains(&segment.index), "segment {}", segment.index);
    }

    stage.cluster.restart(absent).expect("starts");
    stage.await_healthy();
    assert!(stage.segments().iter().all(|segment| segment.recovery.is_none()));
    stage.check(SEGMENTS, 4);
}
