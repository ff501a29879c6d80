//! The NBD protocol, server side: a pure session and the encoding of replies.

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
