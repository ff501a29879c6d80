//! Encrypted volumes through their life cycle: keys, front ends, and the operations that need no key.

mod mounts;
mod recovery;

use std::{fs, net::SocketAddr, os::unix::fs::MetadataExt as _, path::Path};

use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_client::{
    BlockDevice as _, BlockDeviceExt as _, Open, Volume,
    device::contract,
    keys::{Secret, SecretKind},
};

use crate::{
    binary::{Ran, tidewater},
    golden::pin,
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    scene::{IO_LIMIT, three_servers},
    shell::{LIMIT, Shell},
    tool::{file, have},
};

pub(crate) const GUIDE: [&str; 2] = ["Encrypted volumes", "Encrypting an existing volume"];
const MIB: usize = 1 << 20;
const SEGMENT_BYTES: u64 = 8 << 20;
const SIZE: usize = 16 * MIB;
/// Occurs in every sector that a test writes.
const MARKER: &str = "confidential";
/// The contents of the files `a.key` and `b.key`.
const KEYS: [&str; 2] =
    ["first-key-0123456789abcdefghijklmnop", "other-key-0123456789abcdefghijklmnop"];
const USAGE: i32 = 2;
const CONFLICT: i32 = 4;

fn secret(index: usize) -> Secret {
    Secret::new(SecretKind::KeyFile, KEYS[index].as_bytes()).expect("a valid key")
}

fn text(round: u8, len: usize) -> Vec<u8> {
    format!("{MARKER}{round:03}\n").into_bytes().repeat(len / 16)
}

/// Fails if a file below `path` has one of the `needles`. Returns the number of bytes searched.
fn assert_absent(path: &Path, needles: &[&[u8]]) -> u64 {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("readable").flatten();
        return entries.map(|entry| assert_absent(&entry.path(), needles)).sum();
    }
    let bytes = if path.is_file() { fs::read(path).unwrap_or_default() } else { Vec::new() };
    // Most of a journal is zeroes, and a comparison is much faster than an unoptimised search.
    let zeroes = [0; 4096];
    let step = 4096;
    for (index, _) in bytes.chunks(step).enumerate().filter(|(_, block)| **block != zeroes) {
        let start = (index * step).saturating_sub(64);
        let part = &bytes[start..bytes.len().min((index + 1) * step)];
        for needle in needles {
            let mut rest = part;
            while let Some(at) = memchr(needle[0], rest) {
                assert!(!rest[at..].starts_with(needle), "{} has a secret", path.display());
                rest = &rest[at + 1..];
            }
        }
    }
    bytes.len() as u64
}

/// The standard library's search for a byte is optimised even in a development build.
fn memchr(byte: u8, mut bytes: &[u8]) -> Option<usize> {
    let all = bytes;
    let skipped = std::io::BufRead::skip_until(&mut bytes, byte).expect("a slice");
    skipped.checked_sub(1).filter(|&at| all[at] == byte)
}

/// A cluster, and a separate directory for the client's own files.
struct Site {
    cluster: Cluster,
    home: tempfile::TempDir,
}

