//! Block repair, chunk transfer, and the rate limit of background work.

pub(super) mod pace;
pub(super) mod repair;
pub(super) mod transfer;
