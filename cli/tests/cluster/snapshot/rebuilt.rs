//! Snapshots and clones in metadata that was rebuilt from the chunkservers.

use super::*;

#[test]
fn a_clone_regains_its_parent_without_a_further_command() {
    let mut cluster = Cluster::start(spec(1)).unwrap();
    cluster.create_volume("base", SIZE as u64, 1, Durability::Sync).unwrap();
    let mut base = Writer::open(&cluster, "base", vec![0; SIZE]);
    base.write(&cluster, 2 * SEGMENT, BLOCK);
    let inherited = base.close(&cluster);
    ok(&cluster, "snapshot create base@s");
    ok(&cluster, "snapshot clone base@s clone");
    // The clone has no replica of the last segment, which it inherits.
    let mut clone = Writer::open(&cluster, "clone", inherited);
    clone.write(&cluster, 0, BLOCK);
    let expected = clone.close(&cluster);

    let server = Daemon::Chunkserver(0);
    cluster.stop(server).unwrap();
    cluster.kill(Daemon::Meta(0)).unwrap();
    let shell = Shell::new(cluster.directory());
    let node = format!("--id 11 --data-dir m11 --listen {}", cluster.endpoints()[0]);
    shell.run(&format!("tidewater debug rebuild-table --out rebuilt {server}"));
    shell.run(&format!("tidewater meta restore --backup rebuilt --servers 1 {node}"));
    let _meta = shell.start(&format!("tidewater meta run {node} --metrics-listen 127.0.0.1:0"));
    cluster.launch(server).unwrap();
    // The attach is retried during the restore, so it arrives before any primary has reported.
    assert_contents(&cluster, "recovered-v2", &expected);
    await_output(&mut cluster, "volume show recovered-v2", |shown| shown["parent"].is_string());
    await_output(&mut cluster, "snapshot list", |list| list["items"][0]["state"] == "ready");
}
