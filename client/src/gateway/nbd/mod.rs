//! The NBD front end, which drives the pure [`crate::nbd::Session`] over sockets.

mod channel;
mod command;
mod connection;
mod handshake;
mod refusal;
mod server;
mod starttls;

pub use server::Server;
