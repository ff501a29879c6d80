//! Finds the volume of an event whose subject is a segment's id.

use std::collections::BTreeMap;

use tidewater_proto::{ids::VolumeId, rpc};

use super::phrases;
use crate::state::{
    ClusterState,
    rows::{EventKind, EventRow},
};

/// The names of existing volumes, and of the purged ones that the audit trail mentions.
pub(crate) struct VolumeNames<'a> {
    state: &'a ClusterState,
    purged: BTreeMap<&'a str, &'a str>,
}

impl<'a> VolumeNames<'a> {
    pub(crate) fn new(state: &'a ClusterState) -> Self {
        // A purge is a volume's last event, so it stays in the trail for as long as any other.
        let purges = state.events.values().filter(|row| row.kind == EventKind::VolumePurged);
        let purged = purges.filter_map(|row| Some((row.detail.split_once(',')?.0, &*row.subject)));
        Self { state, purged: purged.collect() }
    }

    /// The stored event with the name of its volume, and without a message.
    pub(crate) fn event(&self, row: &EventRow) -> rpc::Event {
        rpc::Event {
            revision: row.revision,
            time_ms: row.time_ms,
            kind: row.kind.name().to_owned(),
            actor: row.actor.clone(),
            reason: row.reason.clone(),
            subject: row.subject.clone(),
            detail: row.detail.clone(),
            volume: self.of(row).unwrap_or_default().to_owned(),
            message: String::new(),
        }
    }

    fn of(&self, event: &EventRow) -> Option<&'a str> {
        let (volume, _) = event.subject.split_once('.')?;
        let id = VolumeId(volume.strip_prefix('v')?.parse().ok()?);
        // A volume's name can look like a segment's id.
        if !phrases::is_about_segment(event.kind.name(), &event.reason) {
            return None;
        }
        let existing = self.state.volumes.get(&id).map(|row| row.name.as_str());
        existing.or_else(|| self.purged.get(volume).copied())
    }
}

/// The event's subject, with a segment named as `VOLUME#INDEX` if its volume is known.
pub fn subject_of(event: &rpc::Event) -> String {
    match event.subject.split_once('.') {
        Some((_, index)) if !event.volume.is_empty() => format!("{}#{index}", event.volume),
        _ => event.subject.clone(),
    }
}
