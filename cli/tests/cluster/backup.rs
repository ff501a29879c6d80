//! Backups of real clusters to a directory and to a real S3 server.

pub(crate) mod live;
mod standby;

use std::{fs, path::Path};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::Durability;

use crate::{
    golden,
    on_tls::reran_on_tls,
    operations::{BACKUP_SECTIONS, section},
    s3,
    scene::four_servers,
    shell::Shell,
    small_disk::SmallDisk,
    tool::{file, have},
};

const MIB: usize = 1 << 20;
const SIZE: usize = 24 * MIB + 4096;
const VOLUME: &str = "prod/db-01";
const GUIDE_KEY_ID: &str = "ceb0aa53f284ace5";

/// A one-server cluster, a shell that talks to it, and the expected content of its volume.
struct Site {
    shell: Shell,
    cluster: Cluster,
    data: Vec<u8>,
}

impl Site {
    fn start(segment_bytes: u64) -> Self {
        let spec = ClusterSpec { chunkservers: 1, ..four_servers(segment_bytes) };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        Self { shell, cluster, data: vec![0; SIZE] }
    }

    /// Four random chunks and a random last block.
    fn with_volume() -> Self {
        let mut site = Self::start(8 << 20);
        site.cluster.create_volume(VOLUME, SIZE as u64, 1, Durability::Sync).expect("created");
        site.write(VOLUME, 6 * MIB, 4 * MIB);
        site.write(VOLUME, SIZE - 4096, 4096);
        site
    }

    fn write(&mut self, volume: &str, offset: usize, len: usize) {
        let part = &mut self.data[offset..offset + len];
        StdRng::seed_from_u64((offset + len) as u64).fill_bytes(part);
        self.cluster.block_on(async {
            let volume =
                self.cluster.control().volume(volume).open(Open::exclusive()).await.expect("opens");
            volume.write_at(offset as u64, part.to_vec()).await.expect("written");
            volume.close().await.expect("closed");
        });
    }

    fn assert_content(&self, volume: &str, expected: &[u8]) {
        let found = self.cluster.block_on(async {
            let volume =
                self.cluster.control().volume(volume).open(Open::read_only()).await.expect("opens");
            volume.read_at(0, SIZE as u32).await.expect("read")
        });
        assert!(found == expected, "{volume} differs");
    }

    /// Runs a command and returns its JSON output, or its error if there is no output.
    fn json(&self, command: &str, code: i32) -> Value {
        let found =
            self.shell.code_of(&format!("tidewater {command} -o json --timeout 60s >out 2>err"));
        let [out, err] = ["out", "err"]
            .map(|name| fs::read_to_string(self.cluster.directory().join(name)).expect("written"));
        assert_eq!(found, Some(code), "{command}\n{out}{err}");
        let text = if out.is_empty() { err.lines().last().expect("an error") } else { &out };
        serde_json::from_str(text).expect("JSON")
    }

    fn count(&self, command: &str) -> usize {
        self.json(command, 0)["items"].as_array().expect("a list").len()
    }

    /// Takes a full and an incremental backup, prunes the first, and returns the id of the second.
    fn back_up_twice(&mut self) -> String {
        self.json(&format!("snapshot create {VOLUME}@one"), 0);
        let first = self.json(&format!("backup create {VOLUME}@one"), 0);
        assert_eq!(first["dataBytes"], 4 * MIB + 4096);
        self.write(VOLUME, 7 * MIB + 512, 512);
        self.write(VOLUME, 17 * MIB, 4096);
        let second = self.json(&format!("backup create {VOLUME}"), 0);
        assert_eq!(second["readBytes"], 2 * MIB, "{second:#}");
        assert_eq!(second["addedBytes"].as_u64().expect("a number") as usize / MIB, 1);
        assert_eq!(self.count("snapshot list"), 1, "the temporary snapshot remains");
        golden::pin("backup", "backup create", &second);
        golden::pin("backup", "backup list", &self.json("backup list", 0));

        self.json("backup prune --keep-last 1", 1);
        let pruned = self.json("backup prune --keep-last 1 --yes", 0);
        assert_eq!(
            (&pruned["removedBackups"][0], &pruned["removedObjects"]),
            (&first["id"], &2.into())
        );
        golden::pin("backup", "backup prune", &pruned);
        assert_eq!(self.json("backup verify", 0)["chunks"], 6);
        second["id"].as_str().expect("an id").to_owned()
    }
}

fn largest_file(directory: &Path) -> std::path::PathBuf {
    let groups = fs::read_dir(directory).expect("readable").flatten();
    let files = groups.flat_map(|group| fs::read_dir(group.path()).expect("readable").flatten());
    files.max_by_key(|file| file.metadata().expect("exists").len()).expect("a file").path()
}

