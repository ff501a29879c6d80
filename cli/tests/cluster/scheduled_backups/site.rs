//! A small cluster with an encrypted repository.

use std::path::Path;

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::{self, Durability};

use crate::{
    shell::{Background, LIMIT, Shell},
    tool::file,
};

pub(super) const MIB: u64 = 1 << 20;

pub(super) struct Site {
    pub(super) shell: Shell,
    pub(super) cluster: Cluster,
}

impl Site {
    /// `shared` holds the repository and its key.
    pub(super) fn start(shared: &Path, volumes: &[&str]) -> Self {
        let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.set("TIDEWATER_BACKUP_REPO", file(shared, "repo"));
        shell.set("TIDEWATER_BACKUP_KEY_FILE", file(shared, "key"));
        shell.set("RUST_LOG", "info");
        shell
            .run("k=$TIDEWATER_BACKUP_KEY_FILE; [ -e $k ] || head -c 32 /dev/urandom | base64 >$k");
        let site = Self { shell, cluster };
        for name in volumes {
            site.create(name);
        }
        site
    }

    pub(super) fn create(&self, name: &str) {
        self.cluster.create_volume(name, 8 * MIB, 1, Durability::Sync).expect("created");
        self.write(name, 1, 2 * MIB);
    }

    pub(super) fn write(&self, name: &str, byte: u8, len: u64) {
        self.cluster.block_on(async {
            let opened = self.cluster.control().volume(name).open(Open::exclusive()).await;
            let volume = opened.expect("opened");
            volume.write_at(0, vec![byte; len as usize]).await.expect("written");
            volume.close().await.expect("closed");
        });
    }

    pub(super) fn first_byte(&self, name: &str) -> Option<u8> {
        self.cluster.block_on(async {
            let volume = self.cluster.control().volume(name).open(Open::read_only()).await.ok()?;
            let data = volume.read_at(0, 4096).await.expect("read");
            volume.close().await.expect("closed");
            Some(data[0])
        })
    }

    pub(super) fn schedule(&self, options: &str) -> Background {
        self.shell.start(&format!("tidewater backup schedule {options}"))
    }

    /// Empty until the repository exists.
    pub(super) fn backups(&self, name: &str) -> Vec<Value> {
        self.shell.code_of(&format!("tidewater backup list --volume {name} -o json >list"));
        let listed = std::fs::read(self.cluster.directory().join("list")).expect("readable");
        let listed: Value = serde_json::from_slice(&listed).unwrap_or_default();
        listed["items"].as_array().cloned().unwrap_or_default()
    }

    pub(super) fn snapshots(&self, name: &str) -> Vec<String> {
        let request = rpc::ListSnapshotsRequest { volume: name.to_owned() };
        let listed = self.cluster.block_on(self.cluster.control().list_snapshots(request));
        listed.expect("listed").snapshots.into_iter().map(|snapshot| snapshot.name).collect()
    }

    pub(super) fn wait(&self, what: &str, is_done: impl Fn() -> bool) {
        wait_until(what, LIMIT, || is_done().then_some(()).ok_or_else(String::new))
            .unwrap_or_else(|error| panic!("{error}\n{}", self.shell.printed()));
    }

    /// Waits for `count` further occurrences of `text` in the log.
    pub(super) fn await_logged(&self, text: &str, count: usize) {
        let logged = || self.shell.printed().matches(text).count();
        let before = logged();
        self.wait(text, || logged() >= before + count);
    }

    pub(super) fn await_finding(&self, pattern: &str) {
        self.shell.await_code(&format!("{{ tidewater health || true; }} | grep '{pattern}'"), 0);
    }
}
