//! Measures migrations: the client pause at the switch, the rate against a rebuild, and client latency meanwhile.

use std::{
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, ensure};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_proto::{
    numeric::{Rank, percentile},
    rpc,
};

use crate::{
    gaps::Done,
    load::Load,
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 64 * MIB;
const LIMIT: Duration = Duration::from_mins(10);
const SIDES: [[u64; 3]; 2] = [[1, 2, 3], [4, 5, 6]];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Moves over which the pause at the switch is measured
    #[arg(long, default_value_t = 50)]
    moves: usize,
    /// Size of the volume whose rate is measured, in segments of 64 MiB
    #[arg(long, default_value_t = 8)]
    segments: u32,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let spec = ClusterSpec { chunkservers: 6, segment_bytes: SEGMENT_BYTES, ..Default::default() };
    let mut cluster = Cluster::start(spec)?;
    println!("{}", table::header(&RESULTS[..2]));
    switch_pause(&mut cluster, args.moves)?;
    rates(&mut cluster, args.segments)
}

/// Migrates a volume to the first or the last three of six servers, and waits until it is there.
pub(super) fn migrate(
    cluster: &mut Cluster,
    volume: &str,
    side: usize,
) -> anyhow::Result<rpc::Migration> {
    let request = rpc::StartMigrationRequest {
        volume: volume.to_owned(),
        servers: SIDES[side % 2].into(),
        probation_ms: Some(0),
        ..Default::default()
    };
    let id = cluster.block_on(cluster.control().start_migration(request))?.id;
    let ended = cluster.await_condition("the migration to end", LIMIT, |cluster| {
        let request = rpc::MigrationRequest { id, ..Default::default() };
        let shown = cluster.block_on(cluster.control().get_migration(request));
        shown.ok().filter(|migration| migration.ended_ms.is_some()).ok_or_else(String::new)
    })?;
    ensure!(ended.state == "done", "migration {id} ended as {}: {}", ended.state, ended.detail);
    Ok(ended)
}

/// Creates a volume whose segments will be placed on the first side.
fn create(cluster: &mut Cluster, name: &str, bytes: u64) -> anyhow::Result<u64> {
    let id = cluster.create_volume(name, bytes, 3, rpc::Durability::Sync)?.id;
    migrate(cluster, name, 0)?;
    Ok(id)
}

fn latency_us(done: &Done) -> u64 {
    done.ended_us - done.issued_us
}

fn percentile_ms(mut samples_us: Vec<u64>, percent: usize) -> f64 {
    percentile(&mut samples_us, percent as f64, Rank::Covering)
        .map_or(f64::NAN, |us| us as f64 / 1e3)
}

fn entered_us(migration: &rpc::Migration, state: &str) -> anyhow::Result<u64> {
    let transition = migration.transitions.iter().find(|transition| transition.state == state);
    Ok(transition.context("the migration skipped a state")?.time_ms * 1_000)
}

/// The pause of one move is the slowest request that overlaps its `switching` state.
fn switch_pause(cluster: &mut Cluster, moves: usize) -> anyhow::Result<()> {
    create(cluster, "small", 4 * MIB)?;
    let load = Load::start(cluster.endpoints(), "small", 1, 4 * MIB)?;
    let origin_us = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as u64 - load.now_us();
    let mut switches = Vec::new();
    for side in 1..=moves {
        let migration = migrate(cluster, "small", side)?;
        switches.push((entered_us(&migration, "switching")?, entered_us(&migration, "retiring")?));
    }
    thread::sleep(Duration::from_secs(1));
    let requests = load.take()?;
    let pause = |&(from, to): &(u64, u64)| {
        let overlaps = |r: &&Done| r.issued_us + origin_us <= to && r.ended_us + origin_us >= from;
        requests.iter().filter(overlaps).map(latency_us).max()
    };
    let pauses: Vec<_> = switches.iter().filter_map(pause).collect();
    let [median, p99] = [50, 99].map(|percent| percentile_ms(pauses.clone(), percent));
    print_row![
        format!("pause at the switch, {} moves", pauses.len()),
        format!("median {median:.0} ms, p99 {p99:.0} ms")
    ];
    load.finish()
}

fn rates(cluster: &mut Cluster, segments: u32) -> anyhow::Result<()> {
    let bytes = u64::from(segments) * SEGMENT_BYTES;
    let id = create(cluster, "large", bytes)?;
    cluster.block_on(async {
        let volume = cluster.control().volume("large").open(Open::exclusive()).await?;
        let mut random = StdRng::seed_from_u64(1);
        let mut chunk = vec![0; MIB as usize];
        for offset in (0..bytes).step_by(chunk.len()) {
            random.fill(&mut chunk[..]);
            volume.write_at(offset, chunk.clone()).await?;
        }
        anyhow::Ok(volume.close().await?)
    })?;
    let rate = |replicas: u64, began: Instant| {
        (replicas * bytes / MIB) as f64 / began.elapsed().as_secs_f64()
    };

    let began = Instant::now();
    migrate(cluster, "large", 1)?;
    let migration = rate(3, began);

    let load = Load::start(cluster.endpoints(), "large", segments, SEGMENT_BYTES)?;
    let p99 = || anyhow::Ok(percentile_ms(load.take()?.iter().map(latency_us).collect(), 99));
    thread::sleep(Duration::from_secs(2));
    load.take()?;
    thread::sleep(Duration::from_secs(8));
    let normal = p99()?;
    let origin_us = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as u64 - load.now_us();
    let loaded = migrate(cluster, "large", 0)?;
    let requests = load.take()?;
    let during = percentile_ms(requests.iter().map(latency_us).collect(), 99);
    load.finish()?;

    // Repair fills an added replica exactly as it replaces a lost one, without the failure timeout.
    thread::sleep(Duration::from_secs(3));
    let began = Instant::now();
    let request = rpc::SetReplicasRequest { volume: "large".to_owned(), replicas: 4 };
    cluster.block_on(cluster.control().set_replicas(request))?;
    cluster.await_full_redundancy(id, LIMIT)?;
    let rebuild = rate(1, began);

    let share = 100.0 * migration / rebuild;
    let factor = during / normal;
    print_row!["idle migration, with verification", format!("{migration:.0} MiB/s")];
    print_row!["idle rebuild", format!("{rebuild:.0} MiB/s (migration: {share:.0} %)")];
    print_row![
        "client p99, normal and migrating",
        format!("{normal:.1} and {during:.1} ms ({factor:.1}x)")
    ];
    for (state, next) in [("copying", "verifying"), ("verifying", "switching")] {
        let from = entered_us(&loaded, state)?;
        let to = entered_us(&loaded, next)?;
        let within = requests.iter().filter(|r| (from..to).contains(&(r.issued_us + origin_us)));
        let p99 = percentile_ms(within.map(latency_us).collect(), 99);
        let seconds = (to - from) / 1_000_000;
        print_row![format!("client p99 while {state}"), format!("{p99:.1} ms, for {seconds} s")];
    }
    Ok(())
}
