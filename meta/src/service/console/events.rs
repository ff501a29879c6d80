//! Pages of the audit trail.

use std::{borrow::Cow, sync::Arc};

use tidewater_proto::{ids::VolumeId, rpc};

use super::page::Page;
use crate::{
    consensus::{Consensus, Reply},
    narrative::{self, VolumeNames, subject_of},
    service::health::blocking,
    state::ClusterState,
};

const COLUMNS: &[&str] = &["time", "kind", "subject", "actor"];

pub(super) async fn search_events(
    consensus: &Arc<Consensus>,
    rpc::SearchEventsRequest { page, subject, combine }: rpc::SearchEventsRequest,
) -> Reply<rpc::EventPage> {
    let page = Page::new(&page.unwrap_or_default(), COLUMNS)?;
    consensus.linearized().await?;
    let page = page.with_hosts(&crate::service::hosts::names(consensus));
    blocking(consensus, move |consensus| {
        // Wording and sorting run without the lock on the state.
        let events = events_about(&consensus.view().state, &subject);
        let mut reply = search(events, &page, combine);
        let state = &consensus.view().state;
        for event in &mut reply.events {
            event.subject = readable(state, &event.subject).into_owned();
        }
        reply
    })
    .await
}

/// Replaces a segment's id with the name that health findings give it.
fn readable<'a>(state: &ClusterState, subject: &'a str) -> Cow<'a, str> {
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

fn events_about(state: &ClusterState, object: &str) -> Vec<rpc::Event> {
    let names = VolumeNames::new(state);
    let rows = state.events.values().filter(|row| is_about(&readable(state, &row.subject), object));
    rows.map(|row| names.event(row)).collect()
}

fn search(mut events: Vec<rpc::Event>, page: &Page, combine: bool) -> rpc::EventPage {
    let matches = |event: &rpc::Event| {
        let rpc::Event { kind, actor, reason, detail, message, .. } = event;
        page.matches([kind, actor, reason, detail, message, &subject_of(event)].map(String::as_str))
    };
    if combine {
        events = narrative::combine_matching(&events, matches);
    } else {
        for event in &mut events {
            event.message = narrative::describe(event);
        }
        events.retain(matches);
    }
    let (position, rows) = page.cut(events.into_iter().enumerate().rev(), |(number, event)| {
        Some(match page.column {
            "kind" => (event.kind.clone(), 0),
            "subject" => (subject_of(event), 0),
            "actor" => (event.actor.clone(), 0),
            _ => (String::new(), *number),
        })
    });
    let events = rows.into_iter().map(|(_, event)| event);
    rpc::EventPage { position: Some(position), events: events.collect() }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::{
        state::command::{Command, CreateSegment},
        testing::{World, segment, volume},
    };

    #[test]
    fn a_purged_volume_is_found_by_name_in_the_events_of_its_segments() {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("db", 1))).expect("created");
        for index in 0..3 {
            let args = CreateSegment { segment: segment(index), servers: vec![ServerId(1)] };
            world.run(Command::CreateSegment(args)).expect("placed");
        }
        world.run(Command::DeleteVolume { name: "db".into(), keep_ms: 1 }).expect("deleted");
        world.run(Command::PurgeVolume { id: VolumeId(1), deletion: None }).expect("purged");
        let request = rpc::PageRequest { query: "db#1".into(), ..Default::default() };
        let page = Page::new(&request, COLUMNS).expect("valid");
        let found = search(events_about(&world.state, ""), &page, true).events;
        let messages: Vec<_> = found.iter().map(|event| &event.message).collect();
        assert_eq!(messages, [r#"Placed 3 segments of volume "db" on s1."#]);
    }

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
