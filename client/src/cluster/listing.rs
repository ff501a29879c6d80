//! Lists volumes by name and by label.

use std::num::NonZeroU32;

use tidewater_proto::rpc;

use super::{Cluster, error::Error, info::VolumeInfo};

/// Keeps a reply within a few megabytes, even if every volume has the most labels.
const PAGE_VOLUMES: NonZeroU32 = NonZeroU32::new(1_000).expect("it is not zero");

/// Selects the volumes that meet all of its conditions. The default selects every volume outside the trash.
///
/// A filter may have up to 64 conditions on labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeFilter {
    prefix: String,
    labels: Vec<rpc::LabelFilter>,
}

impl VolumeFilter {
    /// Requires the name to start with `prefix`, instead of any earlier prefix.
    #[must_use]
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Requires the label `key` to have this value.
    #[must_use]
    pub fn label(self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.with(rpc::LabelFilter {
            key: key.into(),
            value: Some(value.into()),
            is_negated: false,
        })
    }

    /// Requires the label `key`, with any value.
    #[must_use]
    pub fn has_label(self, key: impl Into<String>) -> Self {
        self.with(rpc::LabelFilter { key: key.into(), value: None, is_negated: false })
    }

    /// Requires the label `key` to be absent.
    #[must_use]
    pub fn without_label(self, key: impl Into<String>) -> Self {
        self.with(rpc::LabelFilter { key: key.into(), value: None, is_negated: true })
    }

    fn with(mut self, condition: rpc::LabelFilter) -> Self {
        self.labels.push(condition);
        self
    }
}

/// One part of a listing, returned by [`Cluster::volume_page`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumePage {
    /// Sorted by name.
    pub volumes: Vec<VolumeInfo>,
    /// The token of the next page, or `None` on the last page. It stays valid when volumes are deleted.
    pub next: Option<String>,
}

impl Cluster {
    /// Lists all volumes outside the trash, like [`volumes_matching`](Self::volumes_matching).
    pub async fn volumes(&self) -> Result<Vec<VolumeInfo>, Error> {
        self.volumes_matching(&VolumeFilter::default()).await
    }

    /// Lists the volumes that `filter` selects, sorted by name.
    ///
    /// The listing is read in pages of 1,000 volumes. A volume that is renamed between two pages may be missed or listed
    /// twice.
    ///
    /// # Errors
    ///
    /// Fails if the filter has an invalid label.
    pub async fn volumes_matching(&self, filter: &VolumeFilter) -> Result<Vec<VolumeInfo>, Error> {
        let mut all = self.volume_page(filter, PAGE_VOLUMES, None).await?;
        while let Some(token) = all.next {
            let page = self.volume_page(filter, PAGE_VOLUMES, Some(&token)).await?;
            all.volumes.extend(page.volumes);
            all.next = page.next;
        }
        Ok(all.volumes)
    }

    /// Lists up to `limit` of the volumes that `filter` selects. `token` is `None` for the first page, and then the
    /// previous page's [`next`](VolumePage::next).
    ///
    /// # Errors
    ///
    /// Fails if the filter has an invalid label, or the token is malformed.
    pub async fn volume_page(
        &self,
        filter: &VolumeFilter,
        limit: NonZeroU32,
        token: Option<&str>,
    ) -> Result<VolumePage, Error> {
        let request = rpc::ListVolumesRequest {
            trash: false,
            filters: filter.labels.clone(),
            prefix: filter.prefix.clone(),
            page_token: token.unwrap_or_default().to_owned(),
            limit: limit.get(),
        };
        let reply = self.list_volumes(request).await?;
        Ok(VolumePage {
            volumes: reply.volumes.into_iter().map(VolumeInfo::new).collect(),
            next: Some(reply.next_page_token).filter(|token| !token.is_empty()),
        })
    }
}
