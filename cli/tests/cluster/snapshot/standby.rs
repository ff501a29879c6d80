//! The cluster's side of standby volumes, with the test as the follower.

use tidewater_cli::harness::Cluster;
use tidewater_client::{BlockDeviceExt as _, Open, SnapshotError, StandbyWriter, Volume};
use tidewater_proto::rpc;

use super::{MIB, SIZE, Writer, assert_contents, await_output, ok, open, refused, spec};
use crate::on_tls::reran_on_tls;

fn source(name: &str) -> rpc::StandbySource {
    let volume_id = name.as_bytes()[0].into();
    rpc::StandbySource { cluster: "far".to_owned(), volume_id, volume: name.to_owned() }
}

/// Fills the first `len` bytes of a standby with `byte`, without a commit.
fn fill(cluster: &Cluster, name: &str, byte: u8, len: usize) -> StandbyWriter {
    let volume = rpc::CreateVolumeRequest {
        name: name.to_owned(),
        size_bytes: SIZE as u64,
        replicas: 1,
        ..Default::default()
    };
    let request =
        rpc::PrepareStandbyRequest { volume: Some(volume), source: Some(source(name)), keys: None };
    cluster.block_on(cluster.control().prepare_standby(request)).unwrap();
    let writer = cluster.block_on(cluster.control().open_standby(name)).unwrap();
    let write = async |volume: &Volume, _: &dyn Fn(u64)| {
        volume.write_at(0, vec![byte; len]).await.map_err(SnapshotError::from)
    };
    cluster.block_on(writer.update(len as u64, write)).unwrap();
    writer
}

fn commit(
    cluster: &Cluster,
    writers: Vec<StandbyWriter>,
) -> Result<Vec<rpc::Standby>, SnapshotError> {
    let members = writers.into_iter().map(|writer| {
        let source = source(&writer.standby().unwrap().volume);
        (
            writer,
            source,
            rpc::StandbyBackup { id: "old".to_owned(), snapshot_ms: 1, ..Default::default() },
        )
    });
    cluster.block_on(cluster.control().commit_standbys(members.collect()))
}

fn assert_leftovers(cluster: &Cluster, writer: &StandbyWriter, len: usize) {
    let ranges = cluster.block_on(writer.leftovers()).unwrap();
    assert_eq!((ranges.len(), ranges.first()), (1, Some(&(0..len as u64))));
}

#[test]
fn partly_updated_standby_is_read_cloned_and_promoted_as_its_complete_backup() {
    if reran_on_tls() {
        return;
    }
    let mut cluster = Cluster::start(spec(1)).unwrap();
    let update = |cluster: &Cluster, byte| {
        commit(cluster, ["a", "b"].map(|name| fill(cluster, name, byte, SIZE)).into()).unwrap();
    };
    let first = fill(&cluster, "a", 9, MIB);
    assert_leftovers(&cluster, &first, MIB);
    cluster.block_on(first.close());
    update(&cluster, 1);
    let reader = open(&cluster, "a", Open::read_only());
    ok(&cluster, "snapshot clone b@standby drill");
    update(&cluster, 2);

    let follower = fill(&cluster, "a", 3, 3 * MIB);
    assert_leftovers(&cluster, &follower, 3 * MIB);
    assert_contents(&cluster, "a", &vec![2; SIZE]);
    assert_contents(&cluster, "drill", &vec![1; SIZE]);
    let directory = tempfile::tempdir().unwrap();
    let image = directory.path().join("a.raw");
    ok(&cluster, &format!("volume export a {}", image.display()));
    assert!(std::fs::read(image).unwrap() == vec![2; SIZE], "INV-STANDBY: wrong export");
    refused(&cluster, "snapshot create a@now", 4, "unfinished update");
    refused(&cluster, "snapshot rollback b@standby --confirm b", 4, "is a standby");
    assert_eq!(ok(&cluster, "volume show a")["standby"]["state"], "updating");
    assert_eq!(ok(&cluster, "job list")["items"][0]["id"], "standby-v1");
    let request = rpc::ExpectStandbyRequest { volume: "a".to_owned(), every_ms: 1_000 };
    cluster.block_on(cluster.control().expect_standby(request)).unwrap();
    await_output(&mut cluster, "health", |health| health.to_string().contains("STANDBY_BEHIND"));

    let request = rpc::PromoteStandbysRequest { volumes: vec!["b".to_owned()], force: false };
    let promoted = cluster.block_on(cluster.control().promote_standbys(request)).unwrap().standbys;
    assert_eq!(promoted.iter().map(|row| row.parent.is_empty()).collect::<Vec<_>>(), [false, true]);
    assert!(matches!(commit(&cluster, vec![follower]), Err(SnapshotError::Cancelled)));
    let mut block = [0; 512];
    cluster.block_on(reader.read_into(0, &mut block)).unwrap();
    assert_eq!(block, [1; 512], "an open reader keeps its backup");
    cluster.block_on(reader.close()).unwrap();

    for name in ["a", "b"] {
        let mut writer = Writer::open(&cluster, name, vec![2; SIZE]);
        writer.write(&cluster, MIB + 512, 2 * MIB);
        let mut data = writer.close(&cluster);
        let demoted = cluster.block_on(cluster.control().open_for_demotion(name)).unwrap();
        commit(&cluster, vec![demoted]).unwrap();
        let follower = fill(&cluster, name, 4, MIB);
        assert_leftovers(&cluster, &follower, MIB);
        assert_contents(&cluster, name, &data);
        commit(&cluster, vec![follower]).unwrap();
        data[..MIB].fill(4);
        assert_contents(&cluster, name, &data);
    }
}
