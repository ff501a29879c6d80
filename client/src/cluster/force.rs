//! Calls that force segments to continue from one replica.

super::service_calls! {
    maintenance_client::MaintenanceClient:
    /// Reports which segments are blocked, and what forcing them would lose. It changes nothing.
    plan_force(PlanForceRequest) -> PlanForceReply;
    /// Recovers each of up to 256 segments from one surviving replica, and reports what is known about each loss.
    /// Writes held only by other replicas are lost.
    force_segments(ForceSegmentsRequest) -> ForceSegmentsReply;
}
