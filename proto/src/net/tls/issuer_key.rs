//! Hands the issuing key to a meta node. The key is only ever pushed: no call returns it.

use std::time::Duration;

use tonic::transport::Channel;

use super::{Credentials, Mode, certificate::Certificate, grpc};
use crate::{
    meta_client::{MetaCode, MetaError, endpoint},
    rpc::{self, certificates_client::CertificatesClient, offer_issuer_key_reply::KeyState},
};

const TIMEOUT: Duration = Duration::from_secs(4);

/// A client of exactly the node at `address`. Its calls are never forwarded to the leader, which may be a witness.
pub fn client(
    credentials: &Credentials,
    address: &str,
) -> Result<CertificatesClient<Channel>, MetaError> {
    if credentials.mode() == Mode::Allow {
        let message = "the TLS mode `allow` would send the issuing key in plaintext".to_owned();
        return Err(MetaError::new(MetaCode::Conflict, message));
    }
    let endpoint = endpoint(address)?.timeout(TIMEOUT);
    Ok(CertificatesClient::new(grpc::channel(&endpoint, Some(credentials))))
}

/// Asks the node whether it has the key of `issuer`, and sends `key` only if the node wants it.
pub async fn offer(
    credentials: &Credentials,
    address: &str,
    issuer: &Certificate,
    key: Option<&str>,
) -> Result<KeyState, MetaError> {
    let mut client = client(credentials, address)?;
    let mut request =
        rpc::OfferIssuerKeyRequest { serial: issuer.serial.clone().into(), key: String::new() };
    let mut reply = client.offer_issuer_key(request.clone()).await;
    if let Some(key) = key
        && reply.as_ref().is_ok_and(|reply| reply.get_ref().state() == KeyState::Wanted)
    {
        key.clone_into(&mut request.key);
        reply = client.offer_issuer_key(request).await;
    }
    Ok(reply.map_err(|status| MetaError::from(&status))?.get_ref().state())
}
