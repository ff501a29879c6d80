//! Checks on the name of a volume that a command creates, and on the volume that already has that name.

use tidewater_client::{Cluster, Reason, keys::Secret, rpc};
use tidewater_proto::labels::Labels;

use super::repeat::{Comparison, optional};
use crate::{
    failure::{Code, Failure, reason},
    units::ByteSize,
};

async fn lookup(cluster: &Cluster, name: &str) -> Result<Option<rpc::Volume>, Failure> {
    optional(cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() }).await)
}

pub(super) async fn check_free(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    if lookup(cluster, name).await?.is_none() { Ok(()) } else { Err(taken(name)) }
}

fn taken(name: &str) -> Failure {
    Failure::new(Code::Conflict, format!("volume {name} already exists"))
        .because(reason::EXISTS)
        .hint("this command never overwrites a volume; choose another name")
}

/// Fails if the complete volume has kept its temporary name. The volume is then purged if it was wanted only
/// `if_not_exists`.
pub(super) async fn check_named(
    cluster: &Cluster,
    volume: &rpc::Volume,
    name: &str,
    if_not_exists: bool,
) -> Result<(), Failure> {
    if volume.name == name {
        return Ok(());
    }
    if if_not_exists {
        cluster.discard_import(volume).await?;
        return Err(taken(name));
    }
    Err(Failure::new(Code::Conflict, format!("volume {name} was created meanwhile"))
        .hint(format!("the data is complete; rename the volume {}", volume.name)))
}

/// The encryption that a command asks for.
#[derive(Clone, Copy, Default)]
pub(super) enum Keys<'a> {
    /// A clone has that of its parent.
    #[default]
    Inherited,
    /// Encrypted if there is a secret, which must open the volume.
    Given(Option<&'a Secret>),
    /// Encrypted if there are slots, with their master key.
    Restored(Option<&'a rpc::KeySlots>),
}

/// The volume that a command would create. Absent values, and further limits and labels, are not compared.
#[derive(Default)]
pub(super) struct Wanted<'a> {
    pub(super) size_bytes: Option<u64>,
    pub(super) replicas: Option<u32>,
    pub(super) durability: Option<rpc::Durability>,
    pub(super) keys: Keys<'a>,
    /// `VOLUME@SNAPSHOT` for a clone. Any other volume must have no parent.
    pub(super) parent: Option<String>,
    pub(super) limits: &'a [rpc::LimitChange],
    pub(super) labels: Labels,
}

impl Wanted<'_> {
    /// Returns the volume called `name`, if there is one. Fails if that volume differs.
    pub(super) async fn find(
        &self,
        cluster: &Cluster,
        name: &str,
    ) -> Result<Option<rpc::Volume>, Failure> {
        let Some(volume) = lookup(cluster, name).await? else { return Ok(None) };
        let mut comparison = self.compare(&volume);
        if let Keys::Given(Some(secret)) = self.keys
            && !volume.master_id.is_empty()
        {
            match cluster.volume(name).unlock(secret).await {
                Err(error) if error.reason == Reason::WrongKey => {
                    comparison.add("its key", "another", "the given one");
                }
                unlocked => drop(unlocked?),
            }
        }
        comparison.finish(&format!("volume {name:?}"))?;
        Ok(Some(volume))
    }

    fn compare(&self, volume: &rpc::Volume) -> Comparison {
        let mut comparison = Comparison::default();
        if let Some(wanted) = self.size_bytes.filter(|&wanted| wanted != volume.size_bytes) {
            let [found, wanted] = [volume.size_bytes, wanted];
            // Nearly equal sizes are rounded to the same text.
            if ByteSize(found).to_string() == ByteSize(wanted).to_string() {
                comparison.add("its size", format!("{found} bytes"), wanted);
            } else {
                comparison.add("its size", ByteSize(found), ByteSize(wanted));
            }
        }
        if let Some(replicas) = self.replicas {
            comparison.require("--replicas", &volume.replicas, &replicas);
        }
        if let Some(durability) = self.durability {
            let word = |durability: rpc::Durability| durability.as_str_name().to_lowercase();
            comparison.require("--durability", &word(volume.durability()), &word(durability));
        }
        let master_id = Some(&volume.master_id).filter(|id| !id.is_empty());
        match self.keys {
            Keys::Inherited => {}
            Keys::Given(secret) => {
                comparison.require_flag("encryption", master_id.is_some(), secret.is_some());
            }
            Keys::Restored(slots) => {
                let wanted = slots.map(|slots| &slots.master_id);
                comparison.require_optional("its master key", master_id, wanted);
            }
        }
        let parent = Some(&volume.parent).filter(|parent| !parent.is_empty());
        comparison.require_optional("its parent", parent, self.parent.as_ref());
        if volume.restore.is_some() {
            comparison.add("its live restore or import", "unfinished (see --resume)", "complete");
        }
        for change in self.limits {
            let setting = change.setting();
            let mut wanted = rpc::VolumeLimits::default();
            wanted.set(setting, change.value);
            let found = volume.limits.unwrap_or_default().effective(setting);
            let flag = format!("--{}", setting.definition().flag);
            comparison.require_optional(&flag, found, wanted.effective(setting));
        }
        for (key, value) in &self.labels {
            let found = volume.labels.get(key).map(|value| format!("{value:?}"));
            comparison.require_optional(&format!("label {key}"), found, Some(format!("{value:?}")));
        }
        comparison
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_arguments_are_compared_and_every_difference_is_named() {
        let labels = |pairs: &[(&str, &str)]| -> Labels {
            pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
        };
        let volume = rpc::Volume {
            size_bytes: 1 << 40,
            replicas: 2,
            limits: Some(rpc::VolumeLimits { iops: Some(5), ..Default::default() }),
            labels: labels(&[("a", "1"), ("b", "2")]),
            ..Default::default()
        };
        let default_weight = [rpc::LimitSetting::Weight.change(Some(100))];
        let same =
            Wanted { limits: &default_weight, labels: labels(&[("a", "1")]), ..Wanted::default() };
        same.compare(&volume).finish("v").unwrap();

        let other = Wanted {
            size_bytes: Some((1 << 40) + 4096),
            replicas: Some(3),
            durability: Some(rpc::Durability::Flush),
            keys: Keys::Given(None),
            parent: Some("p@s".into()),
            limits: &[rpc::LimitSetting::Iops.change(None)],
            labels: labels(&[("a", "2"), ("c", "")]),
        };
        let failure = other.compare(&volume).finish("v").unwrap_err();
        assert_eq!(failure.reason, reason::DIFFERS);
        let (size, rest) = failure.message.split_once("; ").unwrap();
        assert!(size.starts_with("v exists, but differs: its size is "), "{size}");
        assert_eq!(
            rest,
            "--replicas is 2, not 3; --durability is sync, not flush; its parent is none, not p@s; \
             --iops-limit is 5, not none; label a is \"1\", not \"2\"; label c is none, not \"\""
        );
    }
}
