//! Network transport: data-plane sockets and links, and the metadata cluster client.

pub mod link;
pub mod meta_client;
pub mod socket;
