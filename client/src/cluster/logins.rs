//! Logins to the web console.

super::service_calls! {
    certificates_client::CertificatesClient:
    /// Returns the secret of a link with which one browser can act as the caller.
    create_login_link(CreateLoginLinkRequest) -> LoginLink;
    /// Spends a link. Under TLS, the reply certifies the given key in the admin's name.
    redeem_login_link(RedeemLoginLinkRequest) -> ConsoleLogin;
    /// Logs a command that a console is about to run for the caller.
    record_console_action(RecordConsoleActionRequest) -> Empty;
}