#[test]
fn a_backup_in_a_directory_restores_into_another_cluster_and_damage_is_named() {
    if !have(&["bash"]) {
        return;
    }
    let mut site = Site::with_volume();
    let mut other = Site::start(4 << 20);
    let repository = site.cluster.directory().join("repository");
    for site in [&mut site, &mut other] {
        site.shell.set("TIDEWATER_BACKUP_REPO", file(&repository, ""));
    }
    site.json("backup list", 3);
    site.json("backup create absent", 3);
    assert!(!repository.exists());
    let id = site.back_up_twice();
    golden::pin("backup", "backup restore", &other.json(&format!("backup restore {id} copy"), 0));
    other.assert_content("copy", &site.data);
    other.json(&format!("backup restore {id} copy"), 4);

    // A clone's backup includes the data that it shares with its parent.
    site.json(&format!("snapshot create {VOLUME}@two"), 0);
    site.json(&format!("snapshot clone {VOLUME}@two clone"), 0);
    site.write("clone", 8 * MIB, 8192);
    site.json("backup create clone", 0);
    other.json("backup restore clone clone", 0);
    other.assert_content("clone", &site.data);
    let clone = site.json("backup list --volume clone", 0)["items"][0]["id"].clone();
    site.json(&format!("backup prune --yes --backup {clone}"), 0);

    let object = largest_file(&repository.join("objects"));
    let mut bytes = fs::read(&object).expect("readable");
    bytes[MIB / 2] ^= 1;
    fs::write(&object, bytes).expect("writable");
    let verified = site.json("backup verify", 6);
    golden::pin("backup", "backup verify", &verified);
    let named = verified["damaged"][0]["object"].as_str().expect("a name");
    assert!(object.ends_with(named), "{verified:#}");
    let failed = other.json(&format!("backup restore {id} broken"), 6);
    assert!(failed.to_string().contains(named), "{failed:#}");
    assert_eq!((other.count("volume list"), other.count("volume trash list")), (2, 0));
    site.json(&format!("backup create {VOLUME} --full"), 0);
    site.json("backup verify", 0);
}

#[test]
fn a_killed_backup_is_not_listed_and_blocks_pruning_only_while_it_runs() {
    if !have(&["bash"]) {
        return;
    }
    let mut site = Site::with_volume();
    site.shell.set("TIDEWATER_BACKUP_REPO", "repository");
    site.json(&format!("snapshot create {VOLUME}@one"), 0);
    // Without its chunkserver, the backup waits for its first read.
    site.cluster.kill(tidewater_cli::harness::Daemon::Chunkserver(0)).expect("killed");
    let backup = site.shell.start(&format!("tidewater backup create {VOLUME}@one"));
    site.shell.await_code("ls repository/locks/*.backup", 0);
    assert!(site.json("backup prune", 4).to_string().contains("a backup is in progress"));
    drop(backup);
    assert_eq!(site.count("backup list"), 0);
    site.json("backup prune", 0);
    site.shell.run("test -z \"$(ls repository/locks)\"");
}

