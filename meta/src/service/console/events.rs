//! Pages of the audit trail.

use std::{borrow::Cow, sync::Arc};

use tidewater_proto::{ids::VolumeId, rpc};

use super::page::Page;
use crate::{
    consensus::{Consensus, Reply},
    service::{health::blocking, wire},
    state::State,
};

const COLUMNS: &[&str] = &["time", "kind", "subject", "actor"];

pub(super) async fn search_events(
    consensus: &Arc<Consensus>,
    rpc::SearchEventsRequest { page, subject, .. }: rpc::SearchEventsRequest,
) -> Reply<rpc::EventPage> {
    let page = Page::new(&page.unwrap_or_default(), COLUMNS)?;
    consensus.linearized().await?;
    blocking(consensus, move |consensus| search(&consensus.view().state, &page, &subject)).await
}

/// Replaces a segment's id with the name that health findings give it.
fn readable<'a>(state: &State, subject: &'a str) -> Cow<'a, str> {
    let named = || {
        let (volume, index) = subject.strip_prefix('v')?.split_once('.')?;
        let volume = VolumeId(volume.parse().ok()?);
        let index = index.parse::<u32>().ok()?;
        let row = state.volumes.get(&volume).filter(|row| row.trashed.is_none())?;
        (!state.index.names.contains_key(subject)).then(|| format!("{}#{index}", row.name))
    };
    named().map_or(Cow::Borrowed(subject), Cow::Owned)
}

/// Whether `subject` is `object`, or one of its segments or snapshots.
fn is_about(subject: &str, object: &str) -> bool {
    let part = subject.strip_prefix(object);
    object.is_empty() || part.is_some_and(|part| part.is_empty() || part.starts_with(['#', '@']))
}

fn search(state: &State, page: &Page, object: &str) -> rpc::EventPage {
    let events = state.events.iter().rev().map(|(&n, row)| (n, row, readable(state, &row.subject)));
    let matching = events.filter(|(_, row, subject)| {
        let texts: [&str; 5] = [row.kind.name(), subject, &row.actor, &row.reason, &row.detail];
        is_about(subject, object) && page.matches(texts)
    });
    let (position, rows) = page.cut(matching, |(number, row, subject)| {
        Some(match page.column {
            "kind" => (Cow::Borrowed(row.kind.name()), 0),
            "subject" => (subject.clone(), 0),
            "actor" => (Cow::Owned(row.actor.clone()), 0),
            _ => (Cow::Borrowed(""), *number),
        })
    });
    let events = rows
        .into_iter()
        .map(|(_, row, subject)| rpc::Event { subject: subject.into_owned(), ..wire::event(row) });
    rpc::EventPage { position: Some(position), events: events.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::command::Command,
        testing::{World, volume},
    };

    #[test]
    fn segment_ids_get_their_volumes_name_unless_a_volume_has_that_name() {
        let mut world = World::new(0);
        for name in ["db", "v1.2"] {
            world.run(Command::CreateVolume(volume(name, 1))).expect("created");
        }
        let shown = ["v1.7", "v1.2", "v9.0", "s1"].map(|subject| readable(&world.state, subject));
        assert_eq!(shown, ["db#7", "v1.2", "v9.0", "s1"]);
        let about = ["db", "db#7", "db@daily", "db2", "db/log"].map(|text| is_about(text, "db"));
        assert_eq!(about, [true, true, true, false, false]);
    }
}
