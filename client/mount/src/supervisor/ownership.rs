//! Checks that a port belongs to the program. The sandbox shares the host's network, so any process can bind it.

use std::{fs, io, net::SocketAddr, path::PathBuf};

use tidewater_client::agent::Protocol;

use super::listeners::receivers;

/// Why the gate must not send traffic to an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotOwned {
    #[error("nothing listens on {0}")]
    Unbound(SocketAddr),
    #[error(
        "a process outside the program listens on {0}; stop that process, or give the program another port"
    )]
    Foreign(SocketAddr),
    #[error("cannot find out which process listens on {0}: {1}")]
    Unknown(SocketAddr, String),
}

/// Repeated checks of one address.
pub(super) struct Ownership {
    /// Process id of the sandbox's init process.
    init: u32,
    protocol: Protocol,
    address: SocketAddr,
    /// The sockets that passed the last check. Searching the program's descriptors for them again would be slow.
    owned: Vec<u32>,
}

impl Ownership {
    pub(super) fn new(init: u32, protocol: Protocol, address: SocketAddr) -> Self {
        Self { init, protocol, address, owned: Vec::new() }
    }

    /// Succeeds if every socket that can receive the address's traffic is open in the sandbox.
    pub(super) async fn check(&mut self) -> Result<(), NotOwned> {
        let Self { init, protocol, address, .. } = *self;
        let unknown = |error: io::Error| NotOwned::Unknown(address, error.to_string());
        let mut sockets = receivers(protocol, address).map_err(unknown)?;
        let new: Vec<_> = sockets.iter().copied().filter(|s| !self.owned.contains(s)).collect();
        if !new.is_empty() {
            let search = tokio::task::spawn_blocking(move || missing_in(init, new));
            let missing = search.await.map_err(io::Error::other).flatten().map_err(unknown)?;
            // The program may have closed a socket during the search.
            let remaining = receivers(protocol, address).map_err(unknown)?;
            if missing.iter().any(|socket| remaining.contains(socket)) {
                return Err(NotOwned::Foreign(address));
            }
            sockets.retain(|socket| !missing.contains(socket));
        }
        self.owned = sockets;
        if self.owned.is_empty() { Err(NotOwned::Unbound(address)) } else { Ok(()) }
    }
}

/// Returns those of the sockets that no process in the PID namespace of `init` has open.
fn missing_in(init: u32, mut sockets: Vec<u32>) -> io::Result<Vec<u32>> {
    // The sandbox's own `/proc` lists exactly its processes, but it is the host's until init has mounted it.
    let processes = PathBuf::from(format!("/proc/{init}/root/proc"));
    let namespace = fs::read_link(format!("/proc/{init}/ns/pid"))?;
    if fs::read_link(processes.join("1/ns/pid")).ok() != Some(namespace) {
        return Ok(sockets);
    }
    let mut denial = None;
    for process in fs::read_dir(processes)?.flatten() {
        // `self` and the kernel's other entries are not processes of the sandbox.
        if process.file_name().to_str().is_none_or(|name| name.parse::<u32>().is_err()) {
            continue;
        }
        // Processes and descriptors may vanish during the search.
        for descriptor in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            match fs::read_link(descriptor.path()) {
                Ok(target) => {
                    sockets.retain(|inode| target.as_os_str() != &*format!("socket:[{inode}]"));
                }
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    denial = Some(format!("{error}; the agent needs CAP_SYS_PTRACE"));
                }
                Err(_) => {}
            }
            if sockets.is_empty() {
                return Ok(sockets);
            }
        }
    }
    denial.map_or(Ok(sockets), |why| Err(io::Error::other(why)))
}
