//! Calls that force segments to continue from one replica.

super::service_calls! {
    force_client::ForceClient:
    /// Reports which segments are blocked, and what forcing them would lose. It changes nothing.
    plan_force(PlanForceRequest) -> PlanForceReply;
    /// Like [`force_segment`](Self::force_segment) for up to 256 segments, and reports what is known about each loss.
    force_segments(ForceSegmentsRequest) -> ForceSegmentsReply;
}
