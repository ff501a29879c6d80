//! Counts the work that the gateway and the chunkservers do for one request. The counts depend less than times do
//! on the load of the machine.

mod callgrind;

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_launcher::{Daemon, ScratchDir, binary};

use self::callgrind::{Callgrind, Counts};
use crate::{
    number::{median, shown},
    scene::{Scene, Setup},
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const FILLED_BYTES: u64 = 256 << 20;
/// A prime number of blocks. Consecutive requests are far apart, and small reads never hit the cache.
const STRIDE: u64 = 7_919;
/// Long enough for the prefill to be destaged.
const SETTLE: Duration = Duration::from_secs(8);
const IDLE: Duration = Duration::from_secs(4);

/// The name, whether the job writes, the size of a request, and the requests of one round.
const JOBS: [(&str, bool, u32, u32); 4] = [
    ("4 KiB read", false, 4 << 10, 1_000),
    ("1 MiB read", false, 1 << 20, 64),
    ("1 MiB write", true, 1 << 20, 64),
    ("4 KiB write", true, 4 << 10, 500),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The `tidewater` binary to measure (default: `TIDEWATER_BIN`, or the one beside this program)
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Measurements of each job; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Keep the last profile of each job and thread in this directory, for `callgrind_annotate`
    #[arg(long, value_name = "DIRECTORY")]
    profiles: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let scratch = ScratchDir::create(None)?;
    let profiles = args.profiles.as_deref().unwrap_or(scratch.path());
    fs::create_dir_all(profiles)
        .with_context(|| format!("cannot create {}", profiles.display()))?;
    let callgrind = Callgrind::new(&args.binary.clone().map_or_else(binary, Ok)?, scratch.path())?;
    let setup = Setup {
        binary: Some(callgrind.launcher()),
        metas: 1,
        scrub: false,
        ..Setup::of(FILLED_BYTES)
    };
    let scene = Scene::start_with(None, &setup)?;
    let daemons = std::iter::once(scene.gateway).chain((0..3).map(Daemon::Chunkserver));
    let pids = daemons.map(|daemon| scene.cluster.pid(daemon)).collect::<Result<Vec<_>, _>>()?;
    let mut nbd = scene.connect()?;
    callgrind.send_all(&pids, "instrumentation on")?;
    thread::sleep(SETTLE);

    // Returns the counts of each process during `work`, and the seconds that they cover.
    let count = |name: &str, work: &mut dyn FnMut() -> anyhow::Result<()>| {
        // A dump resets the counts.
        let starts = callgrind.send_all(&pids, "dump")?;
        for &pid in &pids {
            callgrind.collect(pid, &scratch.path().join("discarded"))?;
        }
        work()?;
        let ends = callgrind.send_all(&pids, "dump")?;
        let finish = |(index, start): (usize, Instant)| {
            let seconds = (ends[index] - start).as_secs_f64();
            let file = profiles.join(format!("{}.{index}", name.replace(' ', "-")));
            Ok((callgrind.collect(pids[index], &file)?, seconds))
        };
        starts.into_iter().enumerate().map(finish).collect::<anyhow::Result<Vec<_>>>()
    };
    let idle = count("idle", &mut || {
        thread::sleep(IDLE);
        Ok(())
    })?;

    let counted = ["instructions", "system calls", "allocations", "KiB copied"].map(Right);
    println!("{}", table::header(&[&[Left("request"), Left("processes")], &counted[..]].concat()));
    for (name, is_write, bytes, requests) in JOBS {
        let mut data = vec![0; bytes as usize];
        let mut offset = 0;
        let mut rounds = Vec::new();
        StdRng::seed_from_u64(1).fill_bytes(&mut data);
        for _ in 0..args.rounds {
            rounds.push(count(name, &mut || {
                for _ in 0..requests {
                    offset = (offset + STRIDE * u64::from(bytes)) % FILLED_BYTES;
                    if is_write {
                        nbd.write(offset, &data, false)?;
                    } else {
                        nbd.read(offset, &mut data)?;
                    }
                }
                Ok(())
            })?);
        }
        for (processes, range) in [("gateway", 0..1), ("chunkservers", 1..pids.len())] {
            let [instructions, calls, allocations, copied] = std::array::from_fn(|figure| {
                let total = |round: &Vec<_>| {
                    range.clone().map(|it| above_idle(round[it], idle[it])[figure]).sum::<f64>()
                };
                shown(median(rounds.iter().map(total)) / f64::from(requests))
            });
            print_row![name, processes, instructions, calls, allocations, copied];
        }
    }
    Ok(())
}

/// Removes the work of timers and heartbeats, which grows with the duration of a round.
fn above_idle((counts, seconds): (Counts, f64), (idle, idle_seconds): (Counts, f64)) -> Counts {
    std::array::from_fn(|figure| counts[figure] - idle[figure] * seconds / idle_seconds)
}
