//! Seeded fault schedules and the injector that executes them.
//!
//! The history records each fault's start and end. [`Bite`] measures its impact, because a fault without an
//! observable effect tests nothing.

mod clocks;
mod coding;
mod disks;
mod fault_kind;
mod health;
mod impact;
mod injector;
mod lane;
mod lasting;
mod membership;
mod migrations;
mod partition;
mod plan;
mod planner;
mod processes;
mod profiles;
mod saturation;
mod sick_hosts;
mod starvation;
mod tier_moves;
mod victims;

pub(crate) use clocks::{CLOCK_PROBE_FILTER, Clocks, Variables};
pub use clocks::{Clock, can_jump};
pub(crate) use coding::encode_and_thaw;
pub(crate) use disks::Disks;
pub use fault_kind::{DiskHarm, Harm, On};
pub use impact::{Bite, bites, unfelt};
pub(crate) use impact::{Span, spans};
pub(crate) use injector::{FaultLayers, Injector, Users};
pub use lasting::HostFault;
pub(crate) use lasting::LASTING;
pub(crate) use migrations::migrate;
pub(crate) use plan::thin_out_after;
pub use plan::{Fault, plan};
pub(crate) use planner::{added_latency, drive_planner};
pub use profiles::{Nemesis, Network, Reach};
pub(crate) use saturation::{create_heavy_volume, saturate, write_unreplicated};
pub(crate) use sick_hosts::{FINDINGS, RECOVERY_LIMIT};
pub use starvation::Starvation;
pub(crate) use tier_moves::move_tiers;
