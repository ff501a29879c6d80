//! Publishing certificate revocation lists.

super::service_calls! {
    revocations_client::RevocationsClient:
    /// Adds revocation lists to those that the cluster distributes to every process.
    publish_revocations(PublishRevocationsRequest) -> PublishRevocationsReply;
}
