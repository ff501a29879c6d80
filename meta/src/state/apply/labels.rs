#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to the labels of a volume.

use tidewater_proto::{
    ids::VolumeId,
    labels::{self, Labels},
    reason::Reason,
};

use super::{Step, events::Note, volumes};
use crate::state::{
    ClusterState,
    labels::ChangeLabels,
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

/// The limit on all labels of a cluster. It keeps the list of all volumes, and the cluster's settings, within one reply.
const CLUSTER_BYTES_MAX: usize = 16 << 20;
/// What a label counts in addition to its key and value, which covers its framing in a reply.
const OVERHEAD_BYTES: usize = 8;
/// An event shows only the start of a longer change.
const DETAIL_CHARS_MAX: usize = 400;

fn charge(labels: &Labels) -> usize {
    labels::total_bytes(labels) + labels.len() * OVERHEAD_BYTES
}

fn charged_bytes(state: &ClusterState) -> usize {
    state.policies.labels.charged_bytes.get(&Single).copied().unwrap_or_default()
}

/// Checks that volumes may get the labels `added`, while another loses the labels `replaced`.
pub(super) fn check<'a>(
    state: &ClusterState,
    added: impl IntoIterator<Item = &'a Labels>,
    replaced: &Labels,
) -> Result<(), Rejected> {
    let mut bytes = charged_bytes(state) - charge(replaced);
    for labels in added {
        labels::check(labels).map_err(|error| Rejected::invalid(error.to_string()))?;
        bytes += charge(labels);
    }
    if bytes > CLUSTER_BYTES_MAX {
        let message = format!(
            "the labels of all volumes would exceed {} MiB; remove labels, or purge volumes from the trash",
            CLUSTER_BYTES_MAX >> 20
        );
        return Err(Rejected::conflict(message).because(Reason::LimitReached));
    }
    Ok(())
}

pub(super) fn change(step: &mut Step<'_>, change: &ChangeLabels) -> Outcome {
    let id = volumes::named(step.state, &change.volume)?.id;
    let before = step.state.labels_of(id);
    let mut after = before.clone();
    after.retain(|key, _| !change.remove.contains(key));
    after.extend(change.set.clone());
    check(step.state, [&after], before)?;
    put(step, id, after);
    Ok(Applied::Volume(id))
}

/// Replaces a volume's labels without any check, and records an event if they change.
pub(super) fn put(step: &mut Step<'_>, volume: VolumeId, labels: Labels) {
    let before = step.state.labels_of(volume);
    if *before == labels {
        return;
    }
    let note =
        Note::by("operator", step.state.volume_name(volume).to_owned(), detail(before, &labels));
    step.event(EventKind::LabelsChanged, note);
    replace(step.state, volume, labels);
}

/// Replaces a volume's labels without a check or an event, and returns the previous labels.
pub(super) fn replace(state: &mut ClusterState, volume: VolumeId, labels: Labels) -> Labels {
    let before = state.labels_of(volume).clone();
    if before == labels {
        return before;
    }
    let bytes = charged_bytes(state) - charge(&before) + charge(&labels);
    let tables = &mut state.policies.labels;
    if labels.is_empty() {
        tables.rows.remove(&volume);
    } else {
        tables.rows.insert(volume, labels);
    }
    if bytes == 0 {
        tables.charged_bytes.remove(&Single);
    } else {
        tables.charged_bytes.insert(Single, bytes);
    }
    before
}

fn detail(before: &Labels, after: &Labels) -> String {
    let set = after.iter().filter(|&(key, value)| before.get(key) != Some(value));
    let removed = before.keys().filter(|&key| !after.contains_key(key));
    let mut changes: Vec<_> = set.map(|(key, value)| format!("set {key}={value:?}")).collect();
    changes.extend(removed.map(|key| format!("removed {key}")));
    let mut text = changes.join(", ");
    if let Some((end, _)) = text.char_indices().nth(DETAIL_CHARS_MAX) {
        text.replace_range(end.., "...");
    }
    text
}

#[cfg(test)]
mod tests {
    use tidewater_proto::feature_level::RELEASE_0_4;

    use super::*;
    use crate::{
        state::command::{Command, CreateVolume},
        testing::{World, volume},
    };

    const ID: VolumeId = VolumeId(1);

    fn parsed(labels: &[&str]) -> Labels {
        labels.iter().map(|text| labels::parse(text).unwrap()).collect()
    }

    fn create(name: &str, labels: Labels) -> Command {
        Command::CreateVolume(CreateVolume { labels, ..volume(name, 1) })
    }

    fn change(set: Labels, remove: &[&str]) -> Command {
        let remove = remove.iter().map(|&key| key.to_owned()).collect();
        Command::ChangeLabels(ChangeLabels { volume: "v".into(), set, remove })
    }

    #[test]
    fn labels_change_singly_and_last_until_the_volume_is_purged() {
        let mut world = World::new(1);
        world.run(create("v", parsed(&["a=1", "b=2", "c=3"]))).unwrap();
        world.run(change(parsed(&["a=1", "b=x"]), &["c", "absent"])).unwrap();
        assert_eq!(world.state.labels_of(ID), &parsed(&["a=1", "b=x"]));
        assert_eq!(world.state.events.values().last().unwrap().detail, "set b=\"x\", removed c");

        let events = world.state.events.len();
        world.run(change(parsed(&["b=x"]), &["c"])).unwrap();
        assert_eq!(world.state.events.len(), events, "a repeated change is not an event");

        world.run(Command::DeleteVolume { name: "v".into(), keep_ms: 1 }).unwrap();
        assert_eq!((world.state.labels_of(ID).len(), charged_bytes(&world.state)), (2, 20));
        world.run(Command::PurgeVolume { id: ID, deletion: None }).unwrap();
        assert_eq!((world.state.labels_of(ID).len(), charged_bytes(&world.state)), (0, 0));
    }

    #[test]
    fn the_limits_apply_to_the_labels_after_a_change() {
        let numbered = |count| (0..count).map(|n| (format!("k{n}"), String::new())).collect();
        let mut world = World::new(1);
        world.run(create("v", numbered(65))).unwrap_err();
        assert_eq!(world.state.volumes.len(), 0);
        world.run(create("v", numbered(64))).unwrap();
        world.run(change(parsed(&["more="]), &[])).unwrap_err();
        world.run(change(parsed(&["more="]), &["k0"])).unwrap();

        world.state.policies.labels.charged_bytes.insert(Single, CLUSTER_BYTES_MAX);
        for refused in [create("w", parsed(&["a="])), change(parsed(&["more=1"]), &[])] {
            assert_eq!(world.run(refused).unwrap_err().reason(), Reason::LimitReached);
        }
        world.run(create("w", Labels::new())).unwrap();
        world.run(change(parsed(&["less="]), &["more"])).unwrap();
    }

    #[test]
    fn labels_are_refused_until_the_upgrade_is_finalized() {
        let mut world = World::at_level(RELEASE_0_4, 1);
        let plain = create("v", Labels::new());
        assert!(!serde_json::to_string(&plain).unwrap().contains("labels"));
        world.run(plain).unwrap();
        for refused in [create("w", parsed(&["a=1"])), change(parsed(&["a=1"]), &[])] {
            let refusal = world.run(refused).unwrap_err();
            assert!(refusal.to_string().contains("feature level 6"), "{refusal}");
        }
    }
}
