//! One attachment of a volume: operations become requests to the segments' primaries.
//!
//! A session runs on one thread in a `LocalSet`, and [`crate::retry`] decides each request's next step. The
//! network, metadata client, randomness and clock are injected (`environment`, `dial`), so tests can run a
//! session deterministically in memory.

mod absent;
mod ancestor;
mod attach;
mod attempts;
mod congestion;
mod dial;
mod environment;
mod handover;
mod heartbeat;
mod inherit;
mod inherited_cache;
mod links;
mod map;
mod part;
mod process;
mod reader;
mod reports;
mod reserve;
mod resume;
pub(crate) mod shared_meta;
#[cfg(test)]
mod sim;
mod sockets;
#[cfg(test)]
mod tests;
mod unflushed;
mod view;
mod volume;
mod waits;
mod watchdog;
mod window;

pub use attach::{CloseError, OpenError};
pub(crate) use process::boot_id;
pub(crate) use view::SessionView;
pub(crate) use volume::LocalVolume;
pub use window::Window;
