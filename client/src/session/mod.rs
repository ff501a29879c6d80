//! One attachment of a volume: operations become requests to the segments' primaries.
//!
//! A session runs on one thread in a `LocalSet`. Its network, metadata client, randomness and clock are injected, so
//! tests can run it deterministically in memory. Each of these files uses only those listed before it:
//!
//! | file | purpose |
//! | --- | --- |
//! | `ownership`, `lock` | whether the session may write, also in a live migration: the pure state machine, and its driver |
//! | `router`, `direct` | deliver one request, with the decisions of [`crate::retry`], or read it from a local disk |
//! | `missing` | asks the job of a live restore for the chunks that the volume lacks |
//! | `attach`, `inherit` | the session, and the layers of a snapshot or clone |
//! | `encrypted` | encrypts and decrypts the operations of the top layer |
//! | `volume`, `open` | operations, flushing and closing; opening a volume with its ancestors |

mod absent;
mod attach;
mod attempts;
mod congestion;
mod dial;
mod direct;
mod encrypted;
mod environment;
mod former_name;
mod heartbeat;
mod idle;
mod inherit;
mod inherited_cache;
mod links;
mod list;
mod lock;
mod map;
mod missing;
mod open;
mod ownership;
mod process;
mod reader;
mod reports;
mod resume;
mod roster;
mod router;
mod self_copy;
pub(crate) mod shared_meta;
#[cfg(test)]
mod sim;
#[cfg(feature = "simulation")]
pub mod simulation;
mod sockets;
#[cfg(test)]
mod tests;
mod unfenced;
mod unflushed;
mod view;
mod visits;
mod volume;
mod waits;
mod watchdog;
mod window;

pub use attach::{CloseError, OpenError};
pub(crate) use environment::ATTACH;
pub(crate) use process::boot_id;
pub(crate) use view::SessionView;
pub(crate) use volume::{LocalVolume, Primaries};
pub use window::Window;
