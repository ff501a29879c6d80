//! Restores lost metadata from a backup, using the commands from the recovery guide.

use std::{collections::BTreeMap, fs};

use tidewater_cli::{
    harness::{ClusterSpec, Daemon, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::{self, meta_client::MetaClient};

use crate::{
    on_tls::reran_on_tls,
    operations::{RESTORE, section},
    scene::{Scene, three_servers},
    shell::{Background, LIMIT, Shell},
    telemetry::{small, start},
    tool::have,
};

const SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS: u64 = 6;
/// Placed before the backup; the others after it.
const PLACED: u64 = 3;
/// Where the page puts data, and the first two addresses that it takes.
const PAGE_BACKUP: &str = "/backup/meta";
const PAGE_DIRECTORY: &str = "/var/lib/tidewater";
const PAGE_ADDRESSES: [&str; 2] = ["127.0.0.1:7401", "127.0.0.1:7402"];

/// Last acknowledged round of each segment.
type Acked = BTreeMap<u64, u64>;

fn block(segment: u64, round: u64) -> Vec<u8> {
    (segment ^ (round << 8)).to_le_bytes().repeat(4096 / 8)
}

fn write(nbd: &mut NbdClient, acked: &mut Acked, segments: std::ops::Range<u64>, round: u64) {
    for segment in segments {
        nbd.write(segment * SEGMENT_BYTES, &block(segment, round), false).expect("written");
        acked.insert(segment, round);
    }
}

fn check(nbd: &mut NbdClient, acked: &Acked) {
    for (&segment, &round) in acked {
        let mut back = vec![0; 4096];
        nbd.read(segment * SEGMENT_BYTES, &mut back).expect("read");
        assert_eq!(back, block(segment, round), "segment {segment}, round {round}");
    }
}

/// The commands of the page, with this cluster's directories and addresses.
struct Restore {
    shell: Shell,
    directory: String,
    addresses: Vec<String>,
    running: Vec<Background>,
}

impl Restore {
    fn ours(&self, text: &str) -> String {
        let text = text
            .replace(PAGE_BACKUP, &format!("{}/backup", self.directory))
            .replace(PAGE_DIRECTORY, &self.directory);
        let place = |text: String, (theirs, ours): (&&str, &String)| text.replace(*theirs, ours);
        PAGE_ADDRESSES.iter().zip(&self.addresses).fold(text, place)
    }

    fn run(&mut self, text: &str) {
        if text.contains(" run ") {
            self.running.push(self.shell.start(&self.ours(text)));
            return;
        }
        // Retry, because the servers that the command needs may still be starting.
        wait_until(text, LIMIT, || match self.shell.code_of(&self.ours(text)) {
            Some(0) => Ok(()),
            other => Err(format!("exit code {other:?}")),
        })
        .unwrap_or_else(|error| panic!("{error}\n{}", self.shell.printed()));
    }
}

#[test]
fn a_cluster_restored_from_a_backup_continues_with_all_that_was_acknowledged_since() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let mut scene = Scene::start(
        ClusterSpec { metas: 3, ..three_servers(SEGMENT_BYTES) },
        SEGMENTS * SEGMENT_BYTES,
    );
    let mut nbd = scene.nbd();
    let mut acked = Acked::new();
    write(&mut nbd, &mut acked, 0..PLACED, 1);
    let mut commands = section(RESTORE).into_iter();
    let directory = scene.cluster.directory().to_str().expect("UTF-8").to_owned();
    let mut shell = Shell::new(scene.cluster.directory());
    let addresses = scene.cluster.endpoints().to_vec();
    shell.set("TIDEWATER_ENDPOINT", addresses.join(","));
    let mut restore = Restore { shell, directory, addresses, running: Vec::new() };
    restore.run(&commands.next().expect("the backup"));

    // Make the backup stale: change data, segments, epochs, replica sets and tokens.
    write(&mut nbd, &mut acked, 0..PLACED + 1, 2);
    let away = Daemon::Chunkserver(1);
    scene.cluster.kill(away).expect("killed");
    write(&mut nbd, &mut acked, 0..PLACED + 1, 3);
    scene.cluster.restart(away).expect("restarted");
    scene.await_full_redundancy();
    scene.cluster.restart(scene.gateway).expect("attached again");
    let mut nbd = scene.nbd();
    write(&mut nbd, &mut acked, PLACED..SEGMENTS, 4);
    let known = scene.cluster.segments(scene.volume).expect("listed");

    // Destroy the metadata. Attached volumes keep working.
    for meta in (0..scene.cluster.spec().metas).map(Daemon::Meta) {
        scene.cluster.kill(meta).expect("killed");
        fs::remove_dir_all(scene.cluster.directory().join(meta.to_string())).expect("removed");
    }
    write(&mut nbd, &mut acked, 0..SEGMENTS, 5);
    for text in commands {
        if text.contains("finish-restore") {
            // All servers report their replicas, so the restore finishes without abandoning any.
            scene.await_full_redundancy();
            let now = scene.cluster.segments(scene.volume).expect("listed");
            assert_eq!(now.len(), SEGMENTS as usize, "segments placed later are taken over");
            for (before, now) in known.iter().zip(&now) {
                let raised = now.epoch > before.epoch && now.token > before.token;
                assert!(raised, "{before:?} became {now:?}");
            }
        }
        restore.run(&text);
    }
    scene.cluster.restart(scene.gateway).expect("attached again");
    scene.nbd().flush().expect_err("the backup cannot show that nobody else has written since");
    let mut nbd = scene.restarted_nbd();
    check(&mut nbd, &acked);
    write(&mut nbd, &mut acked, 0..SEGMENTS, 6);
    check(&mut nbd, &acked);
}

#[test]
fn meta_nodes_from_before_a_restore_cannot_delete_the_replicas() {
    if !have(&["bash"]) {
        return;
    }
    let mut cluster = start(small());
    let server = Daemon::Chunkserver(0);
    let old_meta = Daemon::Meta(0);
    let directory = cluster.directory().to_owned();
    let mut shell = Shell::new(&directory);
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    fs::write(directory.join("disk.raw"), block(1, 1)).expect("written");
    shell.run("tidewater volume import disk.raw disk --replicas 1");
    shell.run("tidewater cluster backup backup");
    cluster.kill(old_meta).expect("killed");

    let node = format!("--id 11 --data-dir m11 --listen {}", cluster.endpoints()[0]);
    let run_restored = format!("tidewater meta run {node} --metrics-listen 127.0.0.1:0");
    shell.run(&format!("tidewater meta restore --backup backup --servers 1 {node}"));
    let restored = shell.start(&run_restored);
    shell.await_code(&format!("test -e {server}/revision.json"), 0);
    shell.await_code("tidewater health", 0);
    restored.stop();

    // The old node returns at its address, first to the running chunkserver and then to a restarted one.
    cluster.launch(old_meta).expect("started");
    shell.await_code("tidewater volume delete disk --yes", 0);
    shell.run("tidewater volume trash purge v2 --confirm disk");
    shell.await_code("grep NODE_DOWN <(tidewater health)", 0);
    cluster.kill(server).expect("killed");
    cluster.launch(server).expect("started");
    shell.await_code(&format!("grep 'restored from a backup since' {server}.log"), 0);
    // A chunkserver that has registered with the restored cluster may still ask this node for its records.
    let filter = Some(rpc::watch_request::Filter::Server(1));
    let request = rpc::WatchRequest { filter, from_revision: 0, known_revision: 1 << 40 };
    let watched = cluster.block_on(async {
        let meta = MetaClient::connect(format!("http://{}", cluster.endpoints()[0])).await;
        meta.expect("connected").watch(request).await.map(drop)
    });
    assert_eq!(watched.expect_err("refused").code(), tonic::Code::Unavailable);
    cluster.kill(old_meta).expect("killed");

    let _restored = shell.start(&run_restored);
    shell.await_code("tidewater health", 0);
    shell.run("cmp -n 4096 disk.raw <(tidewater volume export disk -)");
}
