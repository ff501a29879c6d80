//! A volume's rate limits and weight.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::rpc::{self, LimitSetting};

use super::{error::Error, volume_ref::VolumeRef};

/// The rate limits and the weight of a volume. `None` means no limit, or the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Requests per second, from 1 to 100,000,000.
    pub iops: Option<u64>,
    /// Bytes read and written per second, from 64 KiB to 1 TiB.
    pub bytes_per_second: Option<u64>,
    /// The unused time under its limits that the volume may save, from 10 ms to 1 h. The default is 100 ms.
    pub burst: Option<Duration>,
    /// The volume's relative share of a busy server, from 1 to 10,000. The default is 100.
    pub weight: Option<u32>,
}

impl Limits {
    pub(super) fn new(limits: rpc::VolumeLimits) -> Self {
        Self {
            iops: limits.iops,
            bytes_per_second: limits.bytes_per_second,
            burst: limits.burst_ms.map(Duration::from_millis),
            weight: limits.weight.map(|weight| weight as u32),
        }
    }
}

/// Changes to some of a volume's [`Limits`], passed to [`VolumeRef::set_limits`]. `None` removes a limit.
///
/// ```
/// # use tidewater_client::LimitChanges;
/// let changes = LimitChanges::default().iops(5_000).bytes_per_second(None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitChanges(BTreeMap<LimitSetting, Option<u64>>);

impl LimitChanges {
    /// Changes [`Limits::iops`].
    #[must_use]
    pub fn iops(self, iops: impl Into<Option<u64>>) -> Self {
        self.with(LimitSetting::Iops, iops.into())
    }

    /// Changes [`Limits::bytes_per_second`].
    #[must_use]
    pub fn bytes_per_second(self, rate: impl Into<Option<u64>>) -> Self {
        self.with(LimitSetting::Bandwidth, rate.into())
    }

    /// Changes [`Limits::burst`], rounded down to milliseconds.
    #[must_use]
    pub fn burst(self, burst: impl Into<Option<Duration>>) -> Self {
        // An excessive duration must stay out of range, so that the leader refuses it.
        let millis = |burst: Duration| burst.as_millis().try_into().unwrap_or(u64::MAX);
        self.with(LimitSetting::Burst, burst.into().map(millis))
    }

    /// Changes [`Limits::weight`].
    #[must_use]
    pub fn weight(self, weight: impl Into<Option<u32>>) -> Self {
        self.with(LimitSetting::Weight, weight.into().map(u64::from))
    }

    fn with(mut self, setting: LimitSetting, value: Option<u64>) -> Self {
        self.0.insert(setting, value);
        self
    }

    pub(super) fn into_rpc(self) -> impl Iterator<Item = rpc::LimitChange> {
        self.0
            .into_iter()
            .map(|(setting, value)| rpc::LimitChange { setting: setting.into(), value })
    }
}

/// Replaces all of a volume's limits.
impl From<Limits> for LimitChanges {
    fn from(Limits { iops, bytes_per_second, burst, weight }: Limits) -> Self {
        Self::default().iops(iops).bytes_per_second(bytes_per_second).burst(burst).weight(weight)
    }
}

impl VolumeRef {
    /// Changes some limits in one step, and keeps the others. Open handles follow shortly afterwards.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, or a value is out of range.
    pub async fn set_limits(&self, changes: LimitChanges) -> Result<(), Error> {
        let volume = self.name().to_owned();
        let request = rpc::SetVolumeLimitsRequest { volume, changes: changes.into_rpc().collect() };
        self.cluster.set_volume_limits(request).await?;
        Ok(())
    }
}
