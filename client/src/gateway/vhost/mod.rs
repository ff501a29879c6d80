//! The vhost-user-blk front end, which serves a guest's virtio queues from the guest's own memory.
//!
//! In the protocol's terms, the gateway is the back end, and QEMU is the front end. The front end is trusted like any
//! process that may open the gateway's Unix sockets. The guest, which writes the rings, is not.
//! See docs/adr/0023-vhost-user-blk-in-the-gateway.md.

// Each module uses only those above it.
//
// | module | purpose |
// | --- | --- |
// | `fault`, `sys` | the errors of a peer, and all unsafe code |
// | `message` | the messages on the socket |
// | `memory` | the guest's memory, and the log of dirty pages |
// | `mark` | when a copy of that memory is unsafe to run |
// | `inflight`, `ring` | a split virtqueue, and the record of its requests that survives a crash |
// | `block` | virtio-blk's features, configuration and requests |
// | `device` | the state that the front end sets up |
// | `connection` | the loop that runs a device's requests on an export |
// | `directory`, `server` | the socket of each export, and the admission of its clients |

mod block;
mod connection;
mod device;
mod directory;
mod fault;
mod inflight;
mod mark;
mod memory;
mod message;
mod ring;
mod server;
mod sys;

#[cfg(test)]
mod tests;

pub use self::directory::VhostUserDirectory;
pub(super) use self::server::Server;
