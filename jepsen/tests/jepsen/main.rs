//! Tests of the fault injectors, and of clusters under their faults. They share a binary to save link time.

mod capacity;
mod cluster;
mod database;
mod disk;
mod failover;
mod holders;
mod links;
mod meta_links;
mod mutants;
mod net;
mod partitions;
mod salvage;
mod sick_disks;
mod slow;
mod slow_meta;
mod starved;
mod two_hosts;
