//! Invalid starts and requests fail with the documented exit code and message, and change nothing.

use std::{fs, net::TcpListener, path::PathBuf, process::Stdio, time::Duration};

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, ExportSpec, binary};
use tidewater_client::MetaCode;
use tidewater_proto::rpc;

use crate::{small_disk::SmallDisk, tool::finish};

/// Timeout for a misconfigured server to exit.
const REFUSE_LIMIT: Duration = Duration::from_secs(30);
const SERVER: Daemon = Daemon::Chunkserver(0);

fn start() -> Cluster {
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    Cluster::start(spec).expect("the cluster starts")
}

fn config(cluster: &Cluster, daemon: Daemon) -> String {
    let path: PathBuf = cluster.directory().join(format!("{daemon}.toml"));
    path.to_str().expect("UTF-8").to_owned()
}

/// Runs `tidewater`, expects exit code `code` and returns standard error.
fn refused(code: i32, args: &[&str]) -> String {
    let mut child = std::process::Command::new(binary().expect("built"))
        .args(args)
        .env_remove("TIDEWATER_ENDPOINT")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let status = finish(&mut child, &format!("{args:?} to be refused"), REFUSE_LIMIT);
    let output = std::io::read_to_string(child.stderr.take().expect("piped")).expect("UTF-8");
    assert_eq!(status.code(), Some(code), "{args:?}: {output}");
    output
}

fn assert_mentions(output: &str, words: &str) {
    assert!(output.contains(words), "{words:?} is not in: {output}");
}

#[test]
fn a_second_server_on_a_data_directory_is_refused_and_the_first_continues() {
    let mut cluster = start();
    for (server, daemon) in [("chunkserver", SERVER), ("meta", Daemon::Meta(0))] {
        let second = config(&cluster, daemon);
        let metrics = ["--metrics-listen", "127.0.0.1:0"];
        let output =
            refused(4, &[[server, "run", "--config", &second].as_slice(), &metrics].concat());
        assert_mentions(&output, "in use by another process");
        assert_mentions(&output, "stop the server or `tidewater debug`");
    }
    cluster.check_alive().expect("both first ones run");
    assert!(cluster.server(SERVER).expect("registered").alive);
}

#[test]
fn a_chunkserver_of_another_cluster_is_refused_and_can_rejoin_its_own() {
    let mut home = start();
    let other = start();
    let before = home.server_run(SERVER).expect("registered").server;
    home.stop(SERVER).expect("stopped");
    let meta = &other.endpoints()[0];
    let output =
        refused(4, &["chunkserver", "run", "--config", &config(&home, SERVER), "--meta", meta]);
    assert_mentions(&output, "belongs to cluster");
    assert_mentions(&output, "cluster that owns this data directory");
    assert_eq!(other.servers().expect("listed").len(), 1, "it is not registered there");
    home.restart(SERVER).expect("nothing in its directory has changed");
    assert_eq!(home.server_run(SERVER).expect("registered").server, before);
}

#[test]
fn a_data_directory_of_another_format_is_refused_and_left_as_it_is() {
    let mut cluster = start();
    cluster.stop(SERVER).expect("stopped");
    let path = cluster.directory().join(SERVER.to_string()).join("identity.json");
    let ours = fs::read_to_string(&path).expect("readable");
    let theirs = ours.replacen("\"format\": 1", "\"format\": 9", 1);
    assert_ne!(ours, theirs, "the version is in the file");
    fs::write(&path, &theirs).expect("writable");
    let output = refused(4, &["chunkserver", "run", "--config", &config(&cluster, SERVER)]);
    assert_mentions(&output, "identity.json");
    assert_mentions(&output, "format version 1");
    assert_mentions(&output, "the version that wrote it");
    assert_eq!(fs::read_to_string(&path).expect("readable"), theirs, "left as it was");
    fs::write(&path, &ours).expect("writable");
    cluster.restart(SERVER).expect("the data were not touched");
}

