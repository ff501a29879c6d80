//! Excess requests and connections are limited without harming other clients.

use std::{fs, io::Read as _, net::TcpStream, time::Duration};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tidewater_cli::{harness::wait_until, nbd_client::NbdClient};

use crate::{
    scene::{IO_LIMIT, Scene, VOLUME, three_servers},
    tool::{have, run},
};

const SEGMENT_BYTES: u64 = 16 << 20;
/// Connections that a gateway serves at once.
const CONNECTIONS_MAX: usize = 256;
/// In-flight requests per connection at which the gateway stops reading.
const REQUESTS_MAX: usize = 512;
const GREETED_LIMIT: Duration = Duration::from_secs(10);

#[test]
fn connections_above_the_limit_are_refused_and_those_below_continue() {
    let scene = Scene::start(three_servers(SEGMENT_BYTES), SEGMENT_BYTES);
    let mut clients: Vec<_> = (0..CONNECTIONS_MAX).map(|_| scene.nbd()).collect();
    for _ in 0..3 {
        let refused = NbdClient::connect(scene.server(), VOLUME, GREETED_LIMIT);
        let error = refused.expect_err("one too many");
        assert!(error.to_string().contains("too many connections"), "{error}");
    }
    for (i, nbd) in clients.iter_mut().enumerate() {
        let offset = i as u64 * 4096;
        let data = [i as u8 | 1; 4096];
        let mut back = vec![0; 4096];
        nbd.write(offset, &data, false).expect("served");
        nbd.read(offset, &mut back).expect("served");
        assert_eq!(back, data, "client {i}");
    }
    let last = clients.pop().expect("there are many");
    last.disconnect().expect("disconnected");
    let mut nbd = wait_until("a free connection slot", IO_LIMIT, || {
        NbdClient::connect(scene.server(), VOLUME, GREETED_LIMIT).map_err(|e| e.to_string())
    })
    .expect("the place that became free");
    nbd.write(0, &[9; 4096], true).expect("served");
}

#[test]
fn a_client_that_exceeds_the_admission_limit_has_all_requests_served() {
    if !have(&["fio"]) {
        return;
    }
    let mut scene = Scene::start(three_servers(SEGMENT_BYTES), 4 * SEGMENT_BYTES);
    let mut beside = scene.nbd();
    run(
        "fio",
        &[
            "--name=flood",
            "--ioengine=nbd",
            &format!("--uri={}", scene.uri()),
            "--rw=randwrite",
            "--bs=4k",
            &format!("--iodepth={}", 8 * REQUESTS_MAX),
            &format!("--size={}", 4 * SEGMENT_BYTES),
            "--verify=crc32c",
            "--verify_fatal=1",
            "--verify_state_save=0",
            "--randseed=7",
        ],
    );
    let mut back = vec![0; 4096];
    beside.read(0, &mut back).expect("others are served");
    scene.cluster.check_alive().expect("no process exited");
}

#[test]
fn silent_clients_do_not_block_new_clients_indefinitely() {
    let scene = Scene::start(three_servers(SEGMENT_BYTES), SEGMENT_BYTES);
    let silent: Vec<_> = (0..CONNECTIONS_MAX)
        .map(|_| TcpStream::connect(scene.server()).expect("accepted"))
        .collect();
    drop(silent);
    let mut nbd = wait_until("a free connection slot", IO_LIMIT, || {
        NbdClient::connect(scene.server(), VOLUME, GREETED_LIMIT).map_err(|e| e.to_string())
    })
    .expect("those who left made room");
    nbd.write(0, &[1; 4096], true).expect("served");
}

/// The lowest unused file descriptor of a process.
fn next_file(pid: u32) -> u64 {
    let open = |number: &u64| fs::exists(format!("/proc/{pid}/fd/{number}")).expect("readable");
    (0..u64::MAX).find(|number| !open(number)).expect("it has few")
}

#[test]
fn processes_out_of_descriptors_serve_existing_clients_and_new_clients_later() {
    let mut scene = Scene::start(three_servers(SEGMENT_BYTES), SEGMENT_BYTES);
    let mut nbd = scene.nbd();
    nbd.write(0, &[1; 4096], true).expect("served");
    let limited: Vec<_> = scene
        .cluster
        .pids()
        .into_iter()
        .map(|pid| {
            let id = Pid::from_raw(pid.cast_signed());
            let current = Some(next_file(pid));
            let limit = Rlimit { current, ..getrlimit(Resource::Nofile) };
            (id, prlimit(id, Resource::Nofile, limit).expect("the child's limit is set"))
        })
        .collect();
    let mut early = TcpStream::connect(scene.server()).expect("the kernel accepts");
    early.set_read_timeout(Some(Duration::from_millis(500))).expect("a socket");
    early.read(&mut [0; 8]).expect_err("the gateway has no free descriptor");
    for block in 0..256 {
        nbd.write(block * 4096, &[block as u8 | 1; 4096], true).expect("served");
    }
    for (id, before) in limited {
        prlimit(id, Resource::Nofile, before).expect("the child's limit is set");
    }
    let mut other = scene.nbd();
    let mut back = vec![0; 4096];
    other.read(255 * 4096, &mut back).expect("served");
    assert_eq!(back, [255; 4096]);
    early.set_read_timeout(Some(IO_LIMIT)).expect("a socket");
    assert!(early.read(&mut [0; 8]).is_ok_and(|got| got > 0), "whoever came early is served, too");
    scene.cluster.check_alive().expect("no process exited");
}
