//! `console login`, which prints a link that logs one browser in.

use axum::http::Uri;
use serde::Serialize;
use tidewater_join::refusal;
use tidewater_proto::rpc;

use super::{DEFAULT_LISTEN, origin::is_private};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{Format, escaped, item, line, time},
    units::Span,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The console's address in the browser; any but a loopback address needs https
    #[arg(
        long,
        env = "TIDEWATER_CONSOLE_URL",
        default_value_t = format!("http://{DEFAULT_LISTEN}/"),
        value_parser = parse_url
    )]
    url: String,
    /// How long the link can be opened, at most 1h
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    valid_for: Span,
    /// How long the browser then stays logged in, at most 24h
    #[arg(long, value_name = "DURATION", default_value = "8h")]
    session: Span,
}

#[derive(Serialize)]
struct LinkView {
    url: String,
    user: String,
    expires: String,
}

item! {
    "LoginLink" for LinkView, |self, _|
    name: self.url;
    "URL" => self.url,
    "USER" => self.user,
    "EXPIRES" => self.expires,
}

/// Drops the fragment, so that the address of any page can be pasted.
fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = text.trim().parse::<Uri>().ok();
    let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.ok_or("expected a URL, such as https://node1:7480/")?;
    if !is_private(&url) {
        return Err("the login would travel in clear; use https, or an SSH tunnel to localhost");
    }
    Ok(url.to_string())
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let millis = |span: Span| u64::try_from(span.0.as_millis()).unwrap_or(u64::MAX);
    let request = rpc::CreateLoginLinkRequest {
        user: actor(),
        link_ms: millis(args.valid_for),
        login_ms: millis(args.session),
    };
    let link = context.cluster.create_login_link(request).await.map_err(refusal)?;
    // Browsers do not send the fragment, so the secret stays out of the logs of proxies.
    let url = format!("{}#login/{}", args.url, link.secret);
    if context.output.format == Format::Table {
        let user = escaped(&link.user);
        eprintln!("Open this link within {} to act as {user}. It works once.", args.valid_for);
        return line(&url);
    }
    context.output.one(&LinkView { url, user: link.user, expires: time(link.expires_ms) })
}
