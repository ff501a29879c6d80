//! `tidewater iscsi create` and `delete`.

use std::time::{Duration, Instant};

use tidewater_client::{MetaCode, MetaError};
use tidewater_iscsi::{HELPER_BYTES, Stamp};
use tidewater_proto::{
    iscsi,
    reason::Reason,
    rpc::{self, ProgramAction},
    shell::quoted,
    tls::{Identity, Role},
    units::counted,
};

use super::{TargetView, active_host, get, initiators, target_name};
use crate::{
    commands::{
        Context,
        failover::program,
        repeat::{Comparison, RepeatFlag},
    },
    failure::{Code, Failure, reason},
};

/// A disk that stays down is worse than one that moves often, so only a target that cannot start at all gives up.
const FAILOVERS_MAX: u32 = 100;
const STABLE_AFTER_MS: u64 = 60_000;
/// Every acknowledged write is durable, so fencing a host that is slow to stop loses nothing.
const STOP_TIMEOUT_MS: u64 = 10_000;
/// How long `delete` waits for the hosts to let go.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Target name, which becomes the end of its IQN
    #[arg(value_parser = target_name)]
    target: String,
    /// The volume that initiators see as LUN 0
    volume: String,
    /// Permit several initiators, because the disk has a cluster file system such as VMFS or CSV
    #[arg(long)]
    shared: bool,
    /// Serve an encrypted volume, although its data then crosses the network unencrypted
    #[arg(long)]
    allow_plaintext: bool,
    #[command(flatten)]
    repeat: RepeatFlag,
}

pub(super) async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let existing = async || {
        let Some((target, stamp)) = find(context, &args.target).await? else { return Ok(None) };
        let list = initiators::read(context, &args.target, stamp).await?;
        let mut comparison = Comparison::default();
        comparison.require("the volume", &target.volume, &args.volume);
        // `allow --shared` may have set the flag since.
        if args.shared {
            comparison.require_flag("sharing", list.is_shared, true);
        }
        comparison.finish(&format!("target {:?}", args.target)).map(|()| Some(target))
    };
    let target = args.repeat.ensure(existing, async || create_new(context, &args).await).await?;
    context.output.one(&target.map(|target| TargetView::from(&target)))
}

