//! Join tokens.

super::service_calls! {
    certificates_client::CertificatesClient:
    /// Stores a join token's verifier and its sealed TLS directory.
    create_join_token(CreateJoinTokenRequest) -> JoinToken;
    /// Lists the join tokens, including those that ended within the last day.
    list_join_tokens(Empty) -> JoinTokenList;
    /// Withdraws a join token that has not been used.
    delete_join_token(JoinTokenRequest) -> JoinToken;
}
