//! The summary of a run, as lines.

use std::{collections::BTreeSet, fmt::Write as _, process::Command};

use clap::ValueEnum;

use super::figures::{End, Figures, points};
use crate::{
    history::{
        CodedOf, DecisionsOf, DirectReadsOf, Event, Managed, MemoryOf, Op, Stage, StoreOf, noted,
    },
    nemesis::{Bite, unfelt},
    run::{LeftOut, Outcome, RunSpec},
};

/// The version and, if available, the git commit. A seed is reproducible only with both.
pub(crate) fn version() -> String {
    let version = env!("CARGO_PKG_VERSION");
    let describe = ["-C", env!("CARGO_MANIFEST_DIR"), "describe", "--always", "--dirty"];
    match Command::new("git").args(describe).output() {
        Ok(output) if output.status.success() => {
            format!("{version} ({})", String::from_utf8_lossy(&output.stdout).trim())
        }
        Ok(_) | Err(_) => version.to_owned(),
    }
}

/// The value's name on the command line.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

pub(super) fn ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}

/// Number of successful client operations.
pub(crate) fn operations(outcome: &Outcome) -> usize {
    known(outcome).operations()
}

/// Statistics of successful operations only, as the others give the checkers little to verify.
fn known(outcome: &Outcome) -> Figures {
    let mut points = points(&outcome.events);
    points.retain(|point| matches!(point.end, End::Ok));
    Figures::of(&points)
}

/// Number of successful operations that modified data.
pub(crate) fn changes(outcome: &Outcome) -> usize {
    let by_op = known(outcome).by_op;
    ["writes", "compares", "zeroes", "discards", "entries"]
        .into_iter()
        .filter_map(|name| by_op.get(name))
        .sum()
}

/// Registers that were used before the final reads, which touch all.
pub(crate) fn blocks(outcome: &Outcome) -> usize {
    let used = outcome.events.iter().take_while(|event| !event.begins(Stage::Final));
    let spans = used.filter_map(|event| Some((event.block?, event.span)));
    spans.flat_map(|(first, span)| first..first + u64::from(span)).collect::<BTreeSet<_>>().len()
}

/// The verification results of the data directories.
fn stores(events: &[Event]) -> impl Iterator<Item = StoreOf> {
    noted(events, Op::Store, StoreOf::read)
}

/// The summary of a run; ends with the verdict.
pub fn summary(spec: &RunSpec, outcome: &Outcome) -> String {
    let mut out = String::new();
    write_summary(&mut out, spec, outcome).expect("writing to a string does not fail");
    out
}

fn write_summary(out: &mut String, spec: &RunSpec, outcome: &Outcome) -> std::fmt::Result {
    let figures = Figures::of(&points(&outcome.events));
    let seconds = outcome.events.last().map_or(0.0, |event| event.time as f64 / 1e9);
    writeln!(
        out,
        "run          workload {}, nemesis {}, seed {}, {seconds:.1} s, version {}",
        name(&spec.workload),
        name(&spec.nemesis),
        spec.seed,
        version()
    )?;
    let kinds: Vec<_> =
        figures.by_op.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    writeln!(
        out,
        "operations   {} ({}); {} failed, {} of unknown outcome",
        figures.operations(),
        kinds.join(", "),
        figures.failed,
        figures.unknown
    )?;
    writeln!(
        out,
        "latency      median {:.1} ms, 99% {:.1} ms, longest {:.0} ms",
        figures.quantile_ms(0.5),
        figures.quantile_ms(0.99),
        figures.quantile_ms(1.0)
    )?;
    let bit = outcome.bites.iter().filter(|bite| bite.bit()).count();
    writeln!(out, "faults       {}, of which {bit} were felt", outcome.bites.len())?;
    for bite in &outcome.bites {
        writeln!(out, "  {}", line(bite))?;
    }
    if spec.nemesis.codes() {
        writeln!(out, "erasure      at least {}", CodedOf::last(&outcome.events))?;
    }
    if spec.nemesis.favours_reads() {
        writeln!(out, "local        at least {}", DirectReadsOf::last(&outcome.events))?;
    }
    let managed = Managed::counts(&outcome.events);
    if !managed.is_empty() {
        let counts: Vec<_> = managed.iter().map(|(kind, n)| format!("{n} {kind}")).collect();
        writeln!(out, "management   {}", counts.join(", "))?;
    }
    writeln!(out, "planner      {}", DecisionsOf::last(&outcome.events))?;
    for store in stores(&outcome.events).filter(|store| store.findings > 0) {
        writeln!(out, "data dir     {store}")?;
    }
    if let Some(most) = noted(&outcome.events, Op::Memory, MemoryOf::read).max_by_key(|of| of.kib) {
        writeln!(out, "memory       {most}, the most of any process")?;
    }
    if let Some(LeftOut { kinds, why }) = &outcome.left_out {
        let kinds: Vec<_> = kinds.iter().copied().collect();
        writeln!(out, "not covered  {} ({why})", kinds.join(", "))?;
    }
    for (checker, verdict) in &outcome.verdicts {
        writeln!(out, "{checker:<12} {verdict}")?;
    }
    let unfelt = unfelt(&outcome.bites).into_iter().collect::<Vec<_>>();
    if !unfelt.is_empty() {
        writeln!(
            out,
            "unknown      nothing shows that these faults happened: {}",
            unfelt.join(", ")
        )?;
    }
    for trouble in &outcome.trouble {
        writeln!(out, "trouble      {}", ends(trouble))?;
    }
    writeln!(out, "files        {}", spec.folder.display())?;
    writeln!(out, "verdict      {}", outcome.rank())
}

/// Keeps only the first and last line. The log excerpt between them is also in the run's directory.
fn ends(text: &str) -> String {
    match text.trim().split_once('\n') {
        Some((first, rest)) => format!("{first} ... {}", rest.lines().last().unwrap_or_default()),
        None => text.to_owned(),
    }
}

fn line(bite: &Bite) -> String {
    let elected = if bite.elected { ", leader elected" } else { "" };
    format!(
        "{:7.1} s  {} for {:.1} s: {} hits, {} hurt, longest {:.0} ms, gap {:.0} ms{elected}",
        bite.from as f64 / 1e9,
        bite.fault,
        (bite.until - bite.from) as f64 / 1e9,
        bite.hits,
        bite.hurt,
        ms(bite.longest),
        ms(bite.gap)
    )
}
