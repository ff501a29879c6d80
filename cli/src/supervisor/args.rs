//! The arguments of `tidewater agent run`.

use std::{fmt::Display, net::SocketAddr, path::PathBuf, str::FromStr};

use tidewater_proto::rpc;

use super::probe::Escaped;
use crate::{
    failure::{Code, Failure},
    mount::MountFlags,
    units::Span,
};

/// An argument of the form `NAME=VALUE`.
#[derive(Clone, Debug)]
pub(crate) struct Named<T> {
    pub(crate) name: String,
    pub(crate) value: T,
}

impl<T: FromStr<Err: Display>> FromStr for Named<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
        Ok(Self { name: name.to_owned(), value: value.parse().map_err(|e| format!("{e}"))? })
    }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
#[repr(i32)]
pub(super) enum StopSignal {
    Term = libc::SIGTERM,
    Int = libc::SIGINT,
    Quit = libc::SIGQUIT,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Program name, as in `program apply`
    pub(super) name: String,
    /// Id of this instance
    #[arg(long)]
    pub(super) instance: String,
    /// Gate address for redirectors [default: any port of the address that reaches the meta nodes]
    #[arg(long)]
    pub(super) listen: Option<SocketAddr>,
    /// Mount one of the program's volumes, visible only to the program
    #[arg(long, value_name = "VOLUME=DIR")]
    pub(super) mount: Vec<Named<PathBuf>>,
    #[command(flatten)]
    pub(super) mounting: MountFlags,
    /// Where the program listens for a TCP port; repeat the port for each worker
    #[arg(long, value_name = "PORT=ADDRESS")]
    pub(super) tcp: Vec<Named<SocketAddr>>,
    /// Where the program listens for a UDP port; repeat the port for each worker
    #[arg(long, value_name = "PORT=ADDRESS")]
    pub(super) udp: Vec<Named<SocketAddr>>,
    /// Send client addresses to this TCP port in a PROXY protocol v2 header
    #[arg(long, value_name = "PORT")]
    pub(super) proxy_protocol: Vec<String>,
    /// Shell command that succeeds while the program is healthy
    #[arg(long, value_name = "COMMAND")]
    pub(super) check: Option<String>,
    /// Request that each worker of a TCP port must answer; \r, \n and \xNN are escapes
    #[arg(long, value_name = "PORT=TEXT")]
    pub(super) tcp_probe: Vec<Named<Escaped>>,
    /// Datagram that each worker of a UDP port must answer
    #[arg(long, value_name = "PORT=TEXT")]
    pub(super) udp_probe: Vec<Named<Escaped>>,
    /// Pause between checks, and between probes
    #[arg(long, default_value = "500ms")]
    pub(super) check_interval: Span,
    /// Time allowed for one check
    #[arg(long, default_value = "3s")]
    pub(super) check_timeout: Span,
    /// Time allowed for one probe
    #[arg(long, default_value = "1s")]
    pub(super) probe_timeout: Span,
    /// Kill the program after it has been unhealthy for this long
    #[arg(long, default_value = "5s")]
    pub(super) unhealthy_after: Span,
    /// Time allowed to become healthy, including recovery
    #[arg(long, default_value = "10m")]
    pub(super) start_timeout: Span,
    /// Local restarts before a failover
    #[arg(long, default_value_t = 1)]
    pub(super) restarts: u32,
    /// Signal that stops the program
    #[arg(long, value_enum, default_value_t = StopSignal::Term)]
    pub(super) stop_signal: StopSignal,
    /// Maximum number of TCP connections through the gate
    #[arg(long, default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) max_connections: u32,
    /// Maximum number of UDP flows through the gate
    #[arg(long, default_value_t = 4_096, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) max_flows: u32,
    /// Host of this instance [default: the host name]
    #[arg(long)]
    pub(super) host: Option<String>,
    /// Rack of this instance
    #[arg(long, default_value = "")]
    pub(super) rack: String,
    /// Zone of this instance
    #[arg(long, default_value = "")]
    pub(super) zone: String,
    /// Region of this instance
    #[arg(long, default_value = "")]
    pub(super) region: String,
    /// The program and its arguments; it must stay in the foreground
    #[arg(last = true, required = true)]
    pub(super) command: Vec<String>,
}

fn names<T>(list: &[Named<T>]) -> Vec<String> {
    list.iter().map(|named| named.name.clone()).collect()
}

impl RunArgs {
    /// Checks the arguments against the program's definition.
    pub(super) fn check_against(&self, spec: &rpc::ProgramSpec) -> Result<(), Failure> {
        let refuse = |message: String| Err(Failure::new(Code::Usage, message));
        let (mounts, tcp, udp) = (names(&self.mount), names(&self.tcp), names(&self.udp));
        let given = [
            ("--mount", &mounts, &spec.volumes),
            ("--tcp", &tcp, &spec.tcp_ports),
            ("--udp", &udp, &spec.udp_ports),
            ("--tcp-probe", &names(&self.tcp_probe), &spec.tcp_ports),
            ("--udp-probe", &names(&self.udp_probe), &spec.udp_ports),
            ("--proxy-protocol", &self.proxy_protocol, &spec.tcp_ports),
        ];
        for (flag, names, known) in given {
            if let Some(name) = names.iter().find(|name| !known.contains(name)) {
                return refuse(format!(
                    "{flag} names {name:?}, but the program has only {known:?}"
                ));
            }
        }
        // A volume that was left unmounted would make the program write to this host's disk instead.
        let lease = super::lease_volume(&spec.name);
        let volumes: Vec<_> = spec.volumes.iter().filter(|name| **name != lease).cloned().collect();
        let needed = [
            ("--mount", &mounts, &volumes),
            ("--tcp", &tcp, &spec.tcp_ports),
            ("--udp", &udp, &spec.udp_ports),
        ];
        for (flag, names, needed) in needed {
            if let Some(name) = needed.iter().find(|name| !names.contains(name)) {
                return refuse(format!("{flag} is missing for {name:?}"));
            }
        }
        for (index, mount) in self.mount.iter().enumerate() {
            let hides = |earlier: &Named<PathBuf>| {
                earlier.name == mount.name || earlier.value.starts_with(&mount.value)
            };
            if !mount.value.is_absolute() || self.mount[..index].iter().any(hides) {
                return refuse(format!(
                    "--mount {:?}: mount each volume once, at an absolute path, and outer directories first",
                    mount.name
                ));
            }
        }
        if [self.check_timeout, self.probe_timeout, self.check_interval]
            .iter()
            .any(|span| span.0.is_zero())
        {
            return refuse("check and probe times must be positive".to_owned());
        }
        Ok(())
    }
}
