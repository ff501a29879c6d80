//! Calls that prepare a planned outage.

super::service_calls! {
    outages_client::OutagesClient:
    /// Reports which hosts can stop without making data or the meta nodes unavailable.
    check_outage(CheckOutageRequest) -> CheckOutageReply;
}
