//! Tests of the complete store, mostly on simulated disks against models.

mod appends;
mod chunk_copies;
mod copying;
mod crash;
mod disks;
mod driver;
mod extents;
mod faults;
mod mixed;
mod model;
mod patches;
mod pauses;
mod pieces;
mod real;
mod rows;
mod startup;
mod tiers;
mod verify;
mod versions;

pub(super) use driver::World;
