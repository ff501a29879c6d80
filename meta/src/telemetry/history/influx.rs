//! InfluxDB: the line protocol for samples, and InfluxQL for reading them back.

use std::fmt::Write as _;

use serde::Deserialize;

use super::{
    Labels, Query, Series,
    external::{CLUSTER_LABEL, Http, HttpError, PREFIX},
    samples::Sample,
};

/// Characters that the line protocol cannot carry in every position of a tag, and their substitutes.
const SUBSTITUTES: [(&str, &str); 4] = [("%", "%25"), ("\\", "%5C"), ("\n", "%0A"), ("\r", "%0D")];

fn to_tag(value: &str) -> String {
    SUBSTITUTES.iter().fold(value.to_owned(), |text, (plain, coded)| text.replace(plain, coded))
}

fn from_tag(tag: &str) -> String {
    SUBSTITUTES.iter().rfold(tag.to_owned(), |text, (plain, coded)| text.replace(coded, plain))
}

pub(super) fn encode(cluster: &str, time_ms: u64, samples: &[Sample]) -> Vec<u8> {
    let mut lines = String::new();
    for Sample { metric, labels, value } in samples {
        let _ = write!(lines, "{PREFIX}{metric},{CLUSTER_LABEL}={cluster}");
        for (name, value) in labels.iter() {
            let tag = to_tag(value).replace(',', "\\,").replace('=', "\\=").replace(' ', "\\ ");
            let _ = write!(lines, ",{name}={tag}");
        }
        let _ = writeln!(lines, " value={value} {time_ms}");
    }
    lines.into_bytes()
}

pub(super) fn write(http: &Http, database: &str, body: &[u8]) -> Result<(), HttpError> {
    let query = [("db", database), ("precision", "ms")];
    let send = || Http::body(http.post("/write")?.query(&query).body(body.to_vec()));
    match send() {
        Err(HttpError { status: Some(404), .. }) => {
            let name = database.replace('\\', "\\\\").replace('"', "\\\"");
            run(http, database, &format!("CREATE DATABASE \"{name}\""))?;
            send().map(drop)
        }
        sent => sent.map(drop),
    }
}

#[derive(Deserialize)]
struct Reply {
    results: Vec<Statement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Statement {
    series: Vec<Row>,
    error: Option<String>,
    partial: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Row {
    tags: Labels,
    values: Vec<(u64, f64)>,
    partial: bool,
}

fn run(http: &Http, database: &str, statement: &str) -> Result<Vec<Row>, HttpError> {
    let request = http.post("/query")?.query(&[("db", database), ("epoch", "ms")]);
    let reply: Reply = Http::json(request.form(&[("q", statement)]))?;
    let result = reply.results.into_iter().next().unwrap_or_default();
    match result.error {
        // The first write creates the database.
        Some(error) if error.starts_with("database not found") => Ok(Vec::new()),
        Some(error) => Err(HttpError::new(None, &error)),
        None if result.partial || result.series.iter().any(|row| row.partial) => {
            Err(HttpError::new(None, "the result exceeds the server's max-row-limit"))
        }
        None => Ok(result.series),
    }
}

pub(super) fn query(
    http: &Http,
    database: &str,
    cluster: &str,
    query: &Query,
) -> Result<Vec<Series>, HttpError> {
    let Query { metric, labels, from_ms, to_ms, step_ms } = query;
    let mut statement = format!(
        "SELECT mean(\"value\") FROM \"{PREFIX}{metric}\" WHERE time >= {from_ms}ms AND time < {to_ms}ms"
    );
    let labels = labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    for (name, value) in labels.chain([(CLUSTER_LABEL, cluster)]) {
        let _ = write!(statement, " AND \"{name}\" = '{}'", to_tag(value).replace('\'', "\\'"));
    }
    let _ = write!(statement, " GROUP BY time({step_ms}ms), * fill(none)");
    let series = |row: Row| {
        let tags =
            row.tags.into_iter().filter(|(name, tag)| name != CLUSTER_LABEL && !tag.is_empty());
        Series {
            labels: tags.map(|(name, tag)| (name, from_tag(&tag))).collect(),
            points: row.values,
        }
    };
    Ok(run(http, database, &statement)?.into_iter().map(series).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tags_round_trip_without_backslashes_or_line_breaks(value in "[%25C0AD\\\\\n\r ,=]{0,12}") {
            let tag = to_tag(&value);
            prop_assert!(!tag.contains(['\\', '\n', '\r']));
            prop_assert_eq!(from_tag(&tag), value);
        }
    }
}
