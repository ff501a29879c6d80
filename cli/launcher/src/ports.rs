//! Reserves a block of ports for each cluster on this machine.
//!
//! Blocks lie below the ephemeral range, so an outgoing connection cannot take the port of a restarting
//! server. An abstract Unix socket (`unix(7)`) locks each block: it is visible to all users of the network
//! namespace and is released when its owner exits.

use std::{
    io,
    net::TcpListener,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixListener},
    },
    path::Path,
};

use super::ClusterError;

const FIRST_PORT: u16 = 20_000;
/// Enough for five meta nodes, sixteen chunkservers of four shards and four gateways, with metrics.
const BLOCK_PORTS: u16 = 160;
const BLOCKS: u16 = 75;

/// Blocks of ports, owned until they are dropped.
#[derive(Debug)]
pub struct Ports {
    blocks: Vec<UnixListener>,
    next: u16,
    end: u16,
}

impl Ports {
    /// Reserves a free block. The search starts at an offset derived from the pid.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoPorts`] if all blocks are reserved.
    pub fn claim() -> Result<Self, ClusterError> {
        let start = std::process::id() as u16 % BLOCKS;
        for block in (start..BLOCKS).chain(0..start) {
            let name = format!("tidewater-ports-{block}");
            let address = SocketAddr::from_abstract_name(&name);
            match address.and_then(|address| UnixListener::bind_addr(&address)) {
                Ok(owned) => {
                    let next = FIRST_PORT + block * BLOCK_PORTS;
                    return Ok(Self { blocks: vec![owned], next, end: next + BLOCK_PORTS });
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(ClusterError::file(Path::new(&name))(error)),
            }
        }
        Err(ClusterError::NoPorts)
    }

    /// The next port on which nothing listens. Reserves another block if necessary.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoPorts`] if all blocks are reserved.
    pub fn take(&mut self) -> Result<u16, ClusterError> {
        loop {
            if self.next == self.end {
                let full = std::mem::replace(self, Self::claim()?);
                self.blocks.extend(full.blocks);
            }
            let port = self.next;
            self.next += 1;
            if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                return Ok(port);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_owners_never_get_the_same_port() {
        let mut a = Ports::claim().expect("a block");
        let mut b = Ports::claim().expect("another block");
        let ports_a: Vec<_> = (0..=BLOCK_PORTS).map(|_| a.take().expect("a port")).collect();
        let ports_b: Vec<_> = (0..5).map(|_| b.take().expect("a port")).collect();
        assert!(ports_a.iter().all(|p| !ports_b.contains(p)), "{ports_a:?} {ports_b:?}");
    }

    #[test]
    fn a_port_in_use_is_skipped() {
        let mut ports = Ports::claim().expect("a block");
        let taken = ports.next;
        let _listener = TcpListener::bind(("127.0.0.1", taken)).expect("free so far");
        assert_ne!(ports.take().expect("another port"), taken);
    }
}
