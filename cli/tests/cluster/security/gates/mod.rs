//! Who may pass a program's gate, and where the gate sends them.

mod ports;
mod stage;
mod upgrade;

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket},
    thread,
};

use rustls::{ClientConnection, ServerConnection, StreamOwned};
use tidewater_proto::tls::{Credentials, Mode};

use self::stage::{Client, PROGRAM, Stage, until};
use super::{
    renewal::{await_renewal, certificate, delegate},
    site::PLAINTEXT,
};
use crate::shell::LIMIT;

// The kinds of headers, from `docs/reference/formats.md`.
const STATUS: u8 = 1;
const CONNECT: u8 = 2;
const DATAGRAM: u8 = 3;
const START_TLS: u8 = 4;
const HEADER_BYTES: usize = 58;

fn header(kind: u8, generation: u64, name: &str) -> Vec<u8> {
    let mut header = [&b"TWG1"[..], &[kind], &generation.to_be_bytes()].concat();
    header.resize(HEADER_BYTES - 1, 0);
    [&header[..], &[name.len() as u8], name.as_bytes()].concat()
}

fn credentials(stage: &Stage, who: &str) -> Credentials {
    Credentials::load(stage.site.path(who), Mode::Require).expect("loads")
}

/// Whether the gate answers `request` from a peer with the certificate of `who`.
fn is_answered(stage: &Stage, who: &str, request: &[u8]) -> bool {
    let mut socket = TcpStream::connect(stage.gate).expect("the gate listens");
    socket.set_read_timeout(Some(LIMIT)).expect("set");
    let answer = if who == PLAINTEXT {
        socket.write_all(request).and_then(|()| socket.read_exact(&mut [0]))
    } else {
        socket.write_all(&header(START_TLS, 0, "")).expect("sent");
        let config = credentials(stage, who).gate_client_config();
        let session = ClientConnection::new(config, Ipv4Addr::LOCALHOST.into());
        let mut tls = StreamOwned::new(session.expect("a session"), socket);
        tls.write_all(request).and_then(|()| tls.read_exact(&mut [0]))
    };
    assert!(!answer.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock), "no verdict");
    answer.is_ok()
}

/// Sends a datagram without TLS to the gate, and returns whether it reached the program before one from `client`.
fn passes_plain_datagram(stage: &Stage, generation: u64, client: &mut Client) -> bool {
    let text = format!("plain {}", rand::random::<u64>());
    let datagram = [header(DATAGRAM, generation, "echo"), text.clone().into_bytes()].concat();
    UdpSocket::bind("127.0.0.1:0").expect("binds").send_to(&datagram, stage.gate).expect("sent");
    client.assert_served();
    stage.read("datagrams").contains(&text)
}

#[test]
fn a_gate_admits_only_its_programs_certificate_and_needs_no_meta_node() {
    let Some(mut stage) = Stage::new() else { return };
    stage.start("require");
    stage.site.issue("other", "--role program --volume 'app/*'");
    stage.site.issue("viewer", "--role viewer");
    let agent = stage.agent("tidewater", "app");
    Client::of(&stage.redirector("tidewater", "app"));
    let generation = stage.generation();

    let redirector = stage.redirector("tidewater", "app");
    stage.await_text("app.state", &stage.gate.to_string());
    drop(redirector);
    stage.site.kill("m1");
    let redirector = stage.redirector("tidewater", "app");
    let mut client = Client::of(&redirector);
    for request in [header(STATUS, 0, "app"), header(CONNECT, generation, "echo")] {
        let callers = [PLAINTEXT, "other", "viewer", "app", "alice"];
        let answered = callers.map(|who| is_answered(&stage, who, &request));
        assert_eq!(answered, [false, false, false, true, true]);
    }
    assert!(!passes_plain_datagram(&stage, generation, &mut client));

    // A stream arrives whole despite a half-close, and a truncated one ends with a reset.
    let sent: Vec<_> = (0..8 << 20).map(|i: u32| (i % 251) as u8).collect();
    let stream = Client::of(&redirector).tcp;
    let mut received = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            (&stream).write_all(&sent).expect("sent");
            stream.shutdown(Shutdown::Write).expect("shut down");
        });
        (&stream).read_to_end(&mut received).expect("ends in order");
    });
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    drop(agent);
    client.await_reset();

    let refused = stage.site.run_as("viewer", "redirector run app --tcp echo=127.0.0.1:0");
    assert!(refused.expect_code(2).stderr.contains("use the program's certificate"));
}

