//! The blocking handles of a cluster and of its volumes. Each method waits for its asynchronous namesake.

use std::{num::NonZeroU32, ops::Range};

use tidewater_proto::meta_client::{MetaCode, MetaError};

use super::{
    Disk,
    wait::{try_runtime, wait},
};
#[cfg(feature = "encryption")]
use crate::keys::{Key, Secret};
use crate::{
    CloneOptions, ClusterBuilder, CreateOptions, Error, LabelChanges, LimitChanges, Open,
    OpenError, SnapshotInfo, Volume, VolumeFilter, VolumeInfo, VolumePage, cluster::check_process,
};

/// Defines methods of the wrapper `$handle`. A method converts its result with the function after `=>`, if it has one.
macro_rules! methods {
    ($handle:ident: $(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty $(=> $wrap:expr)?;)*) => {
        impl $handle {
            $(
                #[doc = concat!(
                    "Blocks on [`", stringify!($name), "`](crate::", stringify!($handle), "::", stringify!($name), ")."
                )]
                pub fn $name(&self, $($argument: $type),*) -> Result<$output, Error> {
                    check_process()?;
                    wait(self.0.$name($($argument),*))$(.map($wrap))?
                }
            )*
        }
    };
}

/// A blocking version of [`crate::Cluster`].
#[derive(Clone, Debug)]
pub struct Cluster(crate::Cluster);

impl Cluster {
    /// Connects to a cluster, given the `host:port` addresses of its meta nodes.
    ///
    /// # Errors
    ///
    /// Fails if the addresses are invalid or no node answers within 10 seconds.
    pub fn connect<S: Into<String>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Self, MetaError> {
        Self::connect_with(crate::Cluster::builder().endpoints(endpoints))
    }

    /// Connects to the meta nodes in `TIDEWATER_ENDPOINT`, like [`crate::Cluster::from_env`].
    pub fn from_env() -> Result<Self, MetaError> {
        Self::connect_with(crate::Cluster::builder().endpoints_from_env())
    }

    /// Connects with the settings of `builder`, such as its credentials. See [`ClusterBuilder::connect`].
    pub fn connect_with(builder: ClusterBuilder) -> Result<Self, MetaError> {
        check_process()?;
        try_runtime().map_err(|error| {
            MetaError::new(
                MetaCode::Internal,
                format!("cannot start the library's thread: {error}"),
            )
        })?;
        wait(builder.connect()).map(Self)
    }

    /// Returns a reference to the volume called `name`, without checking that it exists.
    pub fn volume(&self, name: impl Into<String>) -> VolumeRef {
        VolumeRef(self.0.volume(name))
    }

    /// Opens a volume. [`crate::VolumeRef::open`] lists the errors.
    pub fn open(
        &self,
        volume: impl Into<String>,
        options: Open,
    ) -> Result<Disk<Volume>, OpenError> {
        self.volume(volume).open(options)
    }
}

methods! {
    Cluster:
    fn volumes() -> Vec<VolumeInfo>;
    fn volumes_matching(filter: &VolumeFilter) -> Vec<VolumeInfo>;
    fn volume_page(filter: &VolumeFilter, limit: NonZeroU32, token: Option<&str>) -> VolumePage;
    fn snapshot_group(volumes: &[impl AsRef<str>], name: &str) -> Vec<SnapshotInfo>;
}

/// A blocking version of [`crate::VolumeRef`]. Created by [`Cluster::volume`].
#[derive(Clone, Debug)]
pub struct VolumeRef(crate::VolumeRef);

impl VolumeRef {
    /// Returns the volume's name.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Attaches the volume. [`crate::VolumeRef::open`] lists the errors.
    pub fn open(&self, options: Open) -> Result<Disk<Volume>, OpenError> {
        Ok(Disk { device: wait(self.0.clone().open(options))? })
    }
}

methods! {
    VolumeRef:
    fn create(size_bytes: u64) -> ();
    fn create_with(size_bytes: u64, options: CreateOptions) -> ();
    fn info() -> VolumeInfo;
    fn resize(size_bytes: u64) -> ();
    fn rename(to: &str) -> Self => Self;
    fn set_limits(changes: LimitChanges) -> ();
    fn set_labels(changes: LabelChanges) -> ();
    fn delete() -> ();

    fn snapshot(name: &str) -> ();
    fn snapshots() -> Vec<SnapshotInfo>;
    fn changed_ranges(from: &str, to: Option<&str>) -> Vec<Range<u64>>;
    fn roll_back(snapshot: &str) -> ();
    fn delete_snapshot(name: &str) -> ();

    fn clone_to(snapshot: &str, name: &str) -> Self => Self;
    fn clone_with(snapshot: &str, name: &str, options: CloneOptions) -> Self => Self;
    fn flatten() -> ();

    fn group(snapshot: &str) -> Vec<SnapshotInfo>;
    fn clone_group(snapshot: &str, names: &[(impl AsRef<str>, impl AsRef<str>)]) -> Vec<Self>
        => |clones| clones.into_iter().map(Self).collect();
    fn roll_back_group(snapshot: &str) -> ();
}

#[cfg(feature = "encryption")]
methods! {
    VolumeRef:
    fn keys(secret: Option<&Secret>) -> Vec<Key>;
    fn add_key(secret: &Secret, new: &Secret, label: &str) -> Key;
    fn remove_key(secret: &Secret, id: &str) -> ();
}
