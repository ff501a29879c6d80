//! Checks the URL of a webhook, and sends a request to it. No message of this module contains a part of the URL.

use std::time::Duration;

use reqwest::{Client, Url, header::CONTENT_TYPE, redirect};
use tracing::{instrument::WithSubscriber as _, subscriber::NoSubscriber};

use crate::{https, state::webhooks::SecretUrl};

/// `Cluster::test_webhook` waits longer than this.
const TIMEOUT: Duration = Duration::from_secs(10);
const URL_BYTES_MAX: usize = 2_048;

pub(crate) fn parse(text: &str) -> Result<SecretUrl, String> {
    if text.len() > URL_BYTES_MAX {
        return Err(format!("the URL has more than {URL_BYTES_MAX} bytes"));
    }
    // The parser would silently join lines.
    if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("the URL must be one line without spaces".to_owned());
    }
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(SecretUrl::new(text.to_owned())),
        Ok(_) => Err("the URL must start with https:// or http://".to_owned()),
        Err(error) => Err(format!("the URL is invalid: {error}")),
    }
}

/// Posts the JSON `body`, or makes a GET request without one. The error is the cause of the failure.
pub(crate) async fn send(url: &SecretUrl, body: Option<String>) -> Result<(), String> {
    let url = Url::parse(url.expose()).map_err(|error| error.to_string())?;
    let host = url.host_str().unwrap_or_default().to_owned();
    let tls = tokio::task::spawn_blocking(https::tls_config).await;
    let tls = tls.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let exchange = async {
        let client = Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent("tidewater")
            .timeout(TIMEOUT)
            .pool_max_idle_per_host(0)
            .redirect(redirect::Policy::none())
            .no_proxy()
            .build()?;
        let request = match body {
            Some(body) => client.post(url).header(CONTENT_TYPE, "application/json").body(body),
            None => client.get(url),
        };
        request.send().await
    };
    // The libraries log the host at their debug level, and a reply's body often quotes the path.
    match exchange.with_subscriber(NoSubscriber::new()).await {
        Ok(reply) if reply.status().is_success() => Ok(()),
        Ok(reply) => Err(format!("the receiver answered with HTTP status {}", reply.status())),
        Err(error) if error.is_timeout() => Err(format!("no answer in {} s", TIMEOUT.as_secs())),
        Err(error) => {
            let cause = https::root_cause(&error.without_url());
            // An error about a certificate names the host.
            let names_host = cause.contains("certificate") && cause.contains(&host);
            Err(if names_host { "the certificate is for another host".to_owned() } else { cause })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_urls_are_refused_without_being_quoted() {
        let long = format!("http://127.0.0.1/s3cret{}", "x".repeat(URL_BYTES_MAX));
        for text in [
            "s3cret",
            "file:///s3cret",
            "http://127.0.0.1:99999/s3cret",
            "http://127.0.0.1/s3cret\nhttp://127.0.0.1/",
            "http://[s3cret",
            &long,
        ] {
            let refusal = parse(text).expect_err(text);
            assert!(!refusal.contains("s3cret"), "{refusal}");
        }
        assert!(parse("https://user:password@127.0.0.1/a?b=c").is_ok());
    }
}