#[test]
fn a_command_names_the_repository_that_it_waits_for() {
    if !have(&["bash"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let shell = Shell::new(directory.path());
    shell.run("mkdir hung; mkfifo hung/repository.json");
    let _list = shell.start("tidewater backup list --repo hung 2>err");
    shell.await_code("grep 'waiting for repository hung' err", 0);
}

#[test]
fn a_backup_to_s3_is_incremental_repairs_what_it_reuses_and_needs_explicit_credentials() {
    let Some(weed) = s3::binary().filter(|_| have(&["bash", "curl"])) else { return };
    let mut site = Site::with_volume();
    let directory = site.cluster.directory().to_owned();
    let _server = s3::start_remote(&weed, &mut site.shell, &directory, 50 << 20);
    site.shell.set("TIDEWATER_BACKUP_REPO", format!("s3://{}/site a/", s3::BUCKET));
    site.json("backup list", 3);
    let id = site.back_up_twice();
    let hash = blake3::hash(&site.data[6 * MIB..7 * MIB]).to_hex();
    site.shell.run(&format!(
        "curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY -X PUT -d corrupt \
         -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' $AWS_ENDPOINT_URL/{}/site%20a/objects/{}/{hash}",
        s3::BUCKET,
        &hash[..2]
    ));
    let repaired = site.json(&format!("backup create {VOLUME}"), 0);
    assert_eq!(repaired["addedBytes"].as_u64().expect("a number") as usize / MIB, 1);
    site.json(&format!("backup restore {id} copy"), 0);
    site.assert_content("copy", &site.data);

    site.shell.set("AWS_SECRET_ACCESS_KEY", "wrong");
    assert!(site.json("backup list", 1).to_string().contains("403"));
    site.shell.set("AWS_SECRET_ACCESS_KEY", "");
    assert!(site.json("backup list", 2).to_string().contains("no credentials"));
}

#[test]
fn an_encrypted_backup_in_s3_restores_after_its_key_is_replaced() {
    let Some(weed) = s3::binary().filter(|_| have(&["bash"])) else { return };
    let mut site = Site::with_volume();
    let directory = site.cluster.directory().to_owned();
    let _server = s3::start(&weed, &mut site.shell, &directory);
    site.shell.set("TIDEWATER_BACKUP_REPO", format!("s3://{}/vault", s3::BUCKET));
    site.shell.run(r"head -c 32 /dev/urandom >key; printf '\xef\xbb\xbfopen sesame\r\n' >words");
    site.json(&format!("backup create {VOLUME} --key-file ''"), 2);
    site.shell.set("TIDEWATER_BACKUP_PASSPHRASE", "");
    site.json(&format!("backup create {VOLUME}"), 2);
    site.shell.set("TIDEWATER_BACKUP_KEY_FILE", "key");
    let id = site.back_up_twice();

    let added = site.json("backup key add --new-passphrase-file words --label safe", 0);
    golden::pin("backup", "backup key add", &added);
    let keys = site.json("backup key list", 0);
    golden::pin("backup", "backup key list", &keys);
    let remove = format!("backup key remove {}", keys["items"][0]["id"]);
    site.json(&format!("{remove} --yes"), 4);
    site.json(&format!("{remove} --passphrase-file words"), 1);
    let removed = site.json(&format!("{remove} --yes --passphrase-file <(cat words)"), 0);
    golden::pin("backup", "backup key remove", &removed);
    assert!(site.json("backup list", 2).to_string().contains("wrong key file"));

    site.shell.set("TIDEWATER_BACKUP_PASSPHRASE", "open sesame");
    assert!(site.json("backup list", 2).to_string().contains("give either"));
    site.shell.set("TIDEWATER_BACKUP_KEY_FILE", "");
    site.json(&format!("backup restore {id} copy"), 0);
    site.assert_content("copy", &site.data);
    site.shell.run("tidewater backup list --help");
    assert!(!site.shell.printed().contains("sesame"));
}

#[test]
fn a_backup_to_a_locked_bucket_survives_a_faulty_https_proxy() {
    let Some(weed) = s3::binary().filter(|_| have(&["bash"])) else { return };
    let mut site = Site::with_volume();
    let directory = site.cluster.directory().to_owned();
    let (_server, port) = s3::start(&weed, &mut site.shell, &directory);
    let proxy = s3::proxy::start(port, &directory.join("authority.pem"));
    site.shell.set("TIDEWATER_BACKUP_REPO", format!("s3://{}", s3::LOCKED_BUCKET));
    site.shell.set("AWS_ENDPOINT_URL_S3", format!("https://127.0.0.1:{proxy}"));
    assert!(site.json("backup list", 1).to_string().contains("AWS_CA_BUNDLE"));
    site.shell.set("AWS_CA_BUNDLE", "authority.pem");
    let id = site.back_up_twice();
    site.json(&format!("backup restore {id} copy"), 0);
    site.assert_content("copy", &site.data);
}

#[test]
fn backups_follow_a_renamed_volume_and_a_reused_name_loses_none() {
    if !have(&["bash"]) {
        return;
    }
    let mut site = Site::with_volume();
    site.shell.set("TIDEWATER_BACKUP_REPO", "repository");
    site.json(&format!("snapshot create {VOLUME}@early"), 0);
    site.write(VOLUME, 0, 4096);
    site.json(&format!("backup create {VOLUME}"), 0);
    let early = site.json(&format!("backup create {VOLUME}@early"), 0);
    site.json(&format!("volume rename {VOLUME} archive"), 0);
    site.cluster.create_volume(VOLUME, SIZE as u64, 1, Durability::Sync).expect("created");
    site.json(&format!("backup create {VOLUME}"), 0);
    let pruned = site.json("backup prune --keep-last 1 --yes", 0);
    assert_eq!(pruned["removedBackups"], Value::from(vec![early["id"].clone()]));

    site.json("backup create archive", 0);
    assert_eq!(site.count("backup list --volume archive"), 2);
    site.json("backup restore archive old", 0);
    site.assert_content("old", &site.data);
    site.json(&format!("backup restore {VOLUME} new"), 0);
    site.assert_content("new", &vec![0; SIZE]);
}

#[test]
fn a_prune_frees_a_disk_without_blocks_or_inodes() {
    if !have(&["bash"]) || !SmallDisk::can_be_had() {
        return;
    }
    let mut site = Site::with_volume();
    let point = site.cluster.directory().join("disk");
    fs::create_dir(&point).expect("created");
    let disk = SmallDisk::under(point.clone(), "16M");
    site.shell.set("TIDEWATER_BACKUP_REPO", "disk/repository");
    site.json(&format!("backup create {VOLUME}"), 0);
    site.write(VOLUME, 6 * MIB, 3 * MIB);
    site.json(&format!("backup create {VOLUME}"), 0);
    let temporary = format!("{}#1", largest_file(&point.join("repository/objects")).display());
    fs::write(&temporary, "unfinished").expect("writable");
    let vault = "--repo disk/vault --key-file";
    site.shell.run("head -c 32 /dev/urandom >kept; head -c 32 /dev/urandom >revoked");
    site.cluster.create_volume("empty", MIB as u64, 1, Durability::Sync).expect("created");
    site.json(&format!("backup create empty {vault} kept"), 0);
    let added = site.json(&format!("backup key add --new-key-file revoked {vault} kept"), 0);
    let fill = || {
        disk.fill();
        let full = (0..).find_map(|number| fs::write(point.join(format!("{number}")), "").err());
        assert_eq!(full.expect("finite").kind(), std::io::ErrorKind::StorageFull);
    };

    fill();
    let remove = format!("backup key remove {} --yes {vault}", added["id"]);
    site.json(&format!("{remove} revoked"), 4);
    site.json(&format!("{remove} kept"), 0);
    site.json(&format!("backup list {vault} revoked"), 2);
    assert_eq!(site.count(&format!("backup key list {vault} kept")), 1);

    fill();
    assert!(site.json(&format!("backup create {VOLUME}"), 1).to_string().contains("No space"));
    assert_eq!(site.json("backup prune --keep-last 1 --yes", 0)["removedObjects"], 4);
    assert!(!Path::new(&temporary).exists());
    site.json(&format!("backup create {VOLUME}"), 0);
    site.json("backup verify", 0);
}

#[test]
fn the_backup_guide_runs() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let site = Site::with_volume();
    site.cluster.create_volume("prod/wal-01", 1 << 30, 1, Durability::Sync).expect("created");
    for command in BACKUP_SECTIONS.into_iter().flat_map(section) {
        let first_key =
            "$(tidewater backup key list --repo vault --key-file backup.key -o name | sed -n 1p)";
        site.shell.run(&command.replace("/mnt/", "").replace(GUIDE_KEY_ID, first_key));
    }
    crate::transcript::assert_current(&BACKUP_SECTIONS, &site.shell.printed());
    site.assert_content("prod/db-01-restored", &site.data);
}

#[test]
fn a_group_is_restored_completely_or_not_at_all() {
    if !have(&["bash"]) {
        return;
    }
    let mut site = Site::with_volume();
    site.shell.set("TIDEWATER_BACKUP_REPO", "repository");
    site.cluster.create_volume("log", SIZE as u64, 1, Durability::Sync).expect("created");
    site.json(&format!("snapshot create {VOLUME}@apart"), 0);
    site.json("snapshot create log@apart", 0);
    site.json(&format!("backup create {VOLUME}@apart log@apart"), 2);
    site.json(&format!("snapshot create {VOLUME}@both log@both"), 0);
    let first = site.json(&format!("backup create log@both {VOLUME}@both"), 0);
    let first = first["items"][0]["id"].as_str().expect("an id");
    site.json("backup restore --group log copy", 2);
    assert_eq!(site.count("backup restore --group log 'a/{}'"), 2);
    site.assert_content(&format!("a/{VOLUME}"), &site.data);
    site.assert_content("a/log", &vec![0; SIZE]);

    let second = site.json(&format!("backup create log {VOLUME}"), 0);
    assert_eq!(site.count("snapshot list"), 4, "a temporary snapshot remains");
    site.json(&format!("backup prune --yes --backup {}", second["items"][1]["id"]), 0);
    site.json("backup prune --yes --keep-last 1", 0);
    let refusal = site.json("backup restore --group log 'b/{}'", 4).to_string();
    assert!(refusal.contains("incomplete") && refusal.contains(first), "{refusal}");

    let objects = site.cluster.directory().join("repository/objects");
    fs::remove_file(largest_file(&objects)).expect("removed");
    site.json(&format!("backup restore --group {first} 'b/{{}}'"), 6);
    assert_eq!(site.count("volume list"), 4, "part of the damaged group was restored");
}
