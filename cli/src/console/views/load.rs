//! Present, past and forecast load. A value that is not known is null.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::{Value, json};
use tidewater_client::Cluster;
use tidewater_proto::{
    meta_client::RESPONSE_BYTES_MAX,
    rpc::{self, telemetry_client::TelemetryClient},
};

use super::Parameters;
use crate::failure::Failure;

const RANGE_DEFAULT_MS: u64 = 900_000;
/// The JSON name of each series, and its metric without the scope.
const SERIES: [(&str, &str); 6] = [
    ("readIops", "read_iops"),
    ("writeIops", "write_iops"),
    ("readBytesPerSecond", "read_bytes_per_second"),
    ("writeBytesPerSecond", "write_bytes_per_second"),
    ("p99Seconds", "p99_seconds"),
    ("throttledRatio", "throttled_ratio"),
];

/// The kind of object whose load is requested.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Scope {
    #[default]
    Cluster,
    Server,
    Volume,
    Program,
}

pub(super) fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

pub(super) fn present(row: &rpc::LoadRow) -> Value {
    json!({
        "iops": row.reads + row.writes,
        "bytesPerSecond": row.read_bytes + row.write_bytes,
        "p99Seconds": row.p99_us.map(seconds),
        "throttledRatio": row.throttled,
        "affinity": row.affinity,
        "cpuCores": row.resources.map(|used| used.cpu_cores),
        "memoryBytes": row.resources.map(|used| used.memory_bytes),
    })
}

/// The metrics' prefix, and the labels that select the object.
async fn select(
    cluster: &Cluster,
    parameters: &Parameters,
) -> Result<(&'static str, HashMap<String, String>), Failure> {
    let (prefix, label, value) = match parameters.scope {
        Scope::Cluster => return Ok(("cluster", HashMap::new())),
        Scope::Server => ("server", "server", parameters.name()?),
        Scope::Program => ("program", "program", parameters.name()?),
        // The id follows a volume through a rename, and excludes an earlier volume of the same name.
        Scope::Volume => {
            let request = rpc::GetVolumeRequest { name: parameters.name()? };
            ("volume", "volume_id", cluster.get_volume(request).await?.id.to_string())
        }
    };
    Ok((prefix, HashMap::from([(label.to_owned(), value)])))
}

/// Returns each series as pairs of a step's start and its mean. Steps without samples are left out.
pub(super) async fn history(cluster: &Cluster, parameters: &Parameters) -> Result<Value, Failure> {
    let (prefix, labels) = select(cluster, parameters).await?;
    let range_ms = if parameters.range_ms == 0 { RANGE_DEFAULT_MS } else { parameters.range_ms };
    let mut document = json!({});
    for (name, metric) in SERIES {
        if metric == "throttled_ratio" && !matches!(parameters.scope, Scope::Volume) {
            continue;
        }
        let request = rpc::MetricsQuery {
            metric: format!("{prefix}_{metric}"),
            labels: labels.clone(),
            to_ms: parameters.until_ms,
            range_ms,
            step_ms: parameters.step_ms,
        };
        let query = cluster.call_service(request, |channel, request| async move {
            TelemetryClient::new(channel)
                .max_decoding_message_size(RESPONSE_BYTES_MAX)
                .query_metrics(request)
                .await
        });
        let reply = query.await?;
        let series = reply.series.into_iter();
        let points: BTreeMap<_, _> =
            series.flat_map(|series| series.times_ms.into_iter().zip(series.values)).collect();
        document[name] = json!(Vec::from_iter(points));
        document["stepMs"] = reply.step_ms.into();
    }
    Ok(document)
}

pub(super) fn outlook(outlook: &rpc::ClusterOutlook) -> Value {
    // JSON has no NaN, so an unknown cell becomes null.
    let server = |row: &rpc::ServerHeat| json!({ "server": row.server, "measured": row.measured, "forecast": row.forecast });
    json!({
        "timeMs": outlook.time_ms,
        "columnMs": outlook.column_ms,
        "stepMs": outlook.step_ms,
        "historyError": outlook.history_error,
        "servers": outlook.servers.iter().map(server).collect::<Value>(),
    })
}
