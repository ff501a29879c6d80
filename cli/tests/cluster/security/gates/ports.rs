//! A process outside the sandbox holds the program's port.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
};

use super::stage::{Client, Stage, until};

/// Waits until the agent has reported this many sockets of other processes.
fn await_reports(stage: &Stage, count: usize) {
    until("the agent's report", || {
        let printed = stage.site.shell.printed();
        let reports = printed.matches("a process outside the program listens").count();
        if reports >= count { Ok(()) } else { Err(printed) }
    });
}

fn take_ports(stage: &Stage) -> (TcpListener, UdpSocket) {
    let tcp = until("the TCP port", || TcpListener::bind(stage.program).map_err(|e| e.to_string()));
    let udp = until("the UDP port", || UdpSocket::bind(stage.program).map_err(|e| e.to_string()));
    tcp.set_nonblocking(true).expect("set");
    udp.set_nonblocking(true).expect("set");
    (tcp, udp)
}

fn assert_unused((tcp, udp): &(TcpListener, UdpSocket)) {
    assert_eq!(tcp.accept().map(drop).map_err(|e| e.kind()), Err(ErrorKind::WouldBlock));
    assert_eq!(udp.recv(&mut [0]).map_err(|e| e.kind()), Err(ErrorKind::WouldBlock));
}

#[test]
fn a_gate_sends_nothing_to_another_process_on_the_programs_port() {
    let Some(mut stage) = Stage::new() else { return };
    stage.start("require");
    let foreign = take_ports(&stage);
    let _agent = stage.agent("tidewater", "app");
    let redirector = stage.redirector("tidewater", "app");
    await_reports(&stage, 2);
    let shown = stage.site.run_as("alice", "program show app -o json").json();
    assert_eq!(shown["failover"]["phase"], "starting");
    assert_unused(&foreign);
    drop(foreign);
    let mut client = Client::of(&redirector);

    // The running program loses its ports.
    fs::write(stage.site.path("leave"), "").expect("written");
    let foreign = take_ports(&stage);
    await_reports(&stage, 4);
    client.await_reset();
    let mut waiting = TcpStream::connect(redirector.address).expect("connects");
    waiting.write_all(b"x").expect("sent");
    for _ in 0..5 {
        client.udp.send(b"misdirected").expect("sent");
        drop(client.udp.recv(&mut [0]));
    }
    assert_unused(&foreign);
    drop(foreign);
    fs::remove_file(stage.site.path("leave")).expect("removed");
    Client::of(&redirector);
}
