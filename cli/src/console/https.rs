//! The certificate that the console presents to browsers.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tidewater_base::config::read_text;
use tokio_rustls::TlsAcceptor;

use crate::{
    failure::{Code, Failure},
    metrics::http::Acceptors,
};

const RELOAD: Duration = Duration::from_secs(2);

/// Follows the two files, so that a renewal needs no restart.
pub(super) fn acceptors(certificate: PathBuf, key: PathBuf) -> Result<Acceptors, Failure> {
    let mut current = load(&certificate, &key)?;
    let mut read_at = Instant::now();
    let mut has_warned = false;
    Ok(Box::new(move || {
        if read_at.elapsed() >= RELOAD {
            read_at = Instant::now();
            match load(&certificate, &key) {
                Ok(renewed) => {
                    current = renewed;
                    has_warned = false;
                }
                Err(_) if has_warned => {}
                Err(failure) => {
                    eprintln!("warning: keeping the previous certificate: {failure}");
                    has_warned = true;
                }
            }
        }
        current.clone()
    }))
}

fn load(certificate: &Path, key: &Path) -> Result<TlsAcceptor, Failure> {
    let unusable = |path: &Path, reason: &str| {
        Failure::new(Code::Usage, format!("cannot serve HTTPS with {}: {reason}", path.display()))
    };
    let text = read_text(certificate)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| unusable(certificate, "it holds no PEM certificate"))?;
    let secret = PrivateKeyDer::from_pem_slice(read_text(key)?.as_bytes())
        .map_err(|_| unusable(key, "it holds no unencrypted PEM key"))?;
    #[expect(deprecated, reason = "ring is the provider of the whole program")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|error| unusable(key, &error.to_string()))?;
    Ok(Arc::new(config).into())
}
