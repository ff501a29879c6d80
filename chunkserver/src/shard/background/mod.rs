//! Block repair, chunk transfer, and the shard's side of the background budget.

pub(super) mod counters;
pub(super) mod pace;
pub(super) mod repair;
pub(super) mod transfer;
