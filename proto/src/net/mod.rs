//! Network transport: data-plane sockets and links, TLS, and the metadata cluster client.

pub mod backlog;
pub mod interfaces;
pub mod link;
pub mod meta_client;
pub mod probe;
pub mod socket;
pub mod tls;
pub mod transport;
pub(crate) mod unary;
pub mod unix;
pub mod users;
