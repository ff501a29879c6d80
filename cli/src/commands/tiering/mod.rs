//! `tidewater tier` and `tidewater device`.

mod device;
mod heat;
mod new_device;
mod policy;
mod prediction;
pub(crate) mod replay;
mod status;

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc, tiering::TIERS};

use crate::{commands::Context, failure::Failure};

#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Show and control how chunks are placed on NVMe, SSD and HDD
    #[command(subcommand)]
    Tier(Verb),
    /// List, add and drain the chunkservers' devices
    #[command(subcommand)]
    Device(device::Verb),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the bytes, hit ratio and moves of each tier, and the heat of each volume
    Status,
    /// Draw a volume's heat and tiers by offset
    Heat(heat::Args),
    /// Set, clear and list tier policies
    #[command(subcommand)]
    Policy(policy::Verb),
}

pub(crate) async fn run(context: &Context, noun: Noun) -> Result<(), Failure> {
    match noun {
        Noun::Tier(Verb::Status) => status::run(context).await,
        Noun::Tier(Verb::Heat(args)) => heat::run(context, args).await,
        Noun::Tier(Verb::Policy(verb)) => policy::run(context, verb).await,
        Noun::Device(verb) => device::run(context, verb).await,
    }
}

fn tier_name(tier: rpc::Tier) -> String {
    tier.as_str_name().to_lowercase()
}

fn bytes_at(chunks: &[u64], index: usize) -> u64 {
    chunks.get(index).map_or(0, |chunks| chunks.saturating_mul(CHUNK_BYTES))
}

#[derive(Serialize)]
struct TierBytes {
    nvme: u64,
    ssd: u64,
    hdd: u64,
}

impl TierBytes {
    fn of(chunks: &[u64]) -> Self {
        Self { nvme: bytes_at(chunks, 0), ssd: bytes_at(chunks, 1), hdd: bytes_at(chunks, 2) }
    }
}

#[derive(Serialize)]
struct ClassBytes {
    hot: u64,
    warm: u64,
    cold: u64,
}

impl ClassBytes {
    fn of(chunks: &[u64]) -> Self {
        Self { hot: bytes_at(chunks, 0), warm: bytes_at(chunks, 1), cold: bytes_at(chunks, 2) }
    }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum TierArg {
    Nvme,
    Ssd,
    Hdd,
}

impl TierArg {
    pub(super) fn or_unspecified(flag: Option<Self>) -> rpc::Tier {
        flag.map_or(rpc::Tier::Unspecified, |tier| TIERS[tier as usize])
    }
}
