//! Fault testing: clusters of real processes under load and faults, and a verdict on what clients saw.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`history`] | recorded operations, as JSON lines or as EDN for Jepsen |
//! | [`checker`] | checks a history against `docs/internals/invariants.md` |
//! | [`workload`] | client workloads |
//! | [`nemesis`] | seeded schedules of process, network, disk and clock faults |
//! | [`disk`] | a FUSE file system that injects disk faults |
//! | [`net`] | network namespaces and proxies that inject network faults |
//! | [`run`](mod@run), [`report`] | a single run and its reports |
//! | [`matrix`](mod@matrix) | the standard set of runs |
//! | [`s3`] | a real S3 server, and a relay that adds latency and limits the rate |
//! | [`slow_meta`] | a cluster whose meta nodes have slow syncs |
//! | [`two_hosts`] | a cluster of two storage hosts and a witness |
//! | [`webhook`] | a webhook's receiver |
//! | `content`, `recorder` | register encoding, history recording |
//! | `clients`, `command` | client processes, external commands |
//! | `final_checks`, `replicas` | inspection of replicas, meta nodes and data directories after healing |
//! | `direct_reads` | destage rounds that enable direct reads, and the count of those reads |
//! | `meta_load` | background metadata writes |
//! | `redundancy`, `primary_history`, `memory`, `health` | observers of replica counts, primaries, peak memory and stuck requests |
//!
//! Example: `tidewater-jepsen run --workload registers --nemesis kills --seconds 30 --seed 1`.

pub mod checker;
mod clients;
mod command;
mod content;
mod direct_reads;
pub mod disk;
mod final_checks;
mod health;
pub mod history;
pub mod matrix;
mod memory;
mod meta_load;
pub mod nemesis;
pub mod net;
mod primary_history;
mod recorder;
mod redundancy;
mod replicas;
pub mod report;
pub mod run;
pub mod s3;
pub mod slow_meta;
pub mod two_hosts;
pub mod webhook;
pub mod workload;