impl Site {
    fn start(spec: ClusterSpec) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        for (name, content) in [("a.key", KEYS[0]), ("b.key", KEYS[1]), ("empty.key", "")] {
            fs::write(home.path().join(name), content).expect("written");
        }
        let spec = ClusterSpec { journal_bytes: 32 << 20, ..spec };
        Self { cluster: Cluster::start(spec).expect("the cluster starts"), home }
    }

    /// Runs a command, in which `./NAME` is a file of the client.
    fn run(&self, line: &str) -> Ran {
        let word = |word: &str| {
            word.strip_prefix("./").map_or(word.to_owned(), |name| file(self.home.path(), name))
        };
        let words: Vec<_> = line.split(' ').map(word).collect();
        let endpoints = self.cluster.endpoints().join(",");
        let mut args: Vec<_> = words.iter().map(String::as_str).collect();
        args.extend(["-o", "json", "--yes", "--timeout", "1m", "--endpoint", &endpoints]);
        tidewater(&args)
    }

    fn ok(&self, line: &str) -> Value {
        self.run(line).expect_code(0).json()
    }

    #[track_caller]
    fn refuses(&self, line: &str, code: i32, reason: &str) {
        let stderr = self.run(line).expect_code(code).stderr;
        assert!(stderr.contains(reason), "{line}: {stderr}");
    }

    fn shell(&self) -> Shell {
        let mut shell = Shell::new(self.home.path());
        shell.set("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(","));
        shell
    }

    fn open(&self, name: &str, options: Open) -> Volume {
        self.cluster.block_on(self.cluster.control().volume(name).open(options)).expect("opens")
    }

    /// Imports the volume `v` with `a.key`, and returns its contents. Both segments have a little data.
    fn import(&self, replicas: u8) -> Vec<u8> {
        let mut model = vec![0; SIZE];
        for at in [0, 9 * MIB] {
            model[at..at + 65_536].copy_from_slice(&text(1, 65_536));
        }
        fs::write(self.home.path().join("image"), &model).expect("written");
        let line = format!("volume import ./image v --replicas {replicas} --key-file ./a.key");
        assert_eq!(self.ok(&line)["encrypted"], true);
        model
    }

    /// Writes one sector, so that a clone must copy up the rest of its block.
    fn write(&self, name: &str, key: usize, model: &mut [u8], round: u8) {
        let volume = self.open(name, Open::exclusive().secret(secret(key)));
        let at = 512 * usize::from(round);
        self.cluster.block_on(volume.write_at(at as u64, text(round, 512))).expect("written");
        self.cluster.block_on(volume.close()).expect("closed");
        model[at..at + 512].copy_from_slice(&text(round, 512));
    }

    /// Checks a volume's contents, and that it refuses a client without a key.
    #[track_caller]
    fn assert_holds(&self, name: &str, key: usize, model: &[u8]) {
        let volume = self.open(name, Open::read_only().secret(secret(key)));
        assert_eq!(volume.info().size_bytes, model.len() as u64, "{name}");
        for at in [0, 9 * MIB, model.len() - 131_072] {
            let data = self.cluster.block_on(volume.read_at(at as u64, 131_072)).expect("read");
            assert!(data == model[at..at + 131_072], "{name} differs at {at}");
        }
        self.cluster.block_on(volume.close()).expect("closed");
        let keyless = self.cluster.control().volume(name).open(Open::read_only());
        let error = tidewater_client::Error::from(self.cluster.block_on(keyless).unwrap_err());
        assert_eq!(error.reason(), Some(tidewater_client::Reason::KeyRequired), "{name}: {error}");
    }

    /// Adds `b.key` to a volume, and removes `a.key`.
    fn rotate(&self, name: &str) {
        let first = self.ok(&format!("volume key list {name}"))["items"][0]["id"].clone();
        let first = first.as_str().expect("an id");
        self.ok(&format!("volume key add {name} --key-file ./a.key --new-key-file ./b.key"));
        self.ok(&format!("volume key remove {name} {first} --key-file ./b.key"));
    }

    /// Searches the servers' directories and logs, and `others`, for plaintext and for keys.
    fn assert_no_secrets(&self, master: &[u8], others: &[&Path]) {
        let needles = [MARKER.as_bytes(), &KEYS[0].as_bytes()[10..], &master[..32]];
        for path in others.iter().chain([&self.cluster.directory()]) {
            assert!(assert_absent(path, &needles) > 0, "{} is empty", path.display());
        }
    }

    fn master(&self, name: &str, key: usize) -> Vec<u8> {
        let volume = self.cluster.control().volume(name);
        let secret = secret(key);
        self.cluster.block_on(volume.unlock(&secret)).expect("unlocked").expose().as_ref().to_vec()
    }
}

#[test]
fn the_guide_runs_and_a_program_unlocks_only_its_own_volume() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let site = Site::start(three_servers(SEGMENT_BYTES));
    let shell = site.shell();
    // The recipe must copy a volume unchanged even if its data looks like a gzip file.
    let mut data = text(1, 8192);
    data[..3].copy_from_slice(b"\x1f\x8b\x08");
    fs::write(site.home.path().join("image"), &data).expect("written");
    fs::write(site.home.path().join("recovery.txt"), "correct horse\n").expect("written");
    site.ok("volume import ./image prod/db-01 --format raw");
    for command in GUIDE.into_iter().flat_map(section) {
        shell.run(&command.replace("/etc/tidewater/keys", "keys").replace("100GiB", "8KiB"));
    }
    let program = format!("--tls-dir {}", tls_directory("db"));
    site.ok(&format!("volume export prod/db-01 ./out --key-file ./keys/vault.key {program}"));
    assert!(fs::read(site.home.path().join("out")).expect("exported") == data);
    let mode = fs::metadata(site.home.path().join("out")).expect("exported").mode();
    assert_eq!(mode & 0o077, 0, "other users can access the plaintext");
    site.refuses(&format!("volume key list vault {program}"), 1, "permission denied");
    site.ok("volume export vault ./out.qcow2 --format raw --passphrase-file ./recovery.txt");
    shell.run("tidewater volume list | grep -E '^vault .* yes$'");
}

