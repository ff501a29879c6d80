//! The certificates of the cluster's issuer.

super::service_calls! {
    certificates_client::CertificatesClient:
    /// Replaces the certificate of the cluster's issuer.
    set_issuer(CertificateChain) -> Empty;
    /// Returns the issuer's certificate, and the meta nodes that have its key.
    get_issuer(Empty) -> IssuerStatus;
    /// Certifies a public key.
    issue_certificate(IssueCertificateRequest) -> CertificateChain;
    /// Lists the certificates that the cluster has issued, or that a process has reported.
    list_certificates(Empty) -> CertificateList;
    /// Revokes certificates with all their renewals, and publishes the revocation.
    revoke_certificates(RevokeCertificatesRequest) -> CertificateList;
    /// Lists the holders that a revocation would affect, or all holders if the request is empty.
    list_certificate_holders(RevokeCertificatesRequest) -> CertificateHolders;
}
