#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which segments to move, where and when.

mod input;
mod output;
mod timeline;

pub use input::{
    Cluster, Cost, Freedom, Members, Policy, REPLICAS_MAX, Segment, Server, Volume, defaults,
};
pub use output::{Move, Outlook, Plan, Proposal};
pub use timeline::{HORIZON, Load, SUSTAIN, Timeline};

/// Plans one round. The same input always gives the same plan.
pub fn plan(_cluster: &Cluster, _timeline: &Timeline, _policy: &Policy) -> Plan {
    Plan::default()
}
