//! Cluster settings and waits that only tests and benchmarks use.

mod background;
mod erasure;
