//! What the requests to history databases and to webhooks share.

use std::{error::Error, iter, sync::Arc};

use rustls::{ClientConfig, RootCertStore};

/// Trusts the built-in public authorities and those of this host. It reads files, and so blocks.
pub(crate) fn tls_config() -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[expect(deprecated, reason = "ring is the only provider in the build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// The message of the innermost cause, because the outer messages omit why a connection failed.
pub(crate) fn root_cause(error: &dyn Error) -> String {
    let cause = iter::successors(error.source(), |&cause| cause.source()).last();
    cause.map_or_else(|| error.to_string(), ToString::to_string)
}
