//! A network of namespaces: cuts, and what is left behind.

use std::{
    fs::File,
    io::{ErrorKind, IoSlice, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::AsFd as _,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tidewater_jepsen::net::{Net, Passage, Proxies, Wire, can_cut, sweep};
use tidewater_launcher::{Daemon, wait_until};
use tidewater_proto::socket::Socket;
use tokio::{io::AsyncReadExt as _, runtime::Builder, time::timeout};

const A: Daemon = Daemon::Meta(0);
const B: Daemon = Daemon::Meta(1);
const C: Daemon = Daemon::Chunkserver(0);

/// Whether networks can be made; a test that needs one says why it is skipped.
fn is_possible() -> bool {
    let Err(why) = can_cut() else { return true };
    tidewater_proto::testing::skip(&why);
    false
}

/// Generous timeout for an expected reply.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// How long an answer is waited for that must not come.
const SILENCE: Duration = Duration::from_secs(1);
/// A port on which nobody listens.
const CLOSED: u16 = 9;

/// Runs `work` in the network namespace of `daemon`.
fn within<T: Send>(net: &Net, daemon: Daemon, work: impl FnOnce() -> T + Send) -> T {
    let hosts = net.hosts();
    let path = hosts[&daemon].namespace.as_ref().expect("in a namespace");
    let namespace = File::open(path).expect("there");
    let work = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("as root");
        work()
    };
    // Entering a namespace affects the calling thread, so use a temporary one.
    thread::scope(|scope| scope.spawn(work).join().expect("no panic"))
}

/// Whether `from` reaches `to` within `limit`. The port is closed, so a refusal proves connectivity.
fn hears_within(net: &Net, from: Daemon, to: Daemon, limit: Duration) -> bool {
    let to = SocketAddr::new(net.hosts()[&to].address, CLOSED);
    let connect = || TcpStream::connect_timeout(&to, limit).expect_err("nobody listens").kind();
    match within(net, from, connect) {
        ErrorKind::ConnectionRefused => true,
        ErrorKind::TimedOut => false,
        other => panic!("{other}"),
    }
}

fn hears_back(net: &Net, from: Daemon, to: Daemon) -> bool {
    hears_within(net, from, to, ANSWER_LIMIT)
}

/// Whether `to` is unreachable and the drop counter at `at` rises. A timeout alone could be due to load.
fn is_cut(net: &Net, from: Daemon, to: Daemon, at: Daemon) -> bool {
    let dropped = || net.hindered(at).expect("counted");
    let before = dropped();
    let is_silent = !hears_within(net, from, to, SILENCE);
    let counted =
        || if dropped() > before { Ok(()) } else { Err(format!("{before} dropped before")) };
    is_silent && wait_until("a dropped packet", ANSWER_LIMIT, counted).is_ok()
}

#[test]
fn a_network_cuts_the_requested_links_and_leaves_nothing_behind() {
    if !is_possible() {
        return;
    }
    let net = Net::new([A, B, C]).expect("a network");
    let pairs = [(A, B), (B, A), (A, C), (C, A), (B, C), (C, B)];
    assert!(pairs.iter().all(|&(from, to)| hears_back(&net, from, to)), "whole at first");
    net.block(A, [B]).expect("cut");
    assert!(is_cut(&net, A, B, A) && is_cut(&net, B, A, A), "either way, an answer is lost");
    assert_eq!(net.hindered(B).expect("counted"), 0);
    assert!(hears_back(&net, A, C) && hears_back(&net, C, B), "others are not touched");
    net.lose(C, 100).expect("lossy");
    assert!(is_cut(&net, B, C, C), "everything is lost");
    net.slow(B, 1000).expect("slow");
    net.heal().expect("healed");
    assert!(pairs.iter().all(|&(from, to)| hears_back(&net, from, to)), "whole again");
    let namespaces: Vec<_> = net.hosts().into_values().filter_map(|host| host.namespace).collect();
    assert!(namespaces.iter().all(|path| path.exists()));
    drop(net);
    assert!(!namespaces.iter().any(|path| path.exists()), "{namespaces:?}");
}

/// As after a power failure, the peer sends neither FIN nor RST.
#[test]
fn a_connection_of_the_data_plane_ends_soon_after_its_other_host_has_gone() {
    if !is_possible() {
        return;
    }
    let net = Net::new([A, B]).expect("a network");
    let address = SocketAddr::new(net.hosts()[&B].address, 4_000);
    let listener = within(&net, B, || TcpListener::bind(address).expect("a port"));
    let talk = async {
        let socket = Socket::connect(address).await.expect("connects");
        let _other_end = listener.accept().expect("connected");
        let (mut read, write) = socket.split().expect("a socket");
        net.block(A, [B]).expect("cut");
        write.writable().await.expect("open");
        write.try_write_vectored(&[IoSlice::new(b"?")]).expect("room");
        timeout(ANSWER_LIMIT, read.read_u8()).await.expect("it ends")
    };
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let ended = within(&net, A, || runtime.block_on(talk));
    assert_eq!(ended.expect_err("nobody answers").kind(), ErrorKind::TimedOut);
}

#[test]
fn network_resources_of_a_killed_owner_are_cleaned_up() {
    if !is_possible() {
        return;
    }
    // Other tests sweep too, so the owner must live until its resources exist. It exits when its input closes.
    let mut owner = Command::new("cat").stdin(Stdio::piped()).spawn().expect("it runs");
    let net = format!("twj{}x0", owner.id());
    let ip = |args: &[&str]| {
        let status = Command::new("ip").args(args).status().expect("ip runs");
        assert!(status.success(), "{args:?}");
    };
    ip(&["netns", "add", &format!("{net}-0")]);
    ip(&["link", "add", &net, "type", "bridge"]);
    let namespace = format!("/run/netns/{net}-0");
    let link = format!("/sys/class/net/{net}");
    let existing = || [&namespace, &link].map(|path| Path::new(path).exists());
    sweep();
    assert_eq!(existing(), [true; 2]);

    owner.wait().expect("it ends");
    sweep();
    // Another test's sweep may have begun the removal first.
    let is_removed = || match existing() {
        [false, false] => Ok(()),
        left => Err(format!("{left:?}")),
    };
    wait_until("the removal", ANSWER_LIMIT, is_removed).expect("removed");
}

/// Round-trip time of a refused connection attempt.
fn answer_time(net: &Net, from: Daemon, to: Daemon) -> Duration {
    let begun = Instant::now();
    assert!(hears_back(net, from, to));
    begun.elapsed()
}

#[test]
fn the_switch_delays_duplicates_and_reorders_as_configured() {
    if !is_possible() {
        return;
    }
    let net = Net::switched([A, B, C], 1).expect("a network");
    let pairs = [(A, B), (B, C), (C, A)];
    assert!(pairs.iter().all(|&(from, to)| hears_back(&net, from, to)), "whole at first");
    assert_eq!(net.happened().all(), 0);
    let delay = Duration::from_millis(150);
    net.wire(A, Wire { delay, ..Wire::default() }).expect("a switch");
    // The delay applies in both directions.
    assert!(answer_time(&net, B, A) >= delay * 2);
    let delayed = net.happened();
    assert!(delayed.delayed >= 2 && delayed.duplicated == 0, "{delayed:?}");
    net.heal().expect("healed");
    let before = net.happened();
    assert!(hears_back(&net, B, A));
    assert_eq!(net.happened(), before, "nothing happens any more");
    net.wire(B, Wire { duplicate_percent: 100, reorder_percent: 100, ..Wire::default() })
        .expect("a switch");
    assert!(hears_back(&net, B, C), "TCP copes");
    let happened = net.happened();
    assert!(happened.duplicated >= 2 && happened.reordered >= 2, "{happened:?}");
    net.block(A, [B]).expect("cut");
    assert!(is_cut(&net, A, B, A), "cuts work as over a bridge");
    let namespaces: Vec<_> = net.hosts().into_values().filter_map(|host| host.namespace).collect();
    drop(net);
    assert!(!namespaces.iter().any(|path| path.exists()), "{namespaces:?}");
}

/// Sends `bytes` bytes to the echo server and returns the round-trip time.
fn echo(stream: &mut TcpStream, bytes: usize) -> std::io::Result<Duration> {
    let begun = Instant::now();
    let mut back = vec![0; bytes];
    stream.write_all(&vec![7; bytes])?;
    stream.read_exact(&mut back)?;
    assert_eq!(back, vec![7; bytes]);
    Ok(begun.elapsed())
}

#[test]
fn a_proxy_delays_slows_holds_and_resets_the_connections_of_a_process() {
    let delay = Duration::from_millis(50);
    let rate = 100_000;
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let to = process.local_addr().expect("bound");
    thread::spawn(move || {
        for stream in process.incoming().map_while(Result::ok) {
            thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    let proxies = Proxies::new([A]).expect("a thread");
    let reached = SocketAddr::new(proxies.hosts()[&A].address, to.port());
    proxies.relay().open(reached, to).expect("a port of its own");
    let mut stream = TcpStream::connect(reached).expect("open");
    echo(&mut stream, 10).expect("whole at first");
    assert_eq!(proxies.touched(), 0);

    proxies.set(A, Passage { delay, ..Passage::default() });
    assert!(echo(&mut stream, 10).expect("late") >= delay * 2, "there and back");
    proxies.set(A, Passage { bytes_per_second: Some(rate), ..Passage::default() });
    let took = echo(&mut stream, rate as usize / 10).expect("slow");
    assert!(took >= Duration::from_millis(200), "{took:?}: a tenth of a second there, and back");
    assert!(proxies.touched() >= 4);

    proxies.set(A, Passage { is_shut: true, ..Passage::default() });
    stream.set_read_timeout(Some(Duration::from_millis(200))).expect("set");
    stream.write_all(&[8]).expect("taken");
    let held = stream.read(&mut [0]).expect_err("nothing comes through").kind();
    assert!(matches!(held, ErrorKind::WouldBlock | ErrorKind::TimedOut), "{held:?}");
    proxies.heal();
    stream.set_read_timeout(None).expect("set");
    let mut back = [0];
    stream.read_exact(&mut back).expect("it was only held");
    assert_eq!(back, [8]);

    proxies.reset(A);
    assert_eq!(stream.read(&mut back).expect_err("reset").kind(), ErrorKind::ConnectionReset);
    let mut again = TcpStream::connect(reached).expect("a new one at once");
    echo(&mut again, 10).expect("whole again");
}
