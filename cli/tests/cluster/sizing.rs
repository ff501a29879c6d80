//! Servers that follow their machine's cores: a chunkserver's shards and a gateway's threads.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
};

use rustix::thread::{CpuSet, sched_getaffinity};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_proto::rpc::Durability;

use crate::{
    migration::run,
    scene::{IO_LIMIT, three_servers},
    shell::Shell,
    tool::have,
};

const SEGMENT: u64 = 1 << 20;
const SEGMENTS: u8 = 8;

fn start(chunkservers: usize) -> Cluster {
    Cluster::start(ClusterSpec { chunkservers, ..three_servers(SEGMENT) }).expect("starts")
}

fn connect(cluster: &Cluster, gateway: Daemon, export: &str) -> NbdClient {
    let connect = || NbdClient::connect(cluster.address(gateway), export, IO_LIMIT);
    wait_until(export, IO_LIMIT, || connect().map_err(|e| e.to_string())).expect("exported")
}

fn assert_block(client: &mut NbdClient, offset: u64, byte: u8) {
    let mut block = [0; 4096];
    client.read(offset, &mut block).expect("read");
    assert!(block == [byte; 4096], "offset {offset} holds {}, not {byte}", block[0]);
}

/// Waits for a live server on `host` in a run other than `earlier`. Returns its run and shard count.
fn await_server(cluster: &Cluster, host: &str, earlier: Option<u64>) -> (u64, usize) {
    wait_until(host, IO_LIMIT, || {
        let servers = cluster.servers().map_err(|e| e.to_string())?;
        let found = servers.iter().find(|server| {
            let is_here = server.topology.as_ref().is_some_and(|place| place.host == host);
            is_here && server.alive && Some(server.run) != earlier
        });
        let found =
            found.and_then(|server| Some((server.run, server.address.as_ref()?.shards.len())));
        found.ok_or_else(|| format!("{servers:?}"))
    })
    .expect("registers")
}

#[test]
fn a_new_chunkserver_follows_its_cores_and_an_existing_one_keeps_its_shards() {
    if !have(&["bash", "taskset"]) {
        return;
    }
    let mut cluster = start(0);
    let mut shell = Shell::new(cluster.directory());
    // The memory is enough for two shards.
    let config = format!(
        "meta = {:?}\nshards = 'auto'\nshard-listen = ['127.0.0.1:0']\nmemory = '1280MiB'\n\
         metrics-listen = '127.0.0.1:0'\njournal.size = '64MiB'\n[[device]]\ncapacity = '64GiB'\n",
        cluster.endpoints()
    );
    fs::write(cluster.directory().join("auto.toml"), config).expect("written");
    let [first, second] = ["a", "b"].map(|name| {
        let listen = format!("--listen 127.0.0.1:{}", shell.port());
        format!(
            "tidewater chunkserver run --config auto.toml --data-dir {name} --host {name} {listen}"
        )
    });
    let allowed = sched_getaffinity(None).expect("known");
    let core = (0..CpuSet::MAX_CPU).find(|&core| allowed.is_set(core)).expect("at least one");
    let on_one_core = |command: &str| format!("taskset --cpu-list {core} {command}");

    let server = shell.start(&first);
    let (run, shards) = await_server(&cluster, "a", None);
    assert_eq!(shards, thread::available_parallelism().expect("known").get().min(2));
    cluster
        .create_volume("v", u64::from(SEGMENTS) * SEGMENT, 1, Durability::Sync)
        .expect("created");
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("starts");
    let mut client = connect(&cluster, gateway, "v");
    for segment in 0..SEGMENTS {
        client.write(u64::from(segment) * SEGMENT, &[segment + 1; 4096], true).expect("written");
    }

    drop(server);
    let _server = shell.start(&on_one_core(&first));
    assert_eq!(await_server(&cluster, "a", Some(run)).1, shards);
    for segment in 0..SEGMENTS {
        assert_block(&mut client, u64::from(segment) * SEGMENT, segment + 1);
    }

    let _new = shell.start(&on_one_core(&second));
    assert_eq!(await_server(&cluster, "b", None).1, 1);
    // One shard gets all of the memory: 384 MiB for writes, and the rest for its caches.
    let printed = shell.printed();
    assert!(printed.contains("224MiB") && printed.contains("229376"), "{printed}");
}

/// The names of the gateway's additional event loops.
fn loops(cluster: &Cluster, gateway: Daemon) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{}/task", cluster.pid(gateway).expect("runs")));
    let names = tasks.expect("listed").flatten().map(|task| task.path().join("comm"));
    let names = names.filter_map(|file| Some(fs::read_to_string(file).ok()?.trim().to_owned()));
    let mut names: Vec<_> = names.filter(|name| name.starts_with("gateway-")).collect();
    names.sort();
    names.dedup();
    names
}

