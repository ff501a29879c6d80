//! Three hosts with TLS between them and disks in memory, so that CPU time limits the rate, as it does on NVMe with
//! power-loss protection. Another build and another store can take turns with Tidewater. Needs root.
//!
//! | module | purpose |
//! | --- | --- |
//! | `plan` | the cases, interfaces and jobs |
//! | `site`, `disk` | the hosts and their disks |
//! | `contender` | a store on those hosts |
//! | `client`, `mount`, `sample` | a client's turn, its block device, and one run of its load generator |
//! | `results` | the tables |

mod client;
mod contender;
mod disk;
mod mount;
mod plan;
mod results;
mod sample;
mod site;

use std::{path::PathBuf, time::Duration};

use anyhow::ensure;
use clap::{ValueEnum as _, builder::PossibleValuesParser};
use tidewater_launcher::{binary, stop_at_signal};
use tidewater_proto::units::Span;

use self::{
    client::Client,
    contender::Contender,
    plan::{Case, Interface},
    results::{BASELINE, Results},
    site::Site,
};
use super::store::TIDEWATER;
use crate::{command::existing, compare::order, generator::Mix};

/// A shorter run would be little more than fio's start.
const TIME_MIN: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The cases to run, separated by commas [default: all, or `local` with --interfaces]
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The interfaces of the case `local`, separated by commas; the other cases use NBD [default: all]
    #[arg(long, value_delimiter = ',')]
    interfaces: Vec<Interface>,
    /// Only these jobs of each case, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(plan::job_names()))]
    jobs: Vec<String>,
    /// Rounds of each job; the tables show their median and range
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Length of each run, at least 100ms
    #[arg(long, default_value = "1s")]
    time: Span,
    /// The `tidewater` binary to measure. The library is always the one in this program [default: `TIDEWATER_BIN`, or
    /// the binary beside this program]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// A second `tidewater` binary, which takes turns with the first
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// A program that manages another store, which takes turns with Tidewater. It is called as `start` with the network
    /// namespace's file, the address and the empty block device of each of the three hosts, and as `stop`, also after a
    /// failed start. Its other verbs are `create`, `snapshot`, `unsnapshot`, `fio` and `pids`, as for `states --peer`;
    /// `pids` prints only the servers that store data
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
}

impl Args {
    /// The selected cases that have a selected job.
    fn cases(&self) -> Vec<Case> {
        let is_selected = |case: &Case| match (&self.cases[..], &self.interfaces[..]) {
            ([], []) => true,
            ([], _) => *case == Case::Local,
            (listed, _) => listed.contains(case),
        };
        let cases = Case::value_variants().iter().copied().filter(is_selected);
        cases.filter(|&case| !self.phases(case).is_empty()).collect()
    }

    fn interfaces(&self, case: Case) -> Vec<Interface> {
        let is_selected = |interface: &Interface| match case {
            Case::Local => self.interfaces.is_empty() || self.interfaces.contains(interface),
            Case::Remote | Case::Volumes | Case::Snapshot => *interface == Interface::Nbd,
        };
        Interface::value_variants().iter().copied().filter(is_selected).collect()
    }

    /// The selected jobs of a case. All rounds of the reads come first, so that each reads the volume as it was filled.
    fn phases(&self, case: Case) -> Vec<Vec<Mix>> {
        let is_selected =
            |job: &Mix| self.jobs.is_empty() || self.jobs.iter().any(|name| name == job.name);
        let jobs = case.jobs().iter().copied().filter(is_selected);
        let (writes, reads): (Vec<_>, Vec<_>) = jobs.partition(|job| job.read_ratio < 1.0);
        [reads, writes].into_iter().filter(|phase| !phase.is_empty()).collect()
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let cases = args.cases();
    ensure!(!cases.is_empty(), "none of the selected cases has one of these --jobs");
    ensure!(args.time.0 >= TIME_MIN, "--time must be at least {}", Span(TIME_MIN));
    let binary = existing(&args.binary.clone().map_or_else(binary, Ok)?)?;
    let baseline = args.baseline.as_deref().map(existing).transpose()?;

    let site = Site::create(&binary)?;
    stop_at_signal()?;
    println!("Medians and ranges of {} alternating rounds of {}.", args.rounds, args.time);
    // Each case gets new stores, so that small disks suffice.
    for case in cases {
        let mut contenders = vec![Contender::tidewater(TIDEWATER, &site, binary.clone(), case)?];
        if let Some(binary) = &baseline {
            contenders.push(Contender::tidewater(BASELINE, &site, binary.clone(), case)?);
        }
        if let Some(program) = &args.peer {
            contenders.push(Contender::peer(&site, program)?);
        }
        let results = measure(args, case, &site, &mut contenders)?;
        println!("\n{}\n\n{results}", case.title());
        contenders.into_iter().try_for_each(Contender::stop)?;
    }
    Ok(())
}

/// Lets the clients take turns. A store's interfaces share a volume, and so attach it only for their turn: a device
/// that several volumes have used in the last seconds would limit direct reads.
fn measure(
    args: &Args,
    case: Case,
    site: &Site,
    contenders: &mut [Contender<'_>],
) -> anyhow::Result<Results> {
    let _visit = site.visit(case.host())?;
    let mut turns = Vec::new();
    for (index, contender) in contenders.iter_mut().enumerate() {
        contender.create_volumes(case)?;
        Client::fill(contender, case)?;
        let interfaces = match contender.cluster() {
            Some(_) => args.interfaces(case),
            None => vec![Interface::Native],
        };
        turns.extend(interfaces.into_iter().map(|interface| (index, interface)));
    }

    let mut results = Results::default();
    for jobs in args.phases(case) {
        for turn in order(turns.len(), args.rounds.into()) {
            let (index, interface) = turns[turn];
            let store = contenders[index].name;
            Client::with(&mut contenders[index], case, interface, |client| {
                client.warm_up()?;
                for &job in &jobs {
                    let run = client.measure(job, args.time.0)?;
                    eprintln!("{store}, {}, {}: {run}", interface.name(), job.name);
                    results.add(store, interface, job.name, run);
                }
                Ok(())
            })?;
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: Args,
    }

    fn parse(line: &str) -> Args {
        CommandLine::try_parse_from(line.split(' ')).expect("valid arguments").args
    }

    #[test]
    fn interfaces_and_jobs_narrow_the_cases() {
        assert_eq!(parse("hosts").cases(), Case::value_variants());
        assert_eq!(parse("hosts --interfaces mount").cases(), [Case::Local]);
        assert_eq!(parse("hosts --jobs seqread-1m-qd8").cases(), [Case::Local, Case::Remote]);
        let args = parse("hosts --interfaces mount --cases snapshot,local");
        assert_eq!(args.cases(), [Case::Local, Case::Snapshot]);
        assert_eq!(args.interfaces(Case::Local), [Interface::Mount]);
        assert_eq!(args.interfaces(Case::Snapshot), [Interface::Nbd]);
    }

    #[test]
    fn mix_runs_after_all_reads() {
        let phases = parse("hosts --jobs mixed7030-4k-qd32,randread-4k-qd1").phases(Case::Local);
        let names = |phase: &Vec<Mix>| phase.iter().map(|job| job.name).collect::<Vec<_>>();
        let phases: Vec<_> = phases.iter().map(names).collect();
        assert_eq!(phases, [["randread-4k-qd1"], ["mixed7030-4k-qd32"]]);
    }
}
