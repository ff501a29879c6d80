//! The metadata cluster works with its default timings on disks that are slow to sync.

use std::time::Duration;

use tidewater_client::{
    MetaCode, Open, blocking,
    rpc::{self, Durability},
};
use tidewater_jepsen::{disk::can_mount, slow_meta::SlowMeta};
use tidewater_launcher::{Cluster, ClusterSpec, wait_until};

const LIMIT: Duration = Duration::from_mins(3);

fn start(chunkservers: usize, sync: Duration) -> Option<SlowMeta> {
    if let Err(why) = can_mount() {
        tidewater_proto::testing::skip(&why);
        return None;
    }
    let site = SlowMeta::start(ClusterSpec { chunkservers, ..ClusterSpec::for_tests() }).unwrap();
    site.delay_syncs(sync);
    Some(site)
}

#[test]
fn a_cluster_elects_attaches_and_fails_over_while_every_sync_takes_2_s() {
    let Some(mut site) = start(3, Duration::from_secs(2)) else { return };
    let cluster = &mut site.cluster;
    let leader = wait_until("a leader", LIMIT, || cluster.leader().ok_or_else(String::new));
    cluster.kill(leader.unwrap()).unwrap();

    let volume = wait_until("the volume", LIMIT, || {
        // An attempt that times out may still create the volume.
        let created = cluster.create_volume("v", 1 << 20, 3, Durability::Sync).map(drop);
        let found = cluster.control().get_volume(rpc::GetVolumeRequest { name: "v".to_owned() });
        cluster.block_on(found).map_err(|error| format!("{created:?}, {error}"))
    });
    let volume = volume.unwrap().id;
    let client = blocking::Cluster::connect(cluster.endpoints()).unwrap();
    let options = || Open::exclusive().take_over().io_timeout(LIMIT);
    let opened = wait_until("the attachment", LIMIT, || {
        client.open("v", options()).map_err(|error| error.to_string())
    });
    let disk = opened.unwrap();
    disk.write_at(0, vec![1; 4096]).unwrap();
    let primary = wait_until("the primary", LIMIT, || {
        cluster.busiest(volume).map_err(|error| error.to_string())?.ok_or_else(String::new)
    });
    cluster.kill(primary.unwrap()).unwrap();
    disk.write_at(4096, vec![2; 4096]).unwrap();
    assert_eq!(disk.read_at(0, 8192).unwrap()[..], [[1; 4096], [2; 4096]].concat());

    let named = wait_until("both slow disks to be named", LIMIT, || {
        let health = cluster.block_on(cluster.control().get_health(rpc::Empty {}));
        let groups = health.map_err(|error| error.to_string())?.groups;
        let slow = groups.iter().filter(|group| group.code == "META_DISK_SLOW");
        let findings = slow.flat_map(|group| &group.findings);
        let count = findings.filter(|finding| finding.message.contains(" on host ")).count();
        if count == 2 { Ok(()) } else { Err(format!("{groups:?}")) }
    });
    named.unwrap();
    site.heal();
}

#[test]
fn volumes_are_created_while_every_sync_takes_150_ms() {
    let Some(mut site) = start(0, Duration::from_millis(150)) else { return };
    let cluster = &mut site.cluster;
    let create = |cluster: &Cluster, round: &str| {
        let request = |number| rpc::CreateVolumeRequest {
            name: format!("{round}-{number}"),
            size_bytes: 4096,
            replicas: 1,
            durability: Durability::Sync.into(),
            ..Default::default()
        };
        // Concurrent clients keep a sync in progress at all times.
        let client = |client: u32| async move {
            let mut lost_replies = 0;
            for number in 0..5 {
                let created = cluster.control().create_volume(request(client * 5 + number)).await;
                // `Unknown` means that the volume exists, but a stall of the machine cost the first reply.
                let created = created.map(drop).map_err(|error| error.code);
                assert!(matches!(created, Ok(()) | Err(MetaCode::Unknown)), "{created:?}");
                lost_replies += u32::from(created.is_err());
                let name = request(client * 5 + number).name;
                let wanted = rpc::GetVolumeRequest { name };
                cluster.control().get_volume(wanted).await.unwrap();
            }
            assert!(lost_replies <= 1, "{lost_replies} of 5 replies were lost");
        };
        cluster.block_on(async { tokio::join!(client(0), client(1), client(2), client(3)) });
    };
    create(cluster, "before");
    let leader = cluster.await_leader().unwrap();
    cluster.kill(leader).unwrap();
    cluster.await_leader().unwrap();
    create(cluster, "after");
}
