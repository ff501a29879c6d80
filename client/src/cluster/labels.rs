//! Changes the labels of a volume.

use std::collections::BTreeSet;

use tidewater_proto::{labels::Labels, rpc};

use super::{error::Error, volume_ref::VolumeRef};

/// Changes to some of a volume's labels, passed to [`VolumeRef::set_labels`]. The last change to a key counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelChanges {
    set: Labels,
    remove: BTreeSet<String>,
}

impl LabelChanges {
    /// Adds a label, or replaces its value.
    #[must_use]
    pub fn set(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        let key = key.into();
        self.remove.remove(&key);
        self.set.insert(key, value.into());
        self
    }

    /// Removes a label, if the volume has it.
    #[must_use]
    pub fn remove(mut self, key: impl Into<String>) -> Self {
        let key = key.into();
        self.set.remove(&key);
        self.remove.insert(key);
        self
    }
}

impl VolumeRef {
    /// Sets and removes labels in one step, and keeps the others.
    ///
    /// A volume has at most 64 labels, of 4,096 bytes in all. A key has up to 128 ASCII letters, digits and `._-/:`. A
    /// value has up to 1,024 bytes of text without control characters.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, or its labels would break these rules.
    pub async fn set_labels(&self, changes: LabelChanges) -> Result<(), Error> {
        let request = rpc::SetVolumeLabelsRequest {
            volume: self.name().to_owned(),
            volume_id: 0,
            set: changes.set,
            remove: changes.remove.into_iter().collect(),
        };
        self.cluster.set_volume_labels(request).await?;
        Ok(())
    }
}