#[test]
fn a_missing_or_wrong_key_is_refused_and_keys_change_while_a_gateway_serves() {
    if !have(&["bash"]) {
        return;
    }
    let site = Site::start(three_servers(SEGMENT_BYTES));
    site.refuses("volume create v --size 1MiB --key-file ./empty.key", USAGE, "shorter than 32");
    site.refuses("volume create v --size 1MiB --passphrase-file ./empty.key", USAGE, "is empty");
    site.refuses("volume create v --size 1MiB --key-file ./gone", USAGE, "cannot read");
    site.ok("volume create plain --size 1MiB");
    let model = site.import(3);
    site.refuses("volume export v ./out", USAGE, "is encrypted");
    site.refuses("volume export v ./out --key-file ./b.key", USAGE, "wrong key file");
    site.refuses("volume export plain ./out --key-file ./a.key", USAGE, "is not encrypted");
    assert!(site.ok("volume du v")["dataBytes"].as_u64() <= Some(2 << 20), "it is thin");

    let mut shell = site.shell();
    let address = SocketAddr::from(([127, 0, 0, 1], shell.port()));
    let run = format!(
        "tidewater gateway run --export-all --key-dir keys --listen {address} --metrics-listen 127.0.0.1:0"
    );
    let connect = |name: &str| {
        let connect = || NbdClient::connect(address, name, IO_LIMIT).map_err(|e| e.to_string());
        wait_until("the gateway", LIMIT, connect).expect("serves")
    };
    let gateway = shell.start(&run);
    connect("plain").disconnect().expect("disconnected");
    assert!(NbdClient::connect(address, "v", IO_LIMIT).is_err(), "the gateway has no key yet");
    shell.run("mkdir keys; cp a.key keys/v.key");
    let mut nbd = connect("v");
    for intruder in [Open::exclusive(), Open::exclusive().secret(secret(1))] {
        let opened = site.cluster.control().volume("v").open(intruder.take_over());
        assert!(site.cluster.block_on(opened).is_err());
    }
    nbd.write(512, &text(2, 512), true).expect("a refused take-over has fenced nobody");

    let add = "volume key add v --key-file ./a.key --new-key-file ./b.key --label second";
    let added = site.ok(add);
    pin("encryption", "volume key add", &added);
    site.refuses(add, CONFLICT, "is already key");
    let listed = site.ok("volume key list v --key-file ./a.key");
    pin("encryption", "volume key list", &listed);
    let ids = [&listed["items"][0], &added].map(|key| key["id"].as_str().expect("an id"));
    assert_eq!(listed["items"][1]["label"], "second");
    let remove = |id: &str, key: &str| format!("volume key remove v {id} --key-file ./{key}.key");
    pin("encryption", "volume key remove", &site.ok(&remove(ids[0], "b")));
    site.refuses(&remove(ids[1], "b"), CONFLICT, "another key");
    site.refuses(&remove(ids[1], "a"), USAGE, "wrong key file");
    nbd.write(1024, &text(3, 512), true).expect("the attachment keeps its master key");

    shell.run("cp b.key keys/v.key");
    drop(gateway);
    let _gateway = shell.start(&run);
    drop(nbd);
    let mut back = vec![0; 2048];
    connect("v").read(0, &mut back).expect("read");
    assert!(back == [&model[..512], &text(2, 512), &text(3, 512), &model[..512]].concat());
    let logs = ["log", "state"].map(|name| site.home.path().join(name));
    site.assert_no_secrets(&site.master("v", 1), &[&logs[0], &logs[1]]);
}

