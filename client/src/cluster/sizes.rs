//! Size changes that must be atomic.

super::service_calls! {
    sizes_client::SizesClient:
    /// Adds to a volume's size, once for each value of `request`, which must be random and not 0.
    grow_volume(GrowVolumeRequest) -> Volume;
    /// Creates a clone that may be larger than its snapshot.
    create_sized_clone(SizedCloneRequest) -> Volume;
}
