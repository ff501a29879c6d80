//! The settings of a supervised instance, and their validation.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use tidewater_proto::rpc;

use crate::Options;

/// Name of the volume that carries the lease of a program without volumes.
pub fn lease_volume(program: &str) -> String {
    format!("{program}/lease")
}

/// How one instance runs its program. Pairs start with the name of a volume or a port.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The id with which the agent joined.
    pub instance: String,
    /// The program and its arguments. It must stay in the foreground.
    pub command: Vec<String>,
    /// How the volumes are mounted.
    pub mounting: Options,
    /// The absolute mount point of each volume, outer directories first.
    pub mounts: Vec<(String, PathBuf)>,
    /// Where the program listens for TCP. A port has one entry per worker.
    pub tcp: Vec<(String, SocketAddr)>,
    /// Where the program listens for UDP. A port has one entry per worker.
    pub udp: Vec<(String, SocketAddr)>,
    /// TCP ports that receive client addresses in a PROXY protocol v2 header.
    pub proxy_protocol: Vec<String>,
    /// A shell command that succeeds while the program is healthy.
    pub check: Option<String>,
    /// A request that each worker of a TCP port must answer.
    pub tcp_probes: Vec<(String, Vec<u8>)>,
    /// A datagram that each worker of a UDP port must answer.
    pub udp_probes: Vec<(String, Vec<u8>)>,
    /// The pause between checks, and between probes.
    pub check_interval: Duration,
    /// The time allowed for one check.
    pub check_timeout: Duration,
    /// The time allowed for one probe.
    pub probe_timeout: Duration,
    /// The program is killed after it has been unhealthy for this long.
    pub unhealthy_after: Duration,
    /// The time allowed to become healthy, including recovery.
    pub start_timeout: Duration,
    /// Local restarts before a failover.
    pub restarts: u32,
    /// The number of the signal that stops the program.
    pub stop_signal: i32,
}

/// Why a [`Config`] does not fit the program's definition.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A setting names a volume or port that the program does not have.
    #[error("{setting} names {name:?}, but the program has only {known:?}")]
    Unknown {
        /// The setting, such as `tcp-probe`.
        setting: &'static str,
        /// The unknown volume or port.
        name: String,
        /// The program's volumes or ports.
        known: Vec<String>,
    },
    /// A volume has no mount point, or a port has no address.
    #[error("{setting} is missing for {name:?}")]
    Missing {
        /// The setting, such as `mount`.
        setting: &'static str,
        /// The volume or port.
        name: String,
    },
    /// The mount of this volume is repeated or relative, or would hide an earlier one.
    #[error(
        "mount {0:?}: mount each volume once, at an absolute path, and outer directories first"
    )]
    BadMount(String),
    /// An interval or timeout is zero.
    #[error("check and probe times must be positive")]
    ZeroTime,
}

fn names<T>(pairs: &[(String, T)]) -> Vec<String> {
    pairs.iter().map(|(name, _)| name.clone()).collect()
}

impl Config {
    /// A program without mounts, ports or checks, with the default timeouts.
    pub fn new(instance: String, command: Vec<String>, mounting: Options) -> Self {
        Self {
            instance,
            command,
            mounting,
            mounts: Vec::new(),
            tcp: Vec::new(),
            udp: Vec::new(),
            proxy_protocol: Vec::new(),
            check: None,
            tcp_probes: Vec::new(),
            udp_probes: Vec::new(),
            check_interval: Duration::from_millis(500),
            check_timeout: Duration::from_secs(3),
            probe_timeout: Duration::from_secs(1),
            unhealthy_after: Duration::from_secs(5),
            start_timeout: Duration::from_mins(10),
            restarts: 1,
            stop_signal: libc::SIGTERM,
        }
    }

    /// Checks the settings against the program's definition.
    pub(super) fn check_against(&self, spec: &rpc::ProgramSpec) -> Result<(), ConfigError> {
        let mounts = names(&self.mounts);
        let tcp = names(&self.tcp);
        let udp = names(&self.udp);
        let given = [
            ("mount", &mounts, &spec.volumes),
            ("tcp", &tcp, &spec.tcp_ports),
            ("udp", &udp, &spec.udp_ports),
            ("tcp-probe", &names(&self.tcp_probes), &spec.tcp_ports),
            ("udp-probe", &names(&self.udp_probes), &spec.udp_ports),
            ("proxy-protocol", &self.proxy_protocol, &spec.tcp_ports),
        ];
        for (setting, names, known) in given {
            if let Some(name) = names.iter().find(|name| !known.contains(name)) {
                return Err(ConfigError::Unknown {
                    setting,
                    name: name.clone(),
                    known: known.clone(),
                });
            }
        }
        // A volume that was left unmounted would make the program write to this host's disk instead.
        let lease = lease_volume(&spec.name);
        let volumes: Vec<_> = spec.volumes.iter().filter(|name| **name != lease).cloned().collect();
        let needed = [
            ("mount", &mounts, &volumes),
            ("tcp", &tcp, &spec.tcp_ports),
            ("udp", &udp, &spec.udp_ports),
        ];
        for (setting, names, needed) in needed {
            if let Some(name) = needed.iter().find(|name| !names.contains(name)) {
                return Err(ConfigError::Missing { setting, name: name.clone() });
            }
        }
        for (index, (volume, directory)) in self.mounts.iter().enumerate() {
            let hides = |earlier: &(String, PathBuf)| {
                earlier.0 == *volume || earlier.1.starts_with(directory)
            };
            if !directory.is_absolute() || self.mounts[..index].iter().any(hides) {
                return Err(ConfigError::BadMount(volume.clone()));
            }
        }
        if [self.check_timeout, self.probe_timeout, self.check_interval].contains(&Duration::ZERO) {
            return Err(ConfigError::ZeroTime);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::Driver;

    #[test]
    fn every_volume_needs_one_mount_that_hides_no_other() {
        let volumes = ["data", "log", "p/lease"].map(str::to_owned).into();
        let spec = rpc::ProgramSpec { name: "p".to_owned(), volumes, ..Default::default() };
        let check = |mounts: &[(&str, &str)]| {
            let options = Options::new(Driver::Fuse, || Command::new("true"));
            let mut config = Config::new("a".to_owned(), Vec::new(), options);
            config.mounts = mounts.iter().map(|&(volume, at)| (volume.into(), at.into())).collect();
            config.check_against(&spec)
        };
        let bad = |volume: &str| Err(ConfigError::BadMount(volume.to_owned()));
        assert_eq!(check(&[("data", "/d"), ("log", "/d/log")]), Ok(()));
        assert_eq!(check(&[("log", "/d/log"), ("data", "/d")]), bad("data"));
        assert_eq!(check(&[("data", "/d"), ("log", "log")]), bad("log"));
        assert_eq!(check(&[("data", "/d"), ("log", "/l"), ("log", "/m")]), bad("log"));
        assert!(matches!(check(&[("data", "/d")]), Err(ConfigError::Missing { .. })));
        assert!(matches!(check(&[("other", "/d")]), Err(ConfigError::Unknown { .. })));
    }
}