#[test]
fn a_gateway_reports_a_configured_export_without_a_valid_key() {
    let site = Site::start(three_servers(SEGMENT_BYTES));
    site.ok("volume create plain --size 1MiB");
    site.ok("volume create v --size 1MiB --key-file ./a.key");
    let mut shell = site.shell();
    let [address, metrics] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], shell.port())));
    let _gateway = shell.start(&format!(
        "tidewater gateway run --export plain --export v --key-dir . --listen {address} --metrics-listen {metrics}"
    ));
    let has_failures = || {
        let text = tidewater_launcher::scrape::metrics(metrics).map_err(|e| e.to_string())?;
        let mut lines = text.lines();
        let count = lines.find_map(|l| l.strip_prefix("tidewater_gateway_key_failures_total "));
        if count.is_some_and(|count| count != "0") { Ok(()) } else { Err(text) }
    };
    wait_until("the metric", LIMIT, has_failures).expect("it rises without a client");
    assert!(shell.printed().contains("cannot attach the volume"), "{}", shell.printed());
    let await_refusal = |reason: &str| {
        shell.await_code(
            &format!("(qemu-img info nbd://{address}/v || true) 2>&1 | grep '{reason}'"),
            0,
        );
    };
    if have(&["qemu-img"]) {
        await_refusal("is encrypted");
        shell.run("cp b.key v.key");
        await_refusal("wrong key file");
    }
    shell.run("cp a.key v.key");
    let connect = || NbdClient::connect(address, "v", IO_LIMIT).map_err(|e| e.to_string());
    wait_until("the export", LIMIT, connect).expect("it needs no reload");
}

#[test]
fn the_device_contract_holds_and_concurrent_removals_leave_a_key() {
    let site = Site::start(three_servers(SEGMENT_BYTES));
    site.ok("volume create v --size 4MiB --key-file ./a.key");
    let threads = 2.try_into().expect("not zero");
    let volume = site.open("v", Open::exclusive().secret(secret(0)).threads(threads));
    let named = site.cluster.control().volume("v");
    let secrets = [secret(0), secret(1)];
    site.cluster.block_on(async {
        contract::check(&volume).await.expect("the contract holds");
        // A block may mix discarded sectors with encrypted zeroes.
        volume.discard(0..4096).await.expect("discarded");
        volume.write_at(512, vec![0; 512]).await.expect("written");
        for is_expected in [true, false] {
            let swapped =
                volume.compare_and_write(0, vec![0; 4096].into(), text(1, 4096).into()).await;
            assert_eq!(swapped, Ok(is_expected));
        }
        assert!(volume.read_at(0, 4096).await.expect("read") == text(1, 4096));

        named.add_key(&secrets[0], &secrets[1], "").await.expect("added");
        let keys = named.keys(None).await.expect("listed");
        let (first, second) = tokio::join!(
            named.remove_key(&secrets[0], &keys[1].id),
            named.remove_key(&secrets[1], &keys[0].id)
        );
        assert!(first.is_ok() != second.is_ok(), "{first:?} {second:?}");
        let left = named.keys(Some(&secrets[usize::from(second.is_ok())])).await.expect("opens");
        assert_eq!(left.len(), 1);
    });
}

#[test]
fn snapshots_clones_migration_and_erasure_coding_need_no_key() {
    let site = Site::start(ClusterSpec { chunkservers: 4, ..three_servers(SEGMENT_BYTES) });
    let original = site.import(2);
    site.ok("snapshot create v@first");
    site.ok("snapshot clone v@first c");
    let mut model = original.clone();
    let mut cloned = original.clone();
    site.write("v", 0, &mut model, 2);
    site.write("c", 0, &mut cloned, 3);
    site.rotate("v");
    site.assert_holds("v@first", 1, &original);
    site.assert_holds("v", 1, &model);
    site.assert_holds("c", 0, &cloned);

    site.ok("snapshot rollback v@first --confirm v");
    site.assert_holds("v", 1, &original);
    site.refuses("volume key list v --key-file ./a.key", USAGE, "wrong key file");

    site.ok("volume flatten c");
    site.ok("volume resize c 24MiB");
    cloned.resize(24 * MIB, 0);
    site.ok("volume migrate c --to s3,s4 --probation 1s --wait");
    site.assert_holds("c", 0, &cloned);
    site.ok("volume set c --erasure 2+1");
    site.run("volume encode c --wait").expect_code(0);
    assert!(site.ok("volume show c")["erasure"]["codedBytes"].as_u64() > Some(0));
    site.assert_holds("c", 0, &cloned);
    site.cluster.destage().expect("destaged");
    site.assert_no_secrets(&site.master("v", 1), &[]);
}
