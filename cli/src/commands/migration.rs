//! `tidewater volume migrate` and `tidewater migration`.

use std::{
    str::FromStr,
    time::{Duration, Instant},
};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tidewater_proto::rpc;

use super::{ServerArg, segment::actor, tiering::TierArg};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{Format, item, line, or_dash, servers, time},
    units::Span,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long `--wait` tolerates a metadata outage.
const OUTAGE_LIMIT: Duration = Duration::from_mins(5);

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("destination").required(true)))]
pub(crate) struct MigrateArgs {
    /// Volume name
    volume: String,
    /// Destination hosts or servers, at least as many as the volume has replicas, such as s4,s5,s6
    #[arg(long, value_name = "SERVERS", value_delimiter = ',', group = "destination")]
    to: Vec<ServerArg>,
    /// Move to the servers whose fastest device is of this tier
    #[arg(long, value_name = "TIER", ignore_case = true, group = "destination")]
    to_tier: Option<TierArg>,
    /// Move only these segments: 7, 0-15 (inclusive) or 16-
    #[arg(long, value_name = "RANGE")]
    segments: Option<SegmentRange>,
    /// How long the source replicas are kept after the switch [default: 1m]
    #[arg(long, value_name = "DURATION")]
    probation: Option<Span>,
    /// Show progress and return when the migration ends; exit code 1 if it is rolled back
    #[arg(long)]
    wait: bool,
    /// Check the request and print the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// An inclusive range of segment indexes, which may be open at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SegmentRange(u32, Option<u32>);

impl FromStr for SegmentRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let index = |text: &str| text.trim().parse().map_err(|_| "expected 7, 0-15 or 16-");
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first = index(first)?;
        let last = if last.trim().is_empty() { None } else { Some(index(last)?) };
        if last.is_some_and(|last| last < first) {
            return Err("the range ends before it starts");
        }
        Ok(Self(first, last))
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List running migrations and the last 1,000 finished ones
    List {
        /// Only migrations of this volume
        #[arg(long)]
        volume: Option<String>,
    },
    /// Show a migration with its transitions and segments
    Show(Watched),
    /// Stop starting new steps; copies that are under way finish
    Pause {
        /// Migration id
        id: u64,
    },
    /// Continue a paused migration
    Resume(Watched),
    /// Return the volume to its source; possible in every state before retiring
    Rollback(Watched),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Watched {
    /// Migration id
    id: u64,
    /// Show progress and return when the migration ends
    #[arg(long)]
    wait: bool,
}

pub(crate) async fn migrate(context: &Context, args: MigrateArgs) -> Result<(), Failure> {
    let request = rpc::StartMigrationRequest {
        volume: args.volume,
        servers: ServerArg::resolve_all(context, &args.to).await?,
        tier: TierArg::or_unspecified(args.to_tier).into(),
        first_segment: args.segments.map(|range| range.0),
        last_segment: args.segments.and_then(|range| range.1),
        probation_ms: args.probation.map(|span| span.0.as_millis().try_into().unwrap_or(u64::MAX)),
        dry_run: args.dry_run,
        actor: actor(),
        request: rand::random(),
    };
    let migration = context.cluster.start_migration(request).await?;
    if args.dry_run || !args.wait {
        return print(context, migration, args.dry_run).await;
    }
    let ended = wait(context, migration).await?;
    print(context, ended.clone(), false).await?;
    let rpc::Migration { id, state, detail, .. } = ended;
    if state == "done" {
        return Ok(());
    }
    Err(Failure::new(Code::Other, format!("migration {id} ended as {state}: {detail}")))
}

fn request(id: u64) -> rpc::MigrationRequest {
    rpc::MigrationRequest { id, actor: actor() }
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let detailed = matches!(verb, Verb::Show(_));
    let (migration, waits) = match verb {
        Verb::List { volume } => {
            let mut all = cluster.list_migrations(rpc::Empty {}).await?.migrations;
            all.retain(|migration| volume.as_ref().is_none_or(|name| *name == migration.volume));
            let views: Vec<_> = all.into_iter().map(View::from).collect();
            return context.list_with_hosts(&views).await;
        }
        Verb::Show(args) => (cluster.get_migration(request(args.id)).await?, args.wait),
        Verb::Pause { id } => (cluster.pause_migration(request(id)).await?, false),
        Verb::Resume(args) => (cluster.resume_migration(request(args.id)).await?, args.wait),
        Verb::Rollback(args) => (cluster.roll_back_migration(request(args.id)).await?, args.wait),
    };
    let migration = if waits { wait(context, migration).await? } else { migration };
    print(context, migration, detailed).await
}

/// Polls until the migration ends. Progress goes to stderr: a bar on a terminal, otherwise one line per state.
async fn wait(context: &Context, mut migration: rpc::Migration) -> Result<rpc::Migration, Failure> {
    let id = migration.id;
    let style = ProgressStyle::with_template("{msg:32} {wide_bar} {percent:>3}% {elapsed}");
    let bar = ProgressBar::new(migration.steps.into());
    bar.set_style(style.map_err(anyhow::Error::from)?);
    let mut answered = Instant::now();
    while migration.ended_ms.is_none() {
        let message = format!("migration {id}: {}", state_of(&migration.state, migration.paused));
        if bar.is_hidden() && context.output.format == Format::Table && bar.message() != message {
            eprintln!("{message}");
        }
        bar.set_message(message);
        bar.set_position(migration.steps_done.into());
        tokio::time::sleep(POLL_INTERVAL).await;
        match context.cluster.get_migration(request(id)).await {
            Ok(current) => (migration, answered) = (current, Instant::now()),
            Err(error) if error.is_transient() && answered.elapsed() < OUTAGE_LIMIT => {}
            Err(error) => {
                let hint = format!("the migration continues; see `tidewater migration show {id}`");
                return Err(Failure::from(error).hint(hint));
            }
        }
    }
    bar.finish_and_clear();
    Ok(migration)
}

async fn print(
    context: &Context,
    migration: rpc::Migration,
    detailed: bool,
) -> Result<(), Failure> {
    let view = View::from(migration);
    context.one_with_hosts(&view).await?;
    if detailed && context.output.format == Format::Table {
        let SavedView { zeroes, deduplication, compression } = view.saved_bytes;
        let [sent, zeroes, deduplication, compression] =
            [view.sent_bytes, zeroes, deduplication, compression]
                .map(|bytes| context.output.sizes().show(bytes));
        line(&format!(
            "\nsent {sent}; saved {zeroes} by skipping zeroes, {deduplication} by deduplication \
             and {compression} by compression\n"
        ))?;
        for transition in &view.transitions {
            line(&format!("{}  {}", transition.time, transition.state))?;
        }
        for SegmentView { index, source, target } in &view.segments {
            line(&format!("segment {index}: {} -> {}", servers(source), servers(target)))?;
        }
    }
    Ok(())
}

fn state_of(state: &str, paused: bool) -> String {
    if paused { format!("{state} (paused)") } else { state.to_owned() }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct View {
    id: u64,
    volume: String,
    state: String,
    reason: String,
    decision: Option<u64>,
    paused: bool,
    #[serde(flatten)]
    times: TimesView,
    probation_ms: u64,
    detail: String,
    sources: Vec<u64>,
    destinations: Vec<u64>,
    segment_count: u32,
    bytes: u64,
    verified_bytes: u64,
    sent_bytes: u64,
    saved_bytes: SavedView,
    progress_percent: Option<u32>,
    transitions: Vec<TransitionView>,
    segments: Vec<SegmentView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TimesView {
    started: String,
    ended: Option<String>,
    started_ms: u64,
    ended_ms: Option<u64>,
}

#[derive(Serialize)]
struct SavedView {
    zeroes: u64,
    deduplication: u64,
    compression: u64,
}

#[derive(Serialize)]
struct TransitionView {
    state: String,
    time: String,
}

#[derive(Serialize)]
struct SegmentView {
    index: u32,
    source: Vec<u64>,
    target: Vec<u64>,
}

impl From<rpc::Migration> for View {
    fn from(m: rpc::Migration) -> Self {
        let transition =
            |t: rpc::MigrationTransition| TransitionView { state: t.state, time: time(t.time_ms) };
        let segment =
            |rpc::MigrationSegment { index, source, target }| SegmentView { index, source, target };
        let traffic = m.traffic.unwrap_or_default();
        Self {
            id: m.id,
            volume: m.volume,
            state: m.state,
            reason: m.reason,
            decision: m.decision,
            paused: m.paused,
            times: TimesView {
                started: time(m.started_ms),
                ended: m.ended_ms.map(time),
                started_ms: m.started_ms,
                ended_ms: m.ended_ms,
            },
            probation_ms: m.probation_ms,
            detail: m.detail,
            sources: m.sources,
            destinations: m.destinations,
            segment_count: m.segment_count,
            bytes: m.bytes,
            verified_bytes: m.verified_bytes,
            sent_bytes: traffic.sent_bytes,
            saved_bytes: SavedView {
                zeroes: traffic.zero_bytes,
                deduplication: traffic.deduplicated_bytes,
                compression: traffic.compressed_bytes,
            },
            progress_percent: (m.steps_done * 100).checked_div(m.steps),
            transitions: m.transitions.into_iter().map(transition).collect(),
            segments: m.segments.into_iter().map(segment).collect(),
        }
    }
}

item! {
    "Migration" for View, |self, sizes|
    name: self.id;
    "ID" => self.id,
    "VOLUME" => or_dash(Some(&self.volume)),
    "STATE" => or_dash(Some(state_of(&self.state, self.paused))),
    "PROGRESS" => or_dash(self.progress_percent.map(|percent| format!("{percent}%"))),
    "REASON" => or_dash(Some(&self.reason)),
    "FROM" => or_dash(Some(servers(&self.sources))),
    "TO" => or_dash(Some(servers(&self.destinations))),
    "SIZE" => sizes.show(self.bytes),
    "STARTED" => self.times.started,
    "ENDED" => or_dash(self.times.ended.as_ref()),
    "DETAIL" => or_dash(Some(&self.detail)),
}

/// Where a volume is pinned. Both fields are empty after a move of only some segments.
#[derive(Serialize)]
pub(super) struct PinView {
    servers: Vec<u64>,
    tier: Option<String>,
}

impl From<&rpc::VolumePin> for PinView {
    fn from(pin: &rpc::VolumePin) -> Self {
        let tier = Some(pin.tier()).filter(|&tier| tier != rpc::Tier::Unspecified);
        let tier = tier.map(|tier| tier.as_str_name().to_lowercase());
        Self { servers: pin.servers.clone(), tier }
    }
}

impl std::fmt::Display for PinView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.tier {
            Some(tier) => write!(f, "to tier {tier}"),
            None if self.servers.is_empty() => f.write_str("in place"),
            None => write!(f, "to {}", servers(&self.servers)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_ranges_are_inclusive_and_may_be_open() {
        assert_eq!("7".parse(), Ok(SegmentRange(7, Some(7))));
        assert_eq!(" 0 - 15 ".parse(), Ok(SegmentRange(0, Some(15))));
        assert_eq!("16-".parse(), Ok(SegmentRange(16, None)));
        for bad in ["", "-", "-3", "5-4", "1-2-3", "x", "4294967296"] {
            assert!(bad.parse::<SegmentRange>().is_err(), "{bad:?}");
        }
    }
}
