//! Program failover with real PostgreSQL, Redis and dnsmasq, each instance in its own network namespace.
//!
//! The ignored tests are the long versions, which `make jepsen` runs.

mod cleanup;
mod dns;
mod kernel;
mod postgres;
mod reach;
mod redis;
mod stage;
