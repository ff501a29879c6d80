//! `tidewater event`: the audit trail of everything the cluster changed, and why.

use std::{collections::BTreeSet, time::Duration};

use clap::{Subcommand, builder::PossibleValuesParser};
use serde::Serialize;
use tidewater_meta::narrative;
use tidewater_proto::rpc;

use crate::{
    commands::{Context, HostNames},
    failure::Failure,
    output::{Format, Output, item, time},
    units::Span,
};

/// Polling interval of `--watch`.
const WATCH_PERIOD: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List events, oldest first
    List {
        /// Start after this revision instead of showing the newest events
        #[arg(long)]
        after: Option<u64>,
        /// Only show events newer than this duration, such as 1h
        #[arg(long)]
        since: Option<Span>,
        /// Only show events of this kind, such as member-removed
        #[arg(long, value_parser = PossibleValuesParser::new(narrative::KINDS), hide_possible_values = true)]
        kind: Option<String>,
        /// Maximum number of events
        #[arg(long, default_value_t = 1000)]
        limit: usize,
        /// Keep printing new events until interrupted
        #[arg(short, long)]
        watch: bool,
        /// Show each event's stored fields in the table, instead of sentences that combine related events
        #[arg(long)]
        raw: bool,
    },
}

/// The `--since` and `--kind` filters.
struct EventFilter {
    from_ms: u64,
    kind: Option<String>,
}

impl EventFilter {
    fn has(&self, event: &rpc::Event) -> bool {
        event.time_ms >= self.from_ms && self.kind.as_ref().is_none_or(|kind| *kind == event.kind)
    }
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let Verb::List { after: first, since, kind, limit, watch, raw } = verb;
    let now_ms = jiff::Timestamp::now().as_millisecond() as u64;
    let from_ms = since.map_or(0, |Span(since)| now_ms.saturating_sub(since.as_millis() as u64));
    let wanted = EventFilter { from_ms, kind };
    let mut after = first.unwrap_or_default();
    let mut events = all_after(context, &mut after, &wanted).await?;
    let mut newest = if first.is_none() { limit } else { usize::MAX };
    if first.is_some() && !watch {
        // Never split a revision: the next `--after` page would skip its remaining events.
        let last = events.get(limit.saturating_sub(1)).map_or(0, |event| event.revision);
        let more = events.iter().skip(limit).take_while(|event| event.revision == last).count();
        events.truncate(limit + more);
    }
    if !watch {
        return print(context, context.output, events, raw, newest).await;
    }
    // An endless stream cannot be one JSON document, so use JSON Lines.
    let format = match context.output.format {
        Format::Json => Format::Jsonl,
        other => other,
    };
    let mut output = Output { format, ..context.output };
    loop {
        if !events.is_empty() {
            print(context, output, events, raw, newest).await?;
            output.headers = false;
        }
        newest = usize::MAX;
        tokio::time::sleep(WATCH_PERIOD).await;
        events = all_after(context, &mut after, &wanted).await?;
    }
}

/// Prints the `newest` rows. Only a table combines events, because programs count and compare those in JSON.
async fn print(
    context: &Context,
    output: Output,
    events: Vec<rpc::Event>,
    raw: bool,
    newest: usize,
) -> Result<(), Failure> {
    let is_combined = output.format == Format::Table && !raw;
    let mut events = if is_combined { narrative::combine(&events) } else { events };
    events.drain(..events.len().saturating_sub(newest));
    let names = HostNames::known_to(&context.cluster).await;
    if is_combined {
        let rows: Vec<_> =
            events.into_iter().map(|event| SentenceRow::new(event, &names)).collect();
        return output.list(&rows);
    }
    if output.format == Format::Table {
        for event in &mut events {
            event.subject = narrative::subject_of(event);
        }
    }
    let mut views: Vec<_> = events.into_iter().map(EventView::from).collect();
    for view in &mut views {
        view.name_hosts(&names, output.format);
    }
    output.list(&views)
}

/// Fetches all matching events after revision `after` and advances it. The audit log is bounded, so they fit
/// in memory.
async fn all_after(
    context: &Context,
    after: &mut u64,
    wanted: &EventFilter,
) -> Result<Vec<rpc::Event>, Failure> {
    let mut all = Vec::new();
    loop {
        let request = rpc::ListEventsRequest { after_revision: *after, limit: 0 };
        let page = context.cluster.list_events(request).await?.events;
        let Some(last) = page.last() else { break };
        *after = last.revision;
        all.extend(page.into_iter().filter(|event| wanted.has(event)));
    }
    Ok(all)
}

#[derive(Serialize)]
struct EventView {
    revision: u64,
    time: String,
    kind: String,
    actor: String,
    reason: String,
    subject: String,
    detail: String,
    /// The event as a sentence, whose wording may change.
    message: String,
    /// The hosts of the chunkservers and meta nodes that the event mentions.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    hosts: BTreeSet<String>,
}

impl EventView {
    /// Skips the fields that may hold the name of a volume or a snapshot, which can look like an id.
    fn name_hosts(&mut self, names: &HostNames, format: Format) {
        let texts = match self.kind.split('-').next() {
            Some("server" | "device") => vec![&mut self.subject],
            Some("volume" | "snapshot" | "backup" | "standby" | "job" | "program") => Vec::new(),
            _ => vec![&mut self.actor, &mut self.reason, &mut self.detail],
        };
        self.hosts = names.present(format, texts);
    }
}

impl From<rpc::Event> for EventView {
    fn from(e: rpc::Event) -> Self {
        let message = narrative::describe(&e);
        let rpc::Event { revision, time_ms, kind, actor, reason, subject, detail, .. } = e;
        Self {
            revision,
            time: time(time_ms),
            kind,
            actor,
            reason,
            subject,
            detail,
            message,
            hosts: BTreeSet::new(),
        }
    }
}

item! {
    "Event" for EventView, |self, _|
    name: self.revision;
    "REVISION" => self.revision,
    "TIME" => self.time,
    "KIND" => self.kind,
    "SUBJECT" => self.subject,
    "ACTOR" => self.actor,
    "REASON" => self.reason,
    "DETAIL" => self.detail,
}

/// One or more related events in a table.
#[derive(Serialize)]
struct SentenceRow {
    revision: u64,
    time: String,
    kind: String,
    actor: String,
    message: String,
}

impl SentenceRow {
    fn new(event: rpc::Event, names: &HostNames) -> Self {
        Self {
            revision: event.revision,
            time: time(event.time_ms),
            kind: event.kind,
            actor: names.annotate(&event.actor),
            message: names.annotate(&event.message),
        }
    }
}

item! {
    "Event" for SentenceRow, |self, _|
    name: self.revision;
    "REVISION" => self.revision,
    "TIME" => self.time,
    "KIND" => self.kind,
    "ACTOR" => self.actor,
    "MESSAGE" => self.message,
}
