//! The `Settings` gRPC service.

use std::collections::BTreeSet;

use prost::Message as _;
use serde_json::json;
use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::VolumeId,
    protection::Zone,
    rpc::{self, settings_server},
    tls::{Role, pki::Terms},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{access, certificates, limits, unary_service};
use crate::{
    consensus::{Consensus, Reply},
    health::settings::{Report, destinations},
    issuer::{now_seconds, published},
    reports::Clients,
    schedule::protection::groups,
    state::{
        ClusterState,
        command::Command,
        migration::Home,
        outcome::Rejected,
        settings::{self, Entry, Op, Subject, Value, key_prefix},
        standby::{Backup, Source},
    },
};

const TEXT_BYTES_MAX: usize = 768;

unary_service! {
    settings_server::Settings, settings_server::SettingsServer<Service>;
    get_settings(consensus; GetSettingsRequest) -> ClusterSettings;
    report_settings(consensus, clients; SettingsReport) -> Empty;
    list_restored(consensus; ListRestoredRequest) -> ListRestoredReply;
    record_restored_volume(consensus; RestoredVolume) -> Empty;
    restore_setting(consensus; RestoreSettingRequest) -> Empty;
    record_unrestored(consensus; Unrestored) -> Empty;
}

/// Shortens a client's text to one line for a finding.
fn printable(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}

async fn get_settings(
    consensus: &Consensus,
    request: rpc::GetSettingsRequest,
) -> Reply<rpc::ClusterSettings> {
    consensus.linearized().await?;
    let now_seconds = now_seconds(consensus);
    let view = consensus.view();
    let state = &view.state;
    let cluster = state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone();
    let index = view.applied.as_ref().map_or(0, |applied| applied.index);
    let volumes = list_volumes(state);
    let entries = settings::all(state);
    let certificates = list_certificates(state, now_seconds)?;
    let last_volume_id = state.last_volume_id();
    drop(view);

    let settings = entries.into_iter().map(encode).collect();
    let contents = rpc::SettingsContents { volumes, settings, certificates };
    // A volume that came and went since the last document may have a backup. Only a newer document shows that it was deleted.
    let fingerprint = xxh3_64_with_seed(&contents.encode_to_vec(), last_volume_id);
    Ok(rpc::ClusterSettings {
        cluster,
        index,
        taken_ms: consensus.wall_ms(),
        fingerprint,
        contents: (fingerprint != request.fingerprint).then_some(contents),
        last_volume_id,
    })
}

fn list_volumes(state: &ClusterState) -> Vec<rpc::ListedVolume> {
    let policies = state.policies.protection.rows.values();
    let of_policies = policies.flat_map(|policy| groups::of(state, policy, &state.covered(policy)));
    let programs = state.failover.programs.iter();
    let programs = programs.filter(|(name, row)| state.iscsi_target(name, row).is_none());
    let of_programs = programs.map(|(_, row)| row.volumes.clone());
    let grouped: BTreeSet<_> =
        of_policies.chain(of_programs).filter(|group| group.len() > 1).flatten().collect();
    let pin = |id: VolumeId| match state.migrations.homes.get(&id) {
        None => String::new(),
        Some(Home::Anywhere) => "its servers".to_owned(),
        Some(Home::Tier(tier)) => format!("tier {tier:?}").to_lowercase(),
        Some(Home::Servers(servers)) => {
            servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        }
    };
    let listed = settings::volumes(state).map(|row| rpc::ListedVolume {
        id: row.id.0,
        name: row.name.clone(),
        replicas: row.replicas.into(),
        is_standby: state.standby(row.id).is_some(),
        is_grouped: grouped.contains(&row.id),
        pinned_to: pin(row.id),
    });
    listed.collect()
}

fn list_certificates(state: &ClusterState, now_seconds: i64) -> Reply<Vec<rpc::ListedCertificate>> {
    let tables = &state.security.certificates;
    if !tables.has_issuer() {
        return Ok(Vec::new());
    }
    let lists = published(state)?;
    let valid = tables.rows().filter(|(line, row)| {
        let terms = Terms::from_uris(&row.uris);
        let is_of_host =
            terms.host.is_some() || (row.role() == Some(Role::Server) && !row.users.is_empty());
        !is_of_host
            && terms.login_of.is_none()
            && certificates::describe(*line, row, &lists, now_seconds).state == "valid"
    });
    let listed = valid.map(|(_, row)| rpc::ListedCertificate {
        name: row.name.clone(),
        uris: row.uris.clone(),
        hosts: row.hosts.clone(),
    });
    Ok(listed.collect())
}

fn encode(Entry { name, volumes, value }: Entry) -> rpc::Setting {
    let tagged = json!(value);
    rpc::Setting {
        kind: tagged["kind"].as_str().unwrap_or_default().to_owned(),
        name,
        volumes: volumes.into_iter().map(|id| id.0).collect(),
        value: tagged["value"].to_string(),
    }
}

/// Parses a setting, and makes the checks that the handler of its ordinary request would make.
fn decode(kind: &str, text: &str) -> Result<Value, Rejected> {
    let parsed = serde_json::from_str(text).and_then(|value: serde_json::Value| {
        serde_json::from_value(json!({ "kind": kind, "value": value }))
    });
    let value = parsed.map_err(|cause| {
        Rejected::invalid(format!("this release cannot read the setting {kind:?}: {cause}"))
    })?;
    match &value {
        Value::Policy(settings) => {
            Zone::named(&settings.time_zone).map_err(Rejected::invalid)?;
        }
        Value::VolumeLabels(own) => drop(super::labels::checked(own.clone())?),
        Value::VolumeLimits(own) => {
            let changes = own.changes().into_iter();
            let changes =
                changes.map(|(own, value)| rpc::LimitChange { setting: own.into(), value });
            limits::checked(&changes.collect::<Vec<_>>())?;
        }
        _ => {}
    }
    Ok(value)
}

