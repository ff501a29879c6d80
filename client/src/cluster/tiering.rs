//! Calls for tier policies, tier usage and device drains.

super::service_calls! {
    tiering_client::TieringClient:
    /// Replaces or removes the tier policy of the cluster, a program or a volume.
    set_tier_policy(SetTierPolicyRequest) -> Empty;
    /// Lists the tier policies, starting with the cluster's.
    list_tier_policies(Empty) -> ListTierPoliciesReply;
    /// Returns the usage of each tier and device, and the heat of each volume and program.
    get_tier_status(Empty) -> TierStatus;
    /// Returns a volume's heat and tiers by offset. The first call for a volume takes about a second.
    get_heat_map(HeatMapRequest) -> HeatMap;
    /// Starts or cancels moving all chunks off a device.
    drain_device(DrainDeviceRequest) -> Empty;
}
