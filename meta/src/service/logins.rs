//! Handlers for console logins, through which an admin lends their rights to a console (ADR 0029).

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Mutex, time::Duration};

use bytes::Bytes;
use ring::{
    digest::{SHA256, digest},
    rand::{SecureRandom as _, SystemRandom},
};
use tidewater_proto::{
    rpc,
    tls::pki::{Certificate, Line, Terms},
};
use tokio::time::Instant;

use super::{access::caller_chain, certificates::check_certified};
use crate::{
    consensus::{Consensus, Reply, caller::caller},
    issuer::{IssuerChain, Issuing, credentials, now_seconds, published},
    state::{certificates::LineRow, command::Command, outcome::Rejected},
    sync::lock,
};

const LINKS_MAX: usize = 1_000;
const LINK_MS: RangeInclusive<u64> = 1_000..=3_600_000;
const LOGIN_MS: RangeInclusive<u64> = 1_000..=24 * 3_600_000;
/// An event keeps no more of each text.
const TEXT_BYTES_MAX: usize = 1_024;

/// The links that this node has issued, by the hash of their secrets. No other node knows them, so neither a new leader
/// nor a restore of the metadata can accept a spent link again.
#[derive(Default)]
pub(super) struct Links(Mutex<BTreeMap<String, Link>>);

#[derive(Clone)]
struct Link {
    user: String,
    /// The admin's certificates. Empty in plaintext.
    chain: Vec<Certificate>,
    expires: Instant,
    login_ms: u64,
    /// The public key in the request that spent the link.
    spent_by: Option<Bytes>,
}

impl Links {
    /// Returns the secret of the new link.
    fn add(&self, link: Link) -> Result<String, Rejected> {
        let mut links = lock(&self.0);
        links.retain(|_, link| Instant::now() < link.expires);
        if links.len() >= LINKS_MAX {
            return Err(Rejected::conflict("limit reached: 1,000 unexpired login links"));
        }
        let mut random = [0; 20];
        SystemRandom::new().fill(&mut random).expect("the kernel provides random bytes");
        let secret = hex::encode(random);
        links.insert(hash(&secret), link);
        Ok(secret)
    }

    /// Succeeds again for the same key, because a reply may be lost.
    fn spend(&self, secret: &str, key: &Bytes) -> Option<Link> {
        let mut links = lock(&self.0);
        let link = links.get_mut(&hash(secret)).filter(|link| Instant::now() < link.expires)?;
        let spender = link.spent_by.get_or_insert_with(|| key.clone());
        (*spender == *key).then(|| link.clone())
    }
}

fn hash(secret: &str) -> String {
    hex::encode(digest(&SHA256, secret.as_bytes()))
}

fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

pub(super) async fn create_login_link(
    consensus: &Consensus,
    links: &Links,
    request: rpc::CreateLoginLinkRequest,
) -> Reply<rpc::LoginLink> {
    let rpc::CreateLoginLinkRequest { user, link_ms, login_ms } = request;
    if !LINK_MS.contains(&link_ms) || !LOGIN_MS.contains(&login_ms) {
        return Err(
            Rejected::invalid("a link lasts from 1s to 1h, and a login from 1s to 24h").into()
        );
    }
    consensus.linearized().await?;
    let chain = caller_chain();
    if !chain.is_empty() {
        check_certified()?;
        let missing =
            "logins need the cluster's issuer; run `tidewater cert delegate --ca DIR` once";
        let issuer = IssuerChain::of(&consensus.view().state);
        issuer.map_err(|_| Rejected::conflict(missing))?.check_covers(&chain)?;
    }
    let user = caller().map_or_else(|| bounded(user), |admin| admin.to_string());
    let expires = Instant::now() + Duration::from_millis(link_ms);
    let secret =
        links.add(Link { user: user.clone(), chain, expires, login_ms, spent_by: None })?;
    Ok(rpc::LoginLink { secret, user, expires_ms: consensus.wall_ms() + link_ms })
}

pub(super) async fn redeem_login_link(
    consensus: &Consensus,
    issuing: &Issuing,
    links: &Links,
    request: rpc::RedeemLoginLinkRequest,
) -> Reply<rpc::ConsoleLogin> {
    let rpc::RedeemLoginLinkRequest { secret, public_key } = request;
    consensus.linearized().await?;
    let unknown = "the link has been used or has expired, or the meta leader has changed";
    let Link { user, chain, login_ms, .. } =
        links.spend(&secret, &public_key).ok_or_else(|| Rejected::conflict(unknown))?;
    let Some(admin) = chain.first() else {
        return Ok(rpc::ConsoleLogin { user, lifetime_ms: login_ms, certificate: None });
    };

    let turn = issuing.turn(consensus).await?;
    // This node's credentials adopt a published list only after a delay.
    let is_revoked = published(&consensus.view().state)?.revokes(&chain);
    let identity = credentials()?.verify(&chain).ok().filter(|_| !is_revoked).ok_or_else(|| {
        Rejected::conflict(format!("the certificate of {user} has expired or been revoked"))
    })?;
    let mut terms = Terms::default();
    terms.login_of = Some(admin.line());
    terms.host = admin.terms().host;
    terms.is_final = true;
    let row = LineRow {
        uris: terms.uris(&identity),
        name: identity.name,
        public_key: public_key.to_vec(),
        ..LineRow::default()
    };
    let admin_seconds = (admin.until - now_seconds(consensus)).max(0).cast_unsigned();
    let seconds = admin_seconds.min(login_ms / 1_000);
    let line = Line::of(secret.as_bytes(), &public_key);
    let pem = turn.renew(line, row, seconds.cast_signed()).await?;
    let certificate = rpc::CertificateChain { pem, trusted: turn.chain.trusted_pem()? };
    Ok(rpc::ConsoleLogin { user, lifetime_ms: seconds * 1_000, certificate: Some(certificate) })
}

pub(super) async fn record_console_action(
    consensus: &Consensus,
    request: rpc::RecordConsoleActionRequest,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    // No action may start once `cert revoke` has returned, but handshakes follow the list only after a delay.
    if published(&consensus.view().state)?.revokes(&caller_chain()) {
        return Err(Rejected::conflict("the login's certificate has been revoked").into());
    }
    let command = Command::RecordConsoleAction {
        actor: bounded(request.user),
        subject: bounded(request.subject),
        command: bounded(request.command),
    };
    consensus.execute(command).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFETIME: Duration = Duration::from_mins(5);

    fn link() -> Link {
        let expires = Instant::now() + LIFETIME;
        Link { user: "alice".to_owned(), chain: Vec::new(), expires, login_ms: 1, spent_by: None }
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_link_serves_one_key_until_it_expires() {
        let links = Links::default();
        let secrets: Vec<_> = (0..LINKS_MAX).map(|_| links.add(link()).unwrap()).collect();
        links.add(link()).unwrap_err();
        let key = Bytes::from_static(b"key");
        assert!(links.spend("unknown", &key).is_none());
        assert!(links.spend(&secrets[0], &key).is_some());
        assert!(links.spend(&secrets[0], &Bytes::new()).is_none());
        assert!(links.spend(&secrets[0], &key).is_some(), "a retry");
        tokio::time::sleep(LIFETIME).await;
        assert!(links.spend(&secrets[1], &key).is_none());
        links.add(link()).unwrap();
    }
}
