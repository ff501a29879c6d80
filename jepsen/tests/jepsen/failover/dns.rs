//! dnsmasq, as two workers with a port each: a client's UDP socket outlives a hung worker and a dead instance.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use rustix::process::Signal;

use super::stage::{Stage, other, until};

const DNSMASQ: &str = "/usr/sbin/dnsmasq";
/// A query for the TXT record of `who`.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03who\0\0\x10\0\x01";

/// Returns the instance and port of the worker that answers, such as `a5301`.
fn who(socket: &UdpSocket, server: SocketAddr) -> Result<String, String> {
    socket.set_read_timeout(Some(Duration::from_millis(200))).expect("set");
    socket.send_to(QUERY, server).expect("sends");
    let mut reply = [0; 512];
    let (len, from) = socket.recv_from(&mut reply).map_err(|error| error.to_string())?;
    assert_eq!(from, server, "the reply left from another address");
    Ok(String::from_utf8_lossy(&reply[len - 5..len]).into_owned())
}

fn follows(flows: u32, max_flows: usize) {
    let Some(mut stage) = Stage::start(&[DNSMASQ]) else { return };
    let script = format!(
        "for port in 5301 5302; do
          {DNSMASQ} -k -C /dev/null --no-resolv --no-hosts --pid-file= --log-facility=- --bind-interfaces \
            --listen-address=127.0.0.1 --port=$port --txt-record=who,$TIDEWATER_INSTANCE$port &
        done; wait"
    );
    let probe = QUERY.iter().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat();
    let flags = format!(
        "--udp=dns=127.0.0.1:5301|--udp=dns=127.0.0.1:5302|--udp-probe=dns={probe}|--max-flows={max_flows}"
    );
    let program = stage.deploy(&[], "udp = ['dns']\ndead_after = '5s'", &flags, &script);
    let server = stage.redirect("--udp=dns", None);
    let active = program.active_instance;
    let socket = UdpSocket::bind("127.0.0.1:0").expect("binds");
    let answer = |what: &str, wanted: &dyn Fn(&str) -> bool| {
        until(what, || {
            who(&socket, server).and_then(|name| if wanted(&name) { Ok(name) } else { Err(name) })
        })
    };
    let first = answer("an answer", &|name| name.starts_with(&active));

    let port = format!("--port={}", &first[1..]);
    stage.signal(&active, Signal::STOP, |line| line.starts_with(DNSMASQ) && line.contains(&port));
    answer("the sibling worker", &|name| name.starts_with(&active) && name != first);
    assert_eq!(stage.serving(0, 1).generation, program.generation);

    stage.agents.remove(&active);
    answer("the standby", &|name| name.starts_with(other(&active)));

    let processes = [&stage.agents[other(&active)], &stage.redirectors[0]];
    let before = processes.map(tidewater_launcher::Companion::resident_bytes);
    for flow in 0..flows {
        let client = UdpSocket::bind((Ipv4Addr::from(0x7f01_0000 + flow), 0)).expect("binds");
        until("an answer to a new flow", || who(&client, server));
    }
    for (process, before) in processes.into_iter().zip(before) {
        let descriptors =
            fs::read_dir(format!("/proc/{}/fd", process.pid())).expect("runs").count();
        assert!(descriptors < max_flows + 100, "{descriptors} descriptors");
        assert!(
            process.resident_bytes() < before + (48 << 20),
            "{} bytes",
            process.resident_bytes()
        );
    }
    answer("the evicted flow", &|name| name.starts_with(other(&active)));
}

#[test]
fn one_dns_socket_spans_a_hung_worker_and_a_failover_and_flows_stay_bounded() {
    follows(1_000, 128);
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn fifty_thousand_dns_flows_stay_bounded() {
    follows(50_000, 4_096);
}
