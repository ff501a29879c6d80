//! `tidewater webhook`: notifications of findings and failovers, and pings.

use std::{
    fs::File,
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::rpc::{self, WebhookKind};

use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{item, or_dash, time},
    units::Span,
};

/// More than the leader accepts, so that a longer URL is refused and not truncated.
const INPUT_BYTES_MAX: u64 = 8 << 10;
const PING_EVERY: Duration = Duration::from_mins(1);
const URL_SOURCES: &str = "give the URL on standard input, or in the file that --url-file names";

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Send a test to a URL from standard input, and store the URL if the test succeeds
    Set(SetArgs),
    /// List the webhooks and the results of their requests
    List {
        /// Also print the URLs, which are secrets
        #[arg(long)]
        reveal: bool,
    },
    /// Send a test to the stored URL
    Test(Which),
    /// Remove a webhook, and discard its queued notifications
    Clear(Which),
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    // Accepted only so that the refusal does not print it.
    #[arg(hide = true)]
    url: Option<String>,
    /// File with the URL (default: standard input)
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    #[command(flatten)]
    which: Which,
    /// Interval between pings, from 1s to 24h (default 1m)
    #[arg(long, value_name = "DURATION", requires = "ping")]
    every: Option<Span>,
    /// Store the URL without a test
    #[arg(long)]
    no_test: bool,
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Which {
    /// The URL that is requested periodically while the cluster has a quorum, instead of the one for notifications
    #[arg(long)]
    ping: bool,
}

impl Which {
    fn kind(self) -> i32 {
        if self.ping { WebhookKind::Ping } else { WebhookKind::Notifications }.into()
    }
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Set(args) => set(context, args).await?,
        Verb::List { reveal } => {
            let request = rpc::ListWebhooksRequest { reveals: reveal };
            let webhooks = context.cluster.list_webhooks(request).await?.webhooks;
            let views: Vec<_> = webhooks.into_iter().map(WebhookView::from).collect();
            return context.output.list(&views);
        }
        Verb::Test(which) => {
            let hint = "check that the meta leader can reach the receiver";
            test(context, which, None, hint).await?;
        }
        Verb::Clear(which) => {
            let request = rpc::SetWebhookRequest { kind: which.kind(), url: None, every_ms: 0 };
            context.cluster.set_webhook(request).await?;
        }
    }
    context.output.done()
}

async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let is_url = |path: &PathBuf| path.to_string_lossy().contains("://");
    if args.url.is_some() || args.url_file.as_ref().is_some_and(is_url) {
        let message = "the URL is a secret, and other users can read a command's arguments";
        return Err(Failure::new(Code::Usage, message).hint(URL_SOURCES));
    }
    // A thread of its own leaves the signal handler running, and does not delay the exit.
    let (sender, text) = tokio::sync::oneshot::channel();
    let file = args.url_file;
    std::thread::spawn(move || drop(sender.send(read_url(file.as_deref()))));
    let url = Some(rpc::SecretUrl { text: text.await.map_err(anyhow::Error::from)?? });
    if !args.no_test {
        let hint = "nothing was changed; correct the URL, or store it anyway with --no-test";
        test(context, args.which, url.clone(), hint).await?;
    }
    let every = args.every.map_or(PING_EVERY, |span| span.0);
    let every_ms = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
    let request = rpc::SetWebhookRequest { kind: args.which.kind(), url, every_ms };
    context.cluster.set_webhook(request).await?;
    Ok(())
}

fn read_url(file: Option<&Path>) -> Result<String, Failure> {
    let mut text = String::new();
    let read = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => {
            File::open(path).and_then(|file| file.take(INPUT_BYTES_MAX).read_to_string(&mut text))
        }
        None if io::stdin().is_terminal() => {
            eprint!("URL: ");
            io::stdin().lock().take(INPUT_BYTES_MAX).read_line(&mut text)
        }
        None => io::stdin().take(INPUT_BYTES_MAX).read_to_string(&mut text),
    };
    let reason = match read {
        Ok(_) if !text.trim().is_empty() => return Ok(text.trim().to_owned()),
        Ok(_) => "the input is empty".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Code::Usage, format!("cannot read the URL: {reason}")).hint(URL_SOURCES))
}

/// The leader sends the test, because it is the leader that must be able to reach the receiver.
async fn test(
    context: &Context,
    which: Which,
    url: Option<rpc::SecretUrl>,
    hint: &str,
) -> Result<(), Failure> {
    let request = rpc::TestWebhookRequest { kind: which.kind(), url };
    let reply = context.cluster.test_webhook(request).await.map_err(|error| {
        let failure = Failure::from(error);
        let is_unset = failure.code == Code::NotFound;
        if is_unset { failure.hint("set one with `tidewater webhook set`") } else { failure }
    })?;
    if let Some(cause) = reply.failure {
        return Err(Failure::new(Code::Other, format!("the test failed: {cause}")).hint(hint));
    }
    if !context.output.format.is_json() {
        eprintln!("the receiver has accepted a test");
    }
    Ok(())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WebhookView {
    name: &'static str,
    every_ms: Option<u64>,
    queued: u64,
    last_success_ms: Option<u64>,
    failure: Option<String>,
    url: Option<String>,
}

impl From<rpc::Webhook> for WebhookView {
    fn from(webhook: rpc::Webhook) -> Self {
        let is_ping = webhook.kind() == WebhookKind::Ping;
        Self {
            name: if is_ping { "ping" } else { "notifications" },
            every_ms: is_ping.then_some(webhook.every_ms),
            queued: webhook.queued,
            last_success_ms: webhook.last_success_ms,
            failure: webhook.failure,
            url: webhook.url.map(|url| url.text),
        }
    }
}

item! {
    "Webhook" for WebhookView, |self, _|
    name: self.name;
    "NAME" => self.name,
    "EVERY" => or_dash(self.every_ms.map(|ms| Span(Duration::from_millis(ms)))),
    "QUEUED" => self.queued,
    "LAST-SUCCESS" => or_dash(self.last_success_ms.map(time)),
    "FAILURE" => or_dash(self.failure.as_ref()),
    "URL" => self.url.as_deref().unwrap_or("(hidden)"),
}