#[test]
fn a_configuration_that_mismatches_the_data_directory_is_refused_with_a_remedy() {
    let mut cluster = start();
    cluster.stop(SERVER).expect("stopped");
    let path = config(&cluster, SERVER);
    let two = "127.0.0.1:0,127.0.0.1:0";
    let output = refused(2, &["chunkserver", "run", "--config", &path, "--shard-listen", two]);
    assert_mentions(&output, "created with 1 shards");
    assert_mentions(&output, "`shard-listen`");

    let good = fs::read_to_string(&path).expect("readable");
    let other = good.replacen("size = \"24MiB\"", "size = \"64MiB\"", 1);
    assert_ne!(good, other, "the journal's size is in the file");
    fs::write(&path, other).expect("writable");
    let output = refused(2, &["chunkserver", "run", "--config", &path]);
    assert_mentions(&output, "created with a different size");
    assert_mentions(&output, "[journal]");
    fs::write(&path, good).expect("writable");
    cluster.restart(SERVER).expect("the data were not touched");
}

#[test]
fn a_server_whose_port_is_taken_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path().to_str().expect("UTF-8");
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = &*other.local_addr().expect("bound").to_string();
    for args in [
        ["meta", "run", "--id", "1", "--data-dir", directory, "--listen", taken].as_slice(),
        &["chunkserver", "run", "--data-dir", directory, "--shard-listen", taken],
        &["gateway", "run", "--export", "v", "--listen", taken],
    ] {
        let output = refused(2, args);
        assert_mentions(&output, taken);
        assert_mentions(&output, "a port or socket that is free");
    }
}

#[test]
fn an_unknown_key_in_the_file_of_a_working_server_is_refused_by_name() {
    let mut cluster = start();
    cluster.stop(SERVER).expect("stopped");
    let path = config(&cluster, SERVER);
    let good = fs::read_to_string(&path).expect("readable");
    fs::write(&path, format!("repair-dealy = \"1s\"\n{good}")).expect("writable");
    let output = refused(2, &["chunkserver", "run", "--config", &path]);
    assert_mentions(&output, "repair-dealy");
    fs::write(&path, good).expect("writable");
    cluster.restart(SERVER).expect("runs again");
}

#[test]
fn an_unknown_or_attached_volume_is_not_exported() {
    let mut cluster = start();
    cluster.create_volume("v", 64 << 20, 1, rpc::Durability::Sync).expect("created");
    cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("a gateway");
    let meta = cluster.endpoints()[0].clone();
    let export = |code, volume| {
        let listen = ["--endpoint", &meta, "--listen", "127.0.0.1:0"];
        refused(code, &[["gateway", "run", "--export", volume].as_slice(), &listen].concat())
    };
    assert_mentions(&export(3, "nosuch"), "nosuch");
    assert_mentions(&export(4, "v"), "program \"nbd\", instance \"1\"");
}

#[test]
fn a_size_that_is_no_multiple_of_a_block_is_refused_by_the_command_and_by_meta() {
    let cluster = start();
    let meta = &cluster.endpoints()[0];
    let output = refused(2, &["volume", "create", "v", "--size", "5000", "--endpoint", meta]);
    assert_mentions(&output, "multiple of 4KiB");
    let error = cluster.create_volume("v", 5000, 1, rpc::Durability::Sync).expect_err("refused");
    assert_eq!(error.code, MetaCode::Invalid, "{error}");
    cluster.create_volume("v", 4096, 1, rpc::Durability::Sync).expect("the name is free");
    let output = refused(2, &["volume", "resize", "v", "5000", "--endpoint", meta]);
    assert_mentions(&output, "multiple of 4KiB");
}

#[test]
fn a_directory_whose_disk_is_unmounted_is_not_created_anew() {
    if !SmallDisk::can_be_had() {
        return;
    }
    for (server, daemon, below) in
        [("chunkserver", SERVER, ""), ("chunkserver", SERVER, "/d0"), ("meta", Daemon::Meta(0), "")]
    {
        let mut cluster = start();
        cluster.stop(daemon).expect("stopped");
        let directory = cluster.directory().join(format!("{daemon}{below}"));
        let disk = SmallDisk::under(directory.clone(), "1G");
        cluster.restart(daemon).expect("it runs on the disk");
        cluster.kill(daemon).expect("killed");
        drop(disk);
        fs::remove_dir_all(&directory).expect("removed");
        fs::create_dir(&directory).expect("an empty mount point");

        let output = refused(4, &[server, "run", "--config", &config(&cluster, daemon)]);
        assert_mentions(&output, "is not mounted");
        assert_eq!(fs::read_dir(&directory).expect("listed").count(), 0);
    }
}
