//! Policies and limits, with their settings as the values of the forms that edit them.

use std::time::Duration;

use serde_json::{Value, json};
use tidewater_client::Cluster;
use tidewater_proto::rpc::{self, LimitSetting};

use crate::failure::Failure;
use crate::units::{ByteSize, Span};

/// All policies, or those that cover `volume`.
pub(super) async fn policies(cluster: &Cluster, volume: Option<String>) -> Result<Value, Failure> {
    let request = rpc::ListPoliciesRequest { volume: volume.unwrap_or_default() };
    let rows = cluster.list_policies(request).await?.policies.into_iter().map(|policy| {
        json!({
            "name": policy.name,
            "revision": policy.revision,
            "volumes": policy.covered_volumes,
            "missingVolumes": policy.missing_volumes,
            "nextMs": policy.next_ms,
            "form": policy_form(&policy.settings.unwrap_or_default()),
        })
    });
    Ok(json!({ "items": rows.collect::<Value>() }))
}

fn policy_form(settings: &rpc::PolicySettings) -> Value {
    let schedule = if settings.at_minutes.is_empty() {
        Span(Duration::from_millis(settings.every_ms)).to_string()
    } else {
        let times = settings.at_minutes.iter().map(|at| format!("{:02}:{:02}", at / 60, at % 60));
        times.collect::<Vec<_>>().join(", ")
    };
    // Append `*`, so that the empty prefix, which matches every volume, does not appear as a blank line.
    let patterns = |prefixes: &[String]| {
        prefixes.iter().map(|prefix| format!("{prefix}*")).collect::<Vec<_>>().join("\n")
    };
    let mut form = json!({
        "volume": settings.volumes.join("\n"),
        "prefix": patterns(&settings.prefixes),
        "group": patterns(&settings.groups),
        "together": if settings.together { "on" } else { "" },
        "schedule": schedule,
        "time-zone": settings.time_zone,
        "repo": settings.repository,
    });
    for (prefix, rules) in [("keep", settings.keep), ("backup-keep", settings.backup_keep)] {
        let rpc::KeepRules { last, hourly, daily, weekly, monthly } = rules.unwrap_or_default();
        let counts = [
            ("last", last),
            ("hourly", hourly),
            ("daily", daily),
            ("weekly", weekly),
            ("monthly", monthly),
        ];
        for (period, count) in counts.into_iter().filter(|&(_, count)| count > 0) {
            form[format!("{prefix}-{period}")] = count.to_string().into();
        }
    }
    form
}

/// Formats each limit as a rate, a duration or a plain value, choosing the first form that parses back to the stored value.
pub(super) fn limits(limits: &rpc::VolumeLimits) -> Value {
    let field = |&setting: &LimitSetting| {
        let stored = limits.get(setting)?;
        let row = setting.definition();
        let spellings = [
            format!("{}/s", ByteSize(stored)),
            Span(Duration::from_millis(stored)).to_string(),
            row.kind.decode(stored).to_string(),
        ];
        let is_exact =
            |text: &String| setting.parse(text).is_ok_and(|read| read.value == Some(stored));
        let text = spellings.into_iter().find(is_exact)?;
        Some((row.flag, text))
    };
    LimitSetting::ALL.iter().filter_map(field).collect()
}