async fn find(context: &Context, name: &str) -> Result<Option<(rpc::IscsiTarget, Stamp)>, Failure> {
    match get(context, name).await {
        Err(failure) if failure.code == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

async fn create_new(context: &Context, args: &CreateArgs) -> Result<rpc::IscsiTarget, Failure> {
    let name = &args.target;
    if let Some((known, _)) = find(context, name).await? {
        let message = format!("target {name:?} already exists, for volume {:?}", known.volume);
        return Err(Failure::new(Code::Conflict, message).because(reason::EXISTS));
    }
    let volume = check_volume(context, args).await?;
    let program = iscsi::program(name);
    let programs = context.cluster.list_programs(rpc::Empty {}).await?.programs;
    if programs.iter().any(|other| other.name == program) {
        let message = format!("the target needs the program name {program:?}, which is taken");
        return Err(Failure::new(Code::Conflict, message).hint("choose another name"));
    }
    // Creating the access volume excludes a concurrent command for the same name.
    let created = create_helper(context, iscsi::access_volume(name), &volume).await;
    created.map_err(|error| match error.code {
        MetaCode::Exists => Failure::from(error).hint(format!(
            "an earlier command was interrupted; `tidewater iscsi delete {name}` removes what it left"
        )),
        _ => error.into(),
    })?;
    if let Err(failure) = define(context, args, &volume).await {
        // The meta nodes refuse this if the definition has taken effect after all.
        drop(delete_helpers(context, name).await);
        return Err(failure);
    }
    for warning in missing_grants(context, name, &volume).await {
        eprintln!("warning: {warning}");
    }
    Ok(get(context, name).await?.0)
}

async fn check_volume(context: &Context, args: &CreateArgs) -> Result<rpc::Volume, Failure> {
    let name = &args.volume;
    if iscsi::is_reserved(name) {
        let message = format!("volumes under {:?} belong to other targets", iscsi::RESERVED_PREFIX);
        return Err(Failure::new(Code::Usage, message));
    }
    let volume = context.cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await?;
    if !volume.master_id.is_empty() && !args.allow_plaintext {
        let message = format!(
            "volume {name:?} is encrypted, but iSCSI would send its data to the initiators unencrypted"
        );
        return Err(Failure::new(Code::Conflict, message).hint(
            "if you trust the storage network, add --allow-plaintext, and give each host the key",
        ));
    }
    Ok(volume)
}

async fn create_helper(
    context: &Context,
    name: String,
    disk: &rpc::Volume,
) -> Result<(), MetaError> {
    let request = rpc::CreateVolumeRequest {
        name,
        size_bytes: HELPER_BYTES,
        replicas: disk.replicas,
        durability: rpc::Durability::Sync.into(),
        ..Default::default()
    };
    context.cluster.create_volume(request).await.map(drop)
}

async fn define(context: &Context, args: &CreateArgs, volume: &rpc::Volume) -> Result<(), Failure> {
    let name = &args.target;
    create_helper(context, iscsi::state_volume(name), volume).await?;
    let listed = context.cluster.list_iscsi_targets(rpc::IscsiTargetsRequest::default()).await?;
    let stamp = Stamp { cluster_id: listed.cluster_id, volume_id: volume.id };
    initiators::change(context, name, stamp, |list| {
        list.is_shared = args.shared;
        Ok(())
    })
    .await?;
    let spec = rpc::ProgramSpec {
        name: iscsi::program(name),
        volumes: vec![volume.name.clone(), iscsi::state_volume(name)],
        stop_timeout_ms: STOP_TIMEOUT_MS,
        max_failovers: Some(FAILOVERS_MAX),
        stable_after_ms: STABLE_AFTER_MS,
        ..Default::default()
    };
    context.cluster.apply_program(spec).await?;
    Ok(())
}

/// Describes the grants that the hosts' certificates lack. Only a cluster that issues its certificates knows them.
async fn missing_grants(context: &Context, target: &str, volume: &rpc::Volume) -> Vec<String> {
    let listed = context.cluster.list_certificates(rpc::Empty {}).await.unwrap_or_default();
    let valid = listed.certificates.iter().filter(|certificate| certificate.state == "valid");
    let identities: Vec<_> = valid
        .filter_map(|own| Identity::from_uris(&own.name, own.uris.iter().map(String::as_str)).ok())
        .collect();
    let parent = volume.parent.rsplit_once('@').map(|(parent, _)| parent);
    grant_warnings(&identities, target, &volume.name, parent)
}

fn grant_warnings(
    identities: &[Identity],
    target: &str,
    volume: &str,
    parent: Option<&str>,
) -> Vec<String> {
    let is_host = |identity: &&Identity| {
        identity.role == Role::Program && identity.may_read(&iscsi::access_volume(target))
    };
    let hosts: Vec<_> = identities.iter().filter(is_host).collect();
    if hosts.is_empty() && !identities.is_empty() {
        return vec![format!(
            "no certificate grants the target; give each host one with \
             `tidewater cert issue NAME --role program --iscsi-target {target} --volume {}`",
            quoted(volume)
        )];
    }
    let mut warnings = Vec::new();
    for host in hosts {
        let mut lacks = |flag: &str, volume: &str| {
            let name = &host.name;
            let volume = quoted(volume);
            warnings.push(format!(
                "certificate {name:?} cannot serve the target without {flag} {volume}"
            ));
        };
        if !host.may_use(volume) {
            lacks("--volume", volume);
        }
        if let Some(parent) = parent.filter(|parent| !host.may_read(parent)) {
            lacks("--read-only-volume", parent);
        }
    }
    warnings
}

/// Also finishes the work of an interrupted `create` or `delete`.
pub(super) async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    match get(context, name).await {
        Ok((target, _)) => {
            let sessions = active_host(&target).map_or(0, |host| host.sessions.len());
            context.confirm(&format!(
                "Delete target {name} with its secrets, and end {}? Volume {} is kept.",
                counted(sessions, "session"),
                target.volume
            ))?;
            remove_program(context, iscsi::program(name)).await?;
            delete_helpers(context, name).await?;
        }
        Err(failure) if failure.code == Code::NotFound && delete_helpers(context, name).await? => {}
        Err(failure) => return Err(failure),
    }
    context.output.done()
}

async fn remove_program(context: &Context, name: String) -> Result<(), Failure> {
    let action = ProgramAction::Stop.into();
    let request = rpc::ControlProgramRequest { name: name.clone(), action, ..Default::default() };
    context.cluster.control_program(request).await?;
    program::await_stopped(context, &name, RELEASE_TIMEOUT).await?;
    let request = rpc::RemoveProgramRequest { name, instance: String::new() };
    let began = Instant::now();
    loop {
        match context.cluster.remove_program(request.clone()).await {
            // A host that has died is still being fenced.
            Err(error) if error.code == MetaCode::Conflict && began.elapsed() < RELEASE_TIMEOUT => {
            }
            removed => return Ok(removed.map(drop)?),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether a volume existed. The state volume comes first, because a defined target protects only that one.
async fn delete_helpers(context: &Context, target: &str) -> Result<bool, MetaError> {
    let mut has_found = false;
    for name in [iscsi::state_volume(target), iscsi::access_volume(target)] {
        match purge(context, &name).await {
            Err(error) if error.code == MetaCode::NotFound => {}
            purged => has_found = purged.map(|()| true)?,
        }
    }
    Ok(has_found)
}

/// Skips the trash, in which the secrets would stay readable.
async fn purge(context: &Context, name: &str) -> Result<(), MetaError> {
    let cluster = &context.cluster;
    let began = Instant::now();
    loop {
        let request = rpc::DeleteVolumeRequest { name: name.to_owned(), ..Default::default() };
        match cluster.delete_volume(request).await {
            Ok(volume) => {
                return cluster
                    .purge_volume(rpc::PurgeVolumeRequest { id: volume.id })
                    .await
                    .map(drop);
            }
            // The hosts detach when they notice that the target is gone. A dead host's attachment expires.
            Err(error) if error.reason == Reason::Attached && began.elapsed() < RELEASE_TIMEOUT => {
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_names_each_grant_that_a_host_lacks() {
        let program = |name, volume: &str| Identity::new(name, Role::Program, vec![volume.into()]);
        let warnings =
            |identities: &[Identity]| grant_warnings(identities, "vm", "vms/a", Some("base"));
        assert!(warnings(&[]).is_empty(), "a cluster without certificates");
        assert!(
            warnings(&[program("backup", "*")])[0].contains("--iscsi-target vm --volume vms/a")
        );
        let hosts = [program("a", "*"), program("b", "vms/*"), program("c", "base")];
        assert_eq!(
            warnings(&hosts.map(|host| host.with_iscsi_targets(&["*".into()]))),
            [
                r#"certificate "b" cannot serve the target without --read-only-volume base"#,
                r#"certificate "c" cannot serve the target without --volume vms/a"#,
            ]
        );
    }
}
