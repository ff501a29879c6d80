//! The NBD protocol: its codec, and the server's pure session.

#[doc(hidden)]
pub mod client;
mod cursor;
mod export;
pub(crate) mod handshake;
mod reply;
mod request;
mod session;
pub(crate) mod starttls;
mod wire;

#[cfg(test)]
mod tests;

pub use export::ExportInfo;
pub(crate) use handshake::Lookup;
pub use reply::{Replies, Run};
pub use request::{Command, Request};
pub use session::{Close, Limits, Session, Step};
pub use wire::{Errno, PAYLOAD_BYTES_MAX};

// The mount server needs no session, because the kernel's driver skips the handshake.
#[doc(hidden)]
pub use self::{reply::put_simple, request::Header, wire::REQUEST_HEADER_BYTES};
