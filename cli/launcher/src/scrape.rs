//! Counters of a process, as it serves them to Prometheus.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, ensure};

/// Generous timeout for a scrape.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// All metrics of the process that serves them at `address`.
///
/// # Errors
///
/// Fails if the request fails or the status is not 200.
pub fn metrics(address: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(address).with_context(|| format!("metrics {address}"))?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text).with_context(|| format!("metrics {address}"))?;
    ensure!(text.starts_with("HTTP/1.1 200 "), "metrics {address}: {text}");
    Ok(text)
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
        let text = "HTTP/1.1 200 OK\r\n\r\n# HELP ops_total Operations.\n# TYPE ops_total counter\n\
                    ops_total{op=\"read\"} 3\nops_total{op=\"a b\"} 4.5\nops_total_more 100\n\
                    plain_total 7\n";
        assert_eq!(total(text, "ops_total"), Some(7.5));
        assert_eq!(total(text, "plain_total"), Some(7.0));
        assert_eq!(total(text, "ops"), None);
    }
}
