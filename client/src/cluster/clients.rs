//! The clients of gateways.

super::service_calls! {
    attachments_client::AttachmentsClient:
    /// Lists the clients that are connected to a gateway, or may reconnect. Needs feature level 6.
    list_clients(ListClientsRequest) -> ListClientsReply;
    /// Clears a stale client's marks, so that its user or address may use the volume again.
    forget_client(ForgetClientRequest) -> Empty;
}
