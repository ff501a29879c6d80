#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Maps CSI names and ids to the names of volumes and snapshots. Orchestrators store the ids, so the mapping must
//! never change.

use std::str::FromStr;

use tidewater_client::rpc;
use xxhash_rust::xxh3::xxh3_64;

/// The specification's limit on an id, which is also the limit on a snapshot's name.
const ID_BYTES_MAX: usize = 128;
const PREFIX_BYTES_MAX: usize = 32;
/// A snapshot's id is `VOLUME@NAME`, and both parts must fit in it. This leaves room for `snapshot-UUID`.
const SNAPSHOT_BYTES_MAX: usize = 52;
const VOLUME_BYTES_MAX: usize = ID_BYTES_MAX - 1 - SNAPSHOT_BYTES_MAX;
/// Distinguishes the driver's snapshots from those of admins and schedules.
const SNAPSHOT_PREFIX: &str = "csi-";
const CREATING: &str = ".creating/";
const DELETED: &str = ".deleted/";

/// The names below one prefix.
#[derive(Clone, Debug)]
pub(super) struct Names {
    prefix: String,
}

impl FromStr for Names {
    type Err = String;

    fn from_str(prefix: &str) -> Result<Self, String> {
        if prefix.len() > PREFIX_BYTES_MAX || prefix.contains(|c: char| c == '@' || c.is_control())
        {
            return Err(format!(
                "a prefix has at most {PREFIX_BYTES_MAX} bytes, without @ or control characters"
            ));
        }
        Ok(Self { prefix: prefix.to_owned() })
    }
}

/// Returns `prefix` and `name`. A name that is too long or has unusable characters is changed, and a hash keeps it
/// unique.
fn join(prefix: &str, name: &str, bytes_max: usize) -> String {
    let is_unusable = |c: char| matches!(c, '@' | '/' | '~') || c.is_control();
    let plain = format!("{prefix}{name}");
    if plain.len() <= bytes_max && !name.contains(is_unusable) && !name.starts_with('.') {
        return plain;
    }
    let hash = format!("~{:016x}", xxh3_64(name.as_bytes()));
    let mut joined = format!("{prefix}{}", name.trim_start_matches('.').replace(is_unusable, "_"));
    joined.truncate(joined.floor_char_boundary(bytes_max - hash.len()));
    joined + &hash
}

impl Names {
    /// The id of the volume that an orchestrator calls `name`.
    pub(super) fn volume(&self, name: &str) -> String {
        join(&self.prefix, name, VOLUME_BYTES_MAX)
    }

    /// The name of the volume `id` until it is complete.
    pub(super) fn creating(&self, id: &str) -> Option<String> {
        Some(format!("{}{CREATING}{}", self.prefix, id.strip_prefix(&self.prefix)?))
    }

    /// The name of a deleted volume that others depend on. The number keeps it apart from a later namesake.
    pub(super) fn deleted(&self, volume: &rpc::Volume) -> String {
        format!("{}{DELETED}{}/{}", self.prefix, volume.id, volume.name)
    }

    pub(super) fn is_creating(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix).is_some_and(|rest| rest.starts_with(CREATING))
    }

    pub(super) fn is_deleted(&self, name: &str) -> bool {
        self.id_of(name) != name
    }

    /// Whether `name` is a complete volume of this driver.
    pub(super) fn is_listed(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix).is_some_and(|rest| !rest.starts_with('.'))
    }

    /// The id of the volume called `name`, or the id that it had before its deletion.
    pub(super) fn id_of<'a>(&self, name: &'a str) -> &'a str {
        let hidden = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_prefix(DELETED));
        hidden.and_then(|rest| rest.split_once('/')).map_or(name, |(_, id)| id)
    }

    pub(super) fn snapshot_id(&self, snapshot: &rpc::Snapshot) -> String {
        format!("{}@{}", self.id_of(&snapshot.volume), snapshot.name)
    }
}

/// Tidewater's name for the snapshot that an orchestrator calls `name`.
pub(super) fn snapshot(name: &str) -> String {
    join(SNAPSHOT_PREFIX, name, SNAPSHOT_BYTES_MAX)
}

/// Whether an orchestrator asked for the snapshot.
pub(super) fn is_requested(snapshot: &str) -> bool {
    snapshot.starts_with(SNAPSHOT_PREFIX)
}

/// Whether the snapshot exists only for its clones.
pub(super) fn is_internal(snapshot: &str) -> bool {
    snapshot.starts_with('.')
}

/// Splits `VOLUME@NAME`. Only the volume's name may contain `@`.
pub(super) fn split(label: &str) -> Option<(&str, &str)> {
    label.rsplit_once('@').filter(|(volume, name)| !volume.is_empty() && !name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const UID: &str = "0b7f4c52-6a0e-4d53-9d39-3f1c2a8e5b71";

    #[test]
    fn the_names_that_kubernetes_generates_are_kept() {
        let names: Names = "csi/".parse().unwrap();
        assert_eq!(names.volume(&format!("pvc-{UID}")), format!("csi/pvc-{UID}"));
        assert_eq!(snapshot(&format!("snapshot-{UID}")), format!("csi-snapshot-{UID}"));
    }

    proptest! {
        #[test]
        fn any_name_gives_a_valid_id_that_survives_deletion(
            prefix in "[a-z/]{0,32}",
            name in "[.@/~\té_a]{1,128}",
        ) {
            let names: Names = prefix.parse().unwrap();
            let id = names.volume(&name);
            prop_assert!(names.is_listed(&id) && !id.contains(char::is_control));
            prop_assert_ne!(&id, &names.volume(&format!("{name}_")));
            prop_assert_ne!(&id, &names.volume(&format!(".{name}")));
            let creating = names.creating(&id).unwrap();
            prop_assert!(names.is_creating(&creating) && !names.is_listed(&creating));

            let volume = names.deleted(&rpc::Volume { name: id.clone(), ..rpc::Volume::default() });
            prop_assert!(names.is_deleted(&volume) && !names.is_listed(&volume));
            let taken = rpc::Snapshot { volume, name: snapshot(&name), ..rpc::Snapshot::default() };
            let label = names.snapshot_id(&taken);
            prop_assert!(label.len() <= ID_BYTES_MAX && !taken.name.contains('/'));
            prop_assert_eq!(split(&label), Some((id.as_str(), taken.name.as_str())));
        }
    }
}
