//! Decides who may read the console, and sets the browser's security headers.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use axum::{
    extract::{ConnectInfo, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header, uri::Authority},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use tidewater_base::config::group_id;
use tidewater_proto::users::Users;

use super::{api::Refusal, logins::Logins};
use crate::{
    failure::{Code, Failure},
    metrics::http::Peer,
};

/// Guesses are not rate-limited, so the password must be long.
const PASSWORD_BYTES_MIN: usize = 16;
/// Allows only the console's own scripts, styles and API, and forbids framing.
const CONTENT_POLICY: &str = "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(super) struct Access {
    /// Stored as a hash, whose comparison takes constant time.
    password: Option<blake3::Hash>,
    group: Option<u32>,
    hosts: Vec<String>,
}

impl Access {
    pub(super) fn new(
        listen: SocketAddr,
        password_file: Option<&Path>,
        group: Option<&str>,
        hosts: Vec<String>,
    ) -> Result<Self, Failure> {
        let password = password_file.map(read_password).transpose()?;
        if password.is_none() && !listen.ip().is_loopback() {
            let message = format!("a console on {listen} is reachable from other machines");
            return Err(Failure::new(Code::Usage, message)
                .hint("use a loopback address, or `tidewater console run --password-file FILE`"));
        }
        Ok(Self { password, group: group_id("console-group", group)?, hosts })
    }

    /// The users who may read without a login. `None` if the password decides instead.
    pub(super) fn users(&self) -> Option<Users> {
        self.password.is_none().then_some(Users { group: self.group, remote: false })
    }

    /// Refuses unknown names, because another site could point its own name at this address and then read
    /// the console from a visitor's browser (DNS rebinding). An IP address cannot be rebound.
    fn knows_host(&self, headers: &HeaderMap) -> bool {
        let host = headers.get(header::HOST).and_then(|value| value.to_str().ok());
        let Some(authority) = host.and_then(|host| host.parse::<Authority>().ok()) else {
            return false;
        };
        let name = authority.host();
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|host| host.trim().eq_ignore_ascii_case(name))
    }

    fn is_authenticated(&self, headers: &HeaderMap) -> bool {
        let given = || {
            let (scheme, text) =
                headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            let pair = STANDARD.decode(text.trim()).ok()?;
            let colon = pair.iter().position(|&byte| byte == b':')?;
            scheme.eq_ignore_ascii_case("basic").then(|| blake3::hash(&pair[colon + 1..]))
        };
        self.password.is_none() || self.password == given()
    }
}

fn read_password(path: &Path) -> Result<blake3::Hash, Failure> {
    let shown = path.display();
    let text = tidewater_base::config::read_text(path)?;
    let password = text.trim_start_matches('\u{feff}').trim();
    if password.len() < PASSWORD_BYTES_MIN {
        let message = format!("the password in {shown} is shorter than {PASSWORD_BYTES_MIN} bytes");
        return Err(Failure::new(Code::Usage, message));
    }
    Ok(blake3::hash(password.as_bytes()))
}

/// Guards the views. The pages and the login stay open to other users, so that a link can admit their browsers.
pub(super) async fn guard_views(
    State(logins): State<Arc<Logins>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Response {
    if peer.is_admitted || logins.of(request.headers()).is_ok() {
        return next.run(request).await;
    }
    let reason = "only root, the console's user and its console-group may read without a login; run \
                  `tidewater console login` as an admin, and open the link that it prints";
    Refusal::forbidden(reason).into_response()
}

pub(super) async fn guard(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = if !access.knows_host(request.headers()) {
        let text = "unknown host name; allow it with `tidewater console run --allow-host NAME`\n";
        (StatusCode::MISDIRECTED_REQUEST, text).into_response()
    } else if access.is_authenticated(request.headers()) {
        next.run(request).await
    } else {
        let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="Tidewater", charset="UTF-8""#)];
        (StatusCode::UNAUTHORIZED, challenge, "the console requires a password\n").into_response()
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
