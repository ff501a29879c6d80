//! Tests of the client library and the gateway without a cluster. They share a binary to save link time.

mod fake;
mod gateway;
mod listing;
mod nbd_fuzz;
mod raw;
mod tools;
mod volume;
