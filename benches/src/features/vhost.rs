//! Compares vhost-user-blk with NBD on one gateway and one volume, with one load generator.

use std::{path::PathBuf, thread, time::Duration};

use anyhow::{Context as _, ensure};
use tidewater_launcher::stop_at_signal;

use crate::{
    frontend::{Frontend, VhostUser},
    generator::Mix,
    library::MIXES,
    machine::Probe,
    number::{median, shown},
    scene::{Scene, Setup},
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

/// Reads come first, so that they do not compete with destaging.
const JOBS: &str = "randread-4k-qd32,randread-4k-qd1,seqread-1m-qd8,randwrite-128k-qd16,seqwrite-1m-qd8,\
                    randwrite-4k-qd32,mixed7030-4k-qd32,randwrite-4k-qd1";
/// The job that fio runs too.
const CHECKED_JOB: &str = "randread-4k-qd32";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Short runs on a small volume, about 90 s in all
    #[arg(long)]
    quick: bool,
    /// Parent directory for data, on the disk to measure
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Jobs of jobs.fio, separated by commas
    #[arg(long, value_delimiter = ',', default_value = JOBS)]
    jobs: Vec<String>,
    /// Seconds of each run (default 5, quick 1)
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Runs of each job with each protocol (default 5, quick 3); the median counts
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: Option<u64>,
}

struct Run {
    iops: f64,
    /// CPU microseconds per request of the client and all servers, and of the gateway alone.
    cpu_us: f64,
    gateway_us: f64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (rounds, seconds, span_bytes, idle) =
        if args.quick { (3, 1, 256 << 20, 5) } else { (5, 5, 1 << 30, 30) };
    let rounds = args.rounds.unwrap_or(rounds);
    let seconds = args.seconds.unwrap_or(seconds);
    let mix = |job: &String| {
        MIXES
            .into_iter()
            .find(|mix| mix.name == job)
            .with_context(|| format!("unknown job {job:?}"))
    };
    let mixes = args.jobs.iter().map(mix).collect::<anyhow::Result<Vec<_>>>()?;
    stop_at_signal()?;
    let setup = Setup { metas: 1, scrub: false, ..Setup::of(span_bytes) };
    let mut scene = Scene::start_with(args.dir.clone(), &setup)?;
    let socket = scene.serve_vhost_user()?;
    let frontends = [scene.nbd()?, Frontend::VhostUser(socket.clone())];
    let servers = scene.cluster.pids();
    let gateway = scene.cluster.pid(scene.gateway)?;

    // This also lets the servers finish the prefill's background work.
    let idle_percent = || {
        let probe = Probe::now(&[gateway])?;
        thread::sleep(Duration::from_secs(idle));
        let used = probe.used()?;
        anyhow::Ok(100.0 * used.servers[&gateway] / used.time.as_secs_f64())
    };
    let without = idle_percent()?;
    let device = VhostUser::connect(&socket.to_string_lossy(), Mix::blocks(1, 1.0), &[0; 4096])?;
    let with = idle_percent()?;
    drop(device);
    println!(
        "An idle gateway uses {without:.1} % of a core, and {with:.1} % with a started device.\n"
    );

    let measure = |frontend: &Frontend, mix| {
        ensure!(!tidewater_launcher::is_interrupted(), "interrupted");
        let probe = Probe::now(&servers)?;
        let requests = frontend
            .saturate(mix, span_bytes, Duration::from_secs(seconds), u64::MAX)?
            .len() as f64;
        let used = probe.used()?;
        let [cpu_us, gateway_us] =
            [used.cpu(), used.servers[&gateway]].map(|cpu| 1e6 * cpu / requests);
        Ok(Run { iops: requests / used.time.as_secs_f64(), cpu_us, gateway_us })
    };
    println!(
        "Ratios of medians of {rounds} alternating runs of {seconds} s: vhost-user divided by NBD.\n"
    );
    let columns =
        ["IOPS", "range", "CPU in all (us per request)", "gateway's CPU (us per request)"];
    println!("{}", table::header(&[&[Left("job")], &columns.map(Right)[..]].concat()));
    for mix in mixes {
        let mut runs = [Vec::new(), Vec::new()];
        let mut by_fio = Vec::new();
        for round in 0..rounds as usize {
            for side in [round % 2, 1 - round % 2] {
                runs[side].push(measure(&frontends[side], mix)?);
            }
            if mix.name == CHECKED_JOB {
                let job = scene.device()?.measure("fio", mix.name, seconds)?;
                by_fio.push(Run { iops: job.iops, cpu_us: 1e3 * job.cpu(), gateway_us: f64::NAN });
            }
        }
        print_ratios(mix.name, &runs[1], &runs[0]);
        if !by_fio.is_empty() {
            print_ratios("the same over NBD: this generator divided by fio", &runs[0], &by_fio);
        }
    }
    Ok(())
}

fn print_ratios(name: &str, ours: &[Run], theirs: &[Run]) {
    let cell = |figure: fn(&Run) -> f64| {
        if theirs.iter().map(figure).any(f64::is_nan) {
            return String::new();
        }
        let [ours, theirs] = [ours, theirs].map(|runs| median(runs.iter().map(figure)));
        format!("{:.2} ({} / {})", ours / theirs, shown(ours), shown(theirs))
    };
    let rounds = || ours.iter().zip(theirs).map(|(ours, theirs)| ours.iops / theirs.iops);
    let range = format!(
        "{:.2} to {:.2}",
        rounds().fold(f64::INFINITY, f64::min),
        rounds().fold(0.0, f64::max)
    );
    print_row![
        name,
        cell(|run| run.iops),
        range,
        cell(|run| run.cpu_us),
        cell(|run| run.gateway_us)
    ];
}
