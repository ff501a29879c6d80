//! Counters of a process, as it serves them to Prometheus.

use std::{net::SocketAddr, panic, thread, time::Duration};

use anyhow::Context;
use reqwest::blocking::Client;

/// Generous timeout for a scrape.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// A client for plain HTTP to local processes, which ignores the environment's proxies.
pub fn http_client(timeout: Duration) -> reqwest::Result<Client> {
    #[expect(deprecated, reason = "ring is the only provider in the build")]
    let provider = rustls::crypto::ring::default_provider();
    // `reqwest` needs a provider even without TLS. This fails only if one is already installed.
    provider.install_default().ok();
    Client::builder().tls_certs_only([]).no_proxy().timeout(timeout).build()
}

/// All metrics of the process that serves them at `address`.
///
/// # Errors
///
/// Fails if the request fails or the status is an error.
pub fn metrics(address: SocketAddr) -> anyhow::Result<String> {
    let url = format!("http://{address}/metrics");
    let get = || http_client(ANSWER_LIMIT)?.get(url).send()?.error_for_status()?.text();
    // The blocking client must not run inside the caller's async runtime, if there is one.
    let text = thread::spawn(get).join().unwrap_or_else(|cause| panic::resume_unwind(cause));
    text.with_context(|| format!("metrics {address}"))
}

/// Sum of a metric over all its labels; nothing where there is no sample of it.
pub fn total(text: &str, metric: &str) -> Option<f64> {
    let values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(metric)?;
        let labelled = rest.starts_with('{') || rest.starts_with(' ');
        labelled.then(|| rest.rsplit_once(' ')?.1.parse::<f64>().ok())?
    });
    values.fold(None, |sum, value| Some(sum.unwrap_or(0.0) + value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_the_sum_of_its_samples_and_of_no_others() {
        let text = "# HELP ops_total Operations.\n# TYPE ops_total counter\n\
                    ops_total{op=\"read\"} 3\nops_total{op=\"a b\"} 4.5\nops_total_more 100\n\
                    plain_total 7\n";
        assert_eq!(total(text, "ops_total"), Some(7.5));
        assert_eq!(total(text, "plain_total"), Some(7.0));
        assert_eq!(total(text, "ops"), None);
    }
}
