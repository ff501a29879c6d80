//! Admits logins and actions only from the console's own pages, and only over a private connection.

use std::net::IpAddr;

use axum::{
    extract::{ConnectInfo, Request},
    http::{HeaderMap, Uri},
    middleware::Next,
    response::{IntoResponse as _, Response},
};

use super::api::Refusal;
use crate::metrics::http::Peer;

const OTHER_SITE: &str =
    "only the console's own pages may log in and act; a proxy must keep the Host header";
const IN_CLEAR: &str = "logins and actions need HTTPS, except on a loopback address";

/// Whether a browser's requests to `url` are encrypted, or stay on its machine.
pub(super) fn is_private(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    url.scheme_str() == Some("https")
        || host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn check(headers: &HeaderMap, peer: Peer) -> Result<(), &'static str> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let origin: Uri = header("origin").and_then(|text| text.parse().ok()).ok_or(OTHER_SITE)?;
    // The authority includes the port, because another port on localhost is another site.
    let is_own = origin.authority().zip(header("host")).is_some_and(|(page, host)| page == host);
    if !is_own || header("sec-fetch-site").is_some_and(|site| site != "same-origin") {
        return Err(OTHER_SITE);
    }
    // Behind a proxy or a tunnel, the first hop and the last hop differ.
    let is_last_hop_private = peer.is_encrypted || peer.address.ip().to_canonical().is_loopback();
    if is_private(&origin) && is_last_hop_private { Ok(()) } else { Err(IN_CLEAR) }
}

pub(super) async fn guard(
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Response {
    match check(request.headers(), peer) {
        Ok(()) => next.run(request).await,
        Err(reason) => Refusal::forbidden(reason).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_hops_must_be_private_and_the_origin_exact() {
        const LOCAL: &str = "127.0.0.1:9";
        const REMOTE: &str = "192.0.2.1:9";
        for (origin, host, address, is_encrypted, expected) in [
            ("http://localhost:1", "localhost:1", LOCAL, false, Ok(())),
            ("http://[::1]:1", "[::1]:1", "[::ffff:127.0.0.1]:9", false, Ok(())),
            ("https://tide.example", "tide.example", LOCAL, false, Ok(())),
            ("https://tide.example", "tide.example", REMOTE, true, Ok(())),
            ("https://tide.example", "tide.example", REMOTE, false, Err(IN_CLEAR)),
            ("http://tide.example", "tide.example", LOCAL, false, Err(IN_CLEAR)),
            ("http://localhost:1", "localhost:1", REMOTE, false, Err(IN_CLEAR)),
            ("http://localhost:2", "localhost:1", LOCAL, false, Err(OTHER_SITE)),
            ("null", "localhost:1", LOCAL, false, Err(OTHER_SITE)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("origin", origin.parse().unwrap());
            headers.insert("host", host.parse().unwrap());
            let peer = Peer { address: address.parse().unwrap(), is_encrypted, is_admitted: true };
            assert_eq!(check(&headers, peer), expected, "{origin} from {address}");
        }
    }
}