/// Sends the handshake, a write at offset 0 and a disconnect at once, and waits until the gateway closes the socket.
fn write_with_handshake(address: SocketAddr, export: &str, byte: u8) {
    let request = |command: u8, len: u32| {
        [&[0x25, 0x60, 0x95, 0x13, 0, 0, 0, command][..], &[0; 16], &len.to_be_bytes()].concat()
    };
    // Client flags for a fixed newstyle handshake without zeroes, and `NBD_OPT_EXPORT_NAME`.
    let mut bytes = b"\0\0\0\x03IHAVEOPT\0\0\0\x01".to_vec();
    bytes.extend((export.len() as u32).to_be_bytes());
    bytes.extend([export.as_bytes(), &request(1, 4096), &[byte; 4096], &request(2, 0)].concat());
    let mut socket = TcpStream::connect(address).expect("connects");
    let mut replies = Vec::new();
    socket.set_read_timeout(Some(IO_LIMIT)).expect("set");
    socket.write_all(&bytes).expect("sent");
    socket.read_to_end(&mut replies).expect("closed by the gateway");
    // The greeting has 18 bytes and the export's description 10.
    assert!(replies.len() >= 28, "{replies:?}");
}

#[test]
fn exports_on_separate_threads_share_connections_and_are_fenced_and_closed_alone() {
    const EXPORTS: [&str; 3] = ["a", "b", "c"];
    let mut cluster = start(1);
    for name in EXPORTS {
        cluster.create_volume(name, SEGMENT, 1, Durability::Flush).expect("created");
    }
    let gateway = cluster.add_gateway(&EXPORTS.map(ExportSpec::exclusive)).expect("starts");
    cluster.stop(gateway).expect("stops");
    let file = cluster.directory().join(format!("{gateway}.toml"));
    let text = fs::read_to_string(&file).expect("readable");
    fs::write(&file, format!("threads = 8\n{text}")).expect("written");
    cluster.restart(gateway).expect("starts");

    let mut clients = EXPORTS.map(|name| [(); 2].map(|()| connect(&cluster, gateway, name)));
    assert_eq!(loops(&cluster, gateway), ["gateway-1", "gateway-2"], "one loop per export");
    thread::scope(|scope| {
        for (first, [writer, reader]) in [10, 50, 90].into_iter().zip(&mut clients) {
            scope.spawn(move || {
                for byte in first..first + 20 {
                    writer.write(4096, &[byte; 4096], false).expect("written");
                    reader.flush().expect("flushed");
                    assert_block(reader, 4096, byte);
                    std::mem::swap(writer, reader);
                }
            });
        }
    });
    for (byte, (name, [client, _])) in (1..).zip(EXPORTS.into_iter().zip(&mut clients)) {
        write_with_handshake(cluster.address(gateway), name, byte);
        wait_until("the pipelined write", IO_LIMIT, || {
            let mut block = [0; 4096];
            client.read(0, &mut block).expect("read");
            if block == [byte; 4096] { Ok(()) } else { Err(format!("byte {}", block[0])) }
        })
        .expect(name);
        client.flush().expect("flushed");
    }

    let attachments = |cluster: &Cluster, name: &str| {
        run(cluster, &format!("attach list {name}")).json()["items"]
            .as_array()
            .expect("a list")
            .clone()
    };
    let session = attachments(&cluster, "b")[0]["session"].clone();
    run(&cluster, &format!("attach detach {session} --yes")).expect_code(0);
    let [[a, _], [b, _], [c, _]] = &mut clients;
    b.write(4096, &[0; 4096], true).expect_err("fenced");
    wait_until("the export to be withdrawn", IO_LIMIT, || {
        match NbdClient::connect(cluster.address(gateway), "b", IO_LIMIT) {
            Err(NbdError::Refused { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .expect("withdrawn");

    // Shutdown flushes these writes and detaches the volumes, although their clients are still connected.
    a.write(8192, &[7; 4096], false).expect("unaffected");
    c.write(8192, &[8; 4096], false).expect("unaffected");
    cluster.stop(gateway).expect("stops cleanly");
    assert!(EXPORTS.iter().all(|name| attachments(&cluster, name).is_empty()));
    cluster.restart(Daemon::Chunkserver(0)).expect("restarts");
    cluster.restart(gateway).expect("starts");
    // This process was cut off from the fenced export, so it must see an error before it starts anew.
    let mut stale = connect(&cluster, gateway, "b");
    stale.flush().expect_err("stale");
    stale.disconnect().expect("closed");
    let is_served = || connect(&cluster, gateway, "b").flush().map_err(|error| error.to_string());
    wait_until("the gateway to forget the client", IO_LIMIT, is_served).expect("served");
    for (name, offset, byte) in [("a", 8192, 7), ("b", 4096, 69), ("c", 8192, 8)] {
        assert_block(&mut connect(&cluster, gateway, name), offset, byte);
    }
}
