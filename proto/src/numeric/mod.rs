//! Rate limits, retry delays and order statistics, shared by the workspace's crates.
//!
//! Nothing here reads a clock or draws a random number, so pure cores and the simulator can use it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod backoff;
mod percentile;
mod token_bucket;

pub use backoff::{Backoff, Delay};
pub use percentile::{Rank, Sample, percentile};
pub use token_bucket::{Pacer, TokenBucket};