async fn report_settings(
    consensus: &Consensus,
    clients: &Clients,
    rpc::SettingsReport { location, failure }: rpc::SettingsReport,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    let report = match access::program().filter(|program| !program.reads_settings) {
        Some(program) => Report::NotGranted(program.as_ref().clone()),
        None if failure.is_empty() => Report::Current,
        None => Report::Failed(printable(&failure)),
    };
    if destinations(&consensus.view().state).contains_key(location.as_str()) {
        clients.settings().record(location, report, consensus.now());
    }
    Ok(rpc::Empty {})
}

async fn list_restored(
    consensus: &Consensus,
    request: rpc::ListRestoredRequest,
) -> Reply<rpc::ListRestoredReply> {
    consensus.linearized().await?;
    let view = consensus.view();
    // This is a restore's first request, so the restore fails before it has copied any data.
    view.state.check_level(RELEASE_0_5)?;
    let tables = &view.state.policies.restored;
    let prefix = key_prefix(&request.cluster);
    let volumes = tables.volumes.iter().filter(|(key, _)| key.starts_with(&prefix));
    let settings = tables.settings.iter().filter(|(key, _)| key.starts_with(&prefix));
    let describe = |Subject { kind, name, volumes }| rpc::Setting {
        kind,
        name,
        volumes,
        value: String::new(),
    };
    Ok(rpc::ListRestoredReply {
        volumes: volumes.map(|(_, row)| (row.source, row.local.0)).collect(),
        settings: settings.map(|(_, subject)| describe(subject.clone())).collect(),
    })
}

async fn record_restored_volume(
    consensus: &Consensus,
    request: rpc::RestoredVolume,
) -> Reply<rpc::Empty> {
    let rpc::StandbySource { cluster, volume_id, volume } = request.source.unwrap_or_default();
    let rpc::StandbyBackup { id, snapshot_id, snapshot_ms, group, lineage, .. } =
        request.backup.unwrap_or_default();
    let op = Op::RecordVolume {
        volume: VolumeId(request.volume),
        source: Source { cluster, volume_id, volume },
        backup: Backup { id, snapshot_id, snapshot_ms, group, lineage },
    };
    consensus.execute(Command::Settings(op)).await
}

async fn restore_setting(
    consensus: &Consensus,
    rpc::RestoreSettingRequest { cluster, setting }: rpc::RestoreSettingRequest,
) -> Reply<rpc::Empty> {
    let rpc::Setting { kind, name, volumes, value } = setting.unwrap_or_default();
    let value = decode(&kind, &value)?;
    let subject = Subject { kind, name, volumes };
    consensus.execute(Command::Settings(Op::Apply { cluster, subject, value })).await
}

async fn record_unrestored(
    consensus: &Consensus,
    rpc::Unrestored { cluster, steps }: rpc::Unrestored,
) -> Reply<rpc::Empty> {
    let op = Op::RecordUnrestored { cluster, steps: printable(&steps) };
    consensus.execute(Command::Settings(op)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repositories hold these texts, so every later release must read them.
    #[test]
    fn stored_settings_stay_readable_and_invalid_ones_are_refused() {
        let tiering = r#"{"pin":"nvme"}"#;
        let slo = r#"{"p99_us":1000,"iops":null,"bytes_per_second":null}"#;
        let program = r#"{"paused":true,"definition":{"volumes":[],"tcp_ports":["sql"],"udp_ports":[],
            "policy":{"dead_after_ms":3000,"stop_timeout_ms":1000,"max_failovers":3,"stable_after_ms":1000}}}"#;
        for (kind, text) in [
            ("default-replicas", "2"),
            ("planner", r#"{"mode":"approve"}"#),
            ("tiering", tiering),
            ("program", program),
            ("program-slo", slo),
            ("program-tiering", tiering),
            ("policy", r#"{"prefixes":["a/"],"every_ms":60000,"keep":{"last":3}}"#),
            ("volume-policy", r#""gold""#),
            ("volume-snapshot-schedule", r#"{"every_ms":1000,"keep":2}"#),
            ("volume-backup-interval-ms", "60000"),
            ("volume-slo", slo),
            ("volume-tiering", tiering),
            ("volume-erasure", r#"{"scheme":{"data":4,"parity":2},"cold_after_ms":null}"#),
            ("volume-limits", r#"{"weight":200}"#),
            ("quota-bytes", "1024"),
            ("overcommit-permille", "1500"),
        ] {
            let value = decode(kind, text).unwrap();
            let stored =
                encode(Entry { name: String::new(), volumes: Vec::new(), value: value.clone() });
            assert_eq!((stored.kind.as_str(), decode(kind, &stored.value)), (kind, Ok(value)));
        }
        for (kind, text) in [
            ("delete-volume", "{}"),
            ("quota-bytes", "{"),
            ("volume-limits", r#"{"weight":0}"#),
            ("policy", r#"{"time_zone":"Mars/Olympus"}"#),
        ] {
            assert!(decode(kind, text).is_err(), "{kind} {text}");
        }
    }
}
