//! End-to-end benches: a cluster of release binaries, fio's jobs over NBD, mixes through the client
//! library, idle processes, memory, and kills under load. `make bench` runs them all; docs/results.md
//! keeps what it printed.
//!
//! | module | purpose |
//! | --- | --- |
//! | `command`, `features` | the command line, and its subcommand for each feature |
//! | `generator`, `frontend`, `table` | the load generators for the library and the gateway, and the table printer |
//! | [`plan`] | selection of benchmarks |
//! | [`scene`] | the cluster under test and its prefilled volume |
//! | [`fio`] | fio jobs and raw disk limits |
//! | [`compare`] | ratios to Ceph, to another build, and of the limit cases to a normal run |
//! | [`library`] | the same jobs through the client library |
//! | [`idle`] | idle CPU use |
//! | [`creation`] | volume creation time |
//! | [`health`] | `health` and `volume list` with many volumes |
//! | [`startup`] | chunkserver start-up with a large catalog |
//! | [`load`], [`gaps`], [`faults`] | failover under a light load |
//! | [`slow`] | detection of a slow chunkserver |
//! | [`rebuild`], [`loss`], [`windows`], [`plain`] | rebuild rate and its impact on clients |
//! | [`scrape`] | Prometheus scraping |
//! | `loop_device` | block devices on files |
//! | [`machine`] | CPU, steal and memory accounting |
//! | [`targets`], [`report`], [`number`] | targets and result tables |

mod command;
pub mod compare;
pub mod creation;
pub mod faults;
mod features;
pub mod fio;
mod frontend;
pub mod gaps;
mod generator;
pub mod health;
pub mod idle;
pub mod library;
pub mod load;
mod loop_device;
pub mod loss;
pub mod machine;
pub mod number;
pub mod plain;
pub mod plan;
pub mod rebuild;
pub mod report;
pub mod scene;
pub mod slow;
pub mod startup;
mod table;
pub mod targets;
pub mod windows;

pub use command::main;
pub use tidewater_launcher::scrape;