#[test]
fn a_redirector_verifies_the_gate_and_remembers_to_refuse_plaintext() {
    let Some(mut stage) = Stage::new() else { return };
    stage.start("require");
    stage.site.issue("other", "--role program --volume 'app/*'");
    let redirector = stage.redirector("tidewater", "app");
    stage.await_text("app.state", "requires-tls");
    drop(redirector);
    stage.site.kill("m1");

    // Returns the next connection to a mock gate, and the kind of its first header.
    let accept = |gate: &TcpListener| {
        let (mut socket, _) = until("the redirector", || gate.accept().map_err(|e| e.to_string()));
        socket.set_read_timeout(Some(LIMIT)).expect("set");
        let mut header = [0; HEADER_BYTES];
        let kind = socket.read_exact(&mut header).map(|()| header[4]).ok();
        (socket, kind)
    };
    let start = |stage: &mut Stage, state: &str| {
        let gate = TcpListener::bind("127.0.0.1:0").expect("binds");
        gate.set_nonblocking(true).expect("set");
        let state = format!("{state}{}\n", gate.local_addr().expect("bound"));
        fs::write(stage.site.path("app.state"), state).expect("written");
        (gate, stage.redirector("tidewater", "app"))
    };
    let saved = stage.read("app.state");
    let (gate, redirector) = start(&mut stage, &saved);
    let kinds: Vec<_> = (0..6).filter_map(|_| accept(&gate).1).collect();
    assert!(kinds.len() >= 3 && kinds.iter().all(|kind| *kind == START_TLS), "{kinds:?}");
    for (who, is_trusted) in [("other", false), ("app", true)] {
        let socket = until("a handshake", || match accept(&gate) {
            (socket, Some(START_TLS)) => Ok(socket),
            (_, kind) => Err(format!("{kind:?}")),
        });
        let session = ServerConnection::new(credentials(&stage, who).server_config());
        let mut tls = StreamOwned::new(session.expect("a session"), socket);
        assert_eq!(tls.read_exact(&mut [0; HEADER_BYTES]).is_ok(), is_trusted, "{who}");
    }
    drop(redirector);

    // The state file of release 0.4.0 has only addresses.
    let (gate, _redirector) = start(&mut stage, "");
    assert_eq!([(); 2].map(|()| accept(&gate).1), [Some(START_TLS), Some(STATUS)]);
}

#[test]
fn connections_outlive_renewed_certificates_and_end_with_a_revoked_one() {
    let Some(mut stage) = Stage::new() else { return };
    stage.start("require");
    delegate(&stage.site);
    let brief = ["gate", "near"].map(|who| {
        stage.site.issue(who, &format!("{PROGRAM} --valid-for 40s"));
        (who, certificate(&stage.site, who))
    });
    let _agent = stage.agent("tidewater", "gate");
    let redirectors = ["near", "app"].map(|who| stage.redirector("tidewater", who));
    let [mut kept, mut revoked] = redirectors.each_ref().map(Client::of);
    for (who, old) in &brief {
        await_renewal(&stage.site, who, old);
    }
    let expired_at = brief.iter().map(|(_, old)| old.until).max().expect("two");
    until("the first certificates to expire", || {
        kept.assert_served();
        let left = expired_at + 3 - jiff::Timestamp::now().as_second();
        if left < 0 { Ok(()) } else { Err(format!("{left} s")) }
    });

    revoked.assert_served();
    stage
        .site
        .shell
        .run("tidewater --tls-dir alice --yes cert revoke --ca ca --cert app/client-cert.pem");
    revoked.await_reset();
    until("the revoked redirector's datagrams to be dropped", || {
        let text = format!("revoked {}", rand::random::<u64>());
        revoked.udp.send(text.as_bytes()).expect("sent");
        for _ in 0..10 {
            kept.assert_served();
        }
        if stage.read("datagrams").contains(&text) { Err(text) } else { Ok(()) }
    });
}

#[test]
fn a_redirector_without_a_certificate_is_named_and_works_until_the_cluster_requires_tls() {
    let Some(mut stage) = Stage::new() else { return };
    stage.start("prefer");
    let redirectors = [PLAINTEXT, "app"].map(|who| stage.redirector("tidewater", who));
    let agent = stage.agent("tidewater", PLAINTEXT);
    drop(redirectors.each_ref().map(Client::of));
    assert!(agent.stop().success());
    let _agent = stage.agent("tidewater", "app");
    let [mut plain, mut certified] = redirectors.each_ref().map(Client::of);
    let generation = stage.generation();
    assert!(passes_plain_datagram(&stage, generation, &mut certified));
    let outdated = stage.await_outdated(&["redirector"]);
    assert_eq!([&outdated[0]["program"], &outdated[0]["host"]], ["app", "127.0.0.1"]);

    stage.site.start("m1", "require");
    plain.await_reset();
    assert!(!passes_plain_datagram(&stage, generation, &mut certified));
    stage.site.await_log("cannot use a gate");
    let printed = stage.site.until("alice", "cluster upgrade finalize", |ran| {
        ran.stdout.contains("redirector of app on 127.0.0.1")
    });
    assert!(printed.stderr.contains("restart those"), "{}", printed.stderr);
    let [plain, _certified] = redirectors;
    drop(plain);
    stage.await_outdated(&[]);
}
