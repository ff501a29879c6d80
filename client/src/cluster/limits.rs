//! Calls that set a volume's limits and weight. `get_volume` returns them.

super::service_calls! {
    limits_client::LimitsClient:
    /// Changes the listed settings of a volume, and keeps the others. Open sessions follow.
    set_volume_limits(SetVolumeLimitsRequest) -> Volume;
    /// Creates a volume that has limits from the start.
    create_limited_volume(CreateLimitedVolumeRequest) -> Volume;
}
