//! Calls for the erasure coding of cold data.

super::service_calls! {
    erasure_client::ErasureClient:
    /// Sets a volume's erasure policy, or removes it and thaws the volume. Fails with the reason if the cluster's
    /// hosts cannot support the scheme.
    set_erasure_policy(SetErasurePolicyRequest) -> CodingStatus;
    /// Starts coding all data of a volume. It is finished once the status has no encoding segments.
    encode_volume(EncodeVolumeRequest) -> CodingStatus;
    /// Starts turning a volume's coded data back into replicas. It is finished once the status has no thawing
    /// segments.
    thaw_volume(ThawVolumeRequest) -> CodingStatus;
    /// Returns the coded space, progress and health of one volume, or of all volumes that use erasure coding.
    list_coding_status(ListCodingStatusRequest) -> ListCodingStatusReply;
}
