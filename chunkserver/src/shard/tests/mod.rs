//! Tests of manually stepped shards with real stores on simulated disks.

mod budgets;
mod cluster;
mod erasure;
mod fragments;
mod hello;
mod locations;
mod net;
mod pool;
mod quiescence;
mod repair;
mod replicas;
mod sharing;
mod stream;
mod usage;
