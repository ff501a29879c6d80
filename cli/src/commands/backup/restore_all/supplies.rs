//! Lists what a repository cannot bring back, and the operator must supply.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_backup::settings::Plan;
use tidewater_client::rpc;
use tidewater_proto::{
    shell::quoted,
    tls::{Identity, pki::Terms},
};

use super::steps::{Row, State};

pub(super) fn rows(contents: &rpc::SettingsContents, plan: &Plan) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut add =
        |kind, name: &str, detail: String| rows.push(Row::new(State::Manual, kind, name, detail));
    for volume in plan.groups.iter().flatten() {
        if volume.backup.manifest.source.keys.is_some() {
            add(
                "volume-key",
                &volume.name,
                "give its users the key or passphrase that it had".to_owned(),
            );
        }
    }
    for volume in contents.volumes.iter().filter(|volume| !volume.pinned_to.is_empty()) {
        let detail = format!(
            "was pinned to {} in the old cluster; `tidewater volume migrate` pins it again",
            volume.pinned_to
        );
        add("pin", &volume.name, detail);
    }
    let commands: BTreeSet<_> = contents.certificates.iter().filter_map(issue_command).collect();
    for (name, command) in commands {
        add("certificate", name, command);
    }
    let of_kind = |kind: &'static str| contents.settings.iter().filter(move |own| own.kind == kind);
    for program in of_kind("program") {
        let name = quoted(&program.name);
        let detail = format!(
            "comes back stopped; run `tidewater program install {name}` on its hosts, and then `tidewater program start {name}`"
        );
        add("program", &program.name, detail);
    }
    // One service serves all policies of a repository, so any of them can set it up.
    let repository_and_name = |policy: &rpc::Setting| {
        let settings: rpc::PolicySettings = serde_json::from_str(&policy.value).ok()?;
        (!settings.repository.is_empty()).then(|| (settings.repository, policy.name.clone()))
    };
    let policies: BTreeMap<_, _> = of_kind("policy").filter_map(repository_and_name).collect();
    for (repository, policy) in &policies {
        let detail = format!(
            "on one host, run `tidewater policy set {}` with this repository's --repo, key and credentials",
            quoted(policy)
        );
        add("backup-service", repository, detail);
    }
    let detail = "gateways, mounts, webhooks, monitoring, other backup schedules, and Kubernetes or Proxmox objects";
    add("hosts", "", format!("set up again, if you had any: {detail}"));
    rows
}

/// Returns the holder's name, and the command that gives it the same grants.
fn issue_command(certificate: &rpc::ListedCertificate) -> Option<(&str, String)> {
    let rpc::ListedCertificate { name, uris, hosts } = certificate;
    let identity = Identity::from_uris(name, uris.iter().map(String::as_str)).ok()?;
    let mut words = vec![identity.issue_command()];
    words.extend(hosts.iter().map(|host| format!("--host {}", quoted(host))));
    words.extend(Terms::from_uris(uris).is_final.then(|| "--no-renew".to_owned()));
    Some((name, format!("{} --out DIR", words.join(" "))))
}
