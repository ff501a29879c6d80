//! A site with the supervised program `app`, which echoes TCP and UDP.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use serde_json::Value;
use tidewater_cli::harness::wait_until;

use super::super::site::{PLAINTEXT, Site};
use crate::{
    shell::{Background, LIMIT},
    tool::{can_mount, have},
};

/// The flags that issue a certificate for the program.
pub(super) const PROGRAM: &str = "--role program --program app --volume 'app/*'";

pub(super) struct Stage {
    pub(super) site: Site,
    pub(super) program: SocketAddr,
    pub(super) gate: SocketAddr,
}

pub(super) struct Redirector {
    pub(super) address: SocketAddr,
    _process: Background,
}

pub(super) fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait_until(what, LIMIT, look).unwrap_or_else(|error| panic!("{error}"))
}

fn tls_flag(who: &str) -> String {
    if who == PLAINTEXT { String::new() } else { format!("--tls-dir {who}") }
}

impl Stage {
    /// Returns `None` if the test must be skipped.
    pub(super) fn new() -> Option<Self> {
        if !can_mount() || !have(&["bash", "python3"]) {
            return None;
        }
        let mut site = Site::new(1, 1);
        site.issue("app", PROGRAM);
        fs::write(site.path("echo.py"), include_str!("echo.py")).expect("written");
        let [program, gate] = [(); 2].map(|()| ([127, 0, 0, 1], site.shell.port()).into());
        Some(Self { site, program, gate })
    }

    /// Starts the servers in a TLS mode, and defines the program.
    pub(super) fn start(&mut self, mode: &str) {
        self.site.start_all(mode);
        let definition = "name = 'app'\ntcp = ['echo']\nudp = ['echo']\nmax_failovers = 100";
        fs::write(self.site.path("app.toml"), definition).expect("written");
        for command in ["cluster set --default-replicas 1", "program apply app.toml"] {
            self.site.shell.run(&format!("tidewater --tls-dir alice --timeout 1m {command}"));
        }
    }

    pub(super) fn agent(&self, binary: &str, who: &str) -> Background {
        let Self { site, program, gate } = self;
        site.shell.start(&format!(
            "{binary} {} agent run app --instance a --listen {gate} --tcp echo={program} --udp echo={program} \
             --unhealthy-after 10m -- python3 echo.py {}",
            tls_flag(who),
            program.port()
        ))
    }

    /// Starts a redirector with the state file `WHO.state`.
    pub(super) fn redirector(&mut self, binary: &str, who: &str) -> Redirector {
        let address = ([127, 0, 0, 1], self.site.shell.port()).into();
        let process = self.site.shell.start(&format!(
            "{binary} {} redirector run app --tcp echo={address} --udp echo={address} --wait 2m \
             --state-file {who}.state",
            tls_flag(who)
        ));
        Redirector { address, _process: process }
    }

    pub(super) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.site.path(file)).unwrap_or_default()
    }

    pub(super) fn await_text(&self, file: &str, text: &str) {
        until(text, || if self.read(file).contains(text) { Ok(()) } else { Err(self.read(file)) });
    }

    pub(super) fn generation(&self) -> u64 {
        let shown = self.site.run_as("alice", "program show app -o json").expect_code(0).json();
        shown["failover"]["generation"].as_u64().expect("a generation")
    }

    /// Waits until `cluster upgrade status` lists outdated processes of exactly these roles.
    pub(super) fn await_outdated(&self, roles: &[&str]) -> Value {
        let listed = self.site.until("alice", "cluster upgrade status -o json", |ran| {
            ran.code == 0 && {
                let status = ran.json();
                let outdated = status["outdated"].as_array().expect("a list");
                outdated.iter().map(|relay| &relay["role"]).eq(roles)
            }
        });
        listed.json()["outdated"].take()
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.site.shell.printed());
        }
    }
}

/// A client's TCP connection and UDP flow.
pub(super) struct Client {
    pub(super) tcp: TcpStream,
    pub(super) udp: UdpSocket,
}

impl Client {
    /// Returns once the program has answered over both protocols.
    pub(super) fn of(redirector: &Redirector) -> Self {
        let address = redirector.address;
        let tcp =
            until("the redirector", || TcpStream::connect(address).map_err(|e| e.to_string()));
        tcp.set_read_timeout(Some(LIMIT)).expect("set");
        let udp = UdpSocket::bind("127.0.0.1:0").expect("binds");
        udp.connect(address).expect("connects");
        udp.set_read_timeout(Some(Duration::from_millis(100))).expect("set");
        let mut client = Self { tcp, udp };
        client.assert_served();
        client
    }

    pub(super) fn assert_served(&mut self) {
        let request = rand::random::<u64>().to_string().into_bytes();
        self.tcp.write_all(&request).expect("sent");
        let mut reply = vec![0; request.len()];
        self.tcp.read_exact(&mut reply).expect("an echo");
        assert_eq!(reply, request);
        until("a datagram's echo", || {
            self.udp.send(&request).map_err(|error| error.to_string())?;
            // Earlier requests may have been answered more than once.
            loop {
                let len = self.udp.recv(&mut reply).map_err(|error| error.to_string())?;
                if reply[..len] == request {
                    return Ok(());
                }
            }
        });
    }

    pub(super) fn await_reset(&mut self) {
        let read = self.tcp.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(read, Err(io::ErrorKind::ConnectionReset));
    }
}
