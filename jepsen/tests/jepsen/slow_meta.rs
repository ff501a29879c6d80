//! The metadata cluster works with its default timings on disks that take 150 ms to sync.

use std::time::Duration;

use tidewater_client::{MetaCode, rpc::Durability};
use tidewater_jepsen::disk::{Access, Effect, FaultyDisk, Rule, can_mount};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir};

const SYNC_TIME: Duration = Duration::from_millis(150);

#[test]
fn volumes_are_created_while_every_sync_takes_150_ms() {
    if let Err(why) = can_mount() {
        tidewater_proto::testing::skip(&why);
        return;
    }
    let directory = ScratchDir::create(None).unwrap();
    let daemons = [0, 1, 2].map(Daemon::Meta);
    let disks = daemons.map(|daemon| FaultyDisk::mount_below(directory.path(), daemon, 1).unwrap());
    let directories =
        daemons.into_iter().zip(disks.iter().map(|disk| disk.path().to_owned())).collect();
    let spec = ClusterSpec { chunkservers: 0, folders: directories, ..ClusterSpec::for_tests() };
    let mut cluster = Cluster::start(spec).unwrap();
    for disk in &disks {
        disk.add(Rule {
            access: Access::Sync,
            class: None,
            effect: Effect::Delay(SYNC_TIME),
            one_in: 1,
        });
    }
    let create = |cluster: &Cluster, round: &str| {
        let request = |number| tidewater_client::rpc::CreateVolumeRequest {
            name: format!("{round}-{number}"),
            size_bytes: 4096,
            replicas: 1,
            durability: Durability::Sync.into(),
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
                let wanted = tidewater_client::rpc::GetVolumeRequest { name };
                cluster.control().get_volume(wanted).await.unwrap();
            }
            assert!(lost_replies <= 1, "{lost_replies} of 5 replies were lost");
        };
        cluster.block_on(async { tokio::join!(client(0), client(1), client(2), client(3)) });
    };
    create(&cluster, "before");
    let leader = cluster.await_leader().unwrap();
    cluster.kill(leader).unwrap();
    cluster.await_leader().unwrap();
    create(&cluster, "after");
}
