//! Protocol tests against simulated replicas, disks, links and a Raft record.

mod attachments;
mod catchup;
mod coding;
mod document;
mod early;
mod inheritance;
mod invalid;
mod random;
mod recovery;
mod retries;
mod rules;
mod search;
mod shared;
mod space;
mod store;
mod world;

/// The production allocator. State-space exploration is dominated by small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
