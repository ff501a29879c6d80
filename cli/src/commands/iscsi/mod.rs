//! `tidewater iscsi`: targets for hosts that cannot run Tidewater's client.

mod initiators;
mod lifecycle;
mod run;
mod view;

use tidewater_iscsi::Stamp;
use tidewater_proto::{iscsi, rpc};

pub(crate) use self::view::{TargetView, list};
use crate::{
    commands::Context,
    failure::{Code, Failure},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Define a target that has a volume as its disk; it admits nobody until `allow`
    Create(lifecycle::CreateArgs),
    /// Admit an initiator, or change its settings, and print its CHAP secret
    Allow(initiators::AllowArgs),
    /// Stop admitting an initiator, close its sessions and wait for its writes
    Deny(initiators::DenyArgs),
    /// List the targets
    List,
    /// Show a target with its hosts, initiators and sessions
    Show {
        /// Target name
        #[arg(value_parser = target_name)]
        target: String,
    },
    /// Delete a target with its secrets and reservations; the volume is kept
    Delete {
        /// Target name
        #[arg(value_parser = target_name)]
        target: String,
    },
    /// Serve targets on this host, until stopped; run it on at least two hosts
    Run(run::RunArgs),
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => lifecycle::create(context, args).await,
        Verb::Allow(args) => initiators::allow(context, args).await,
        Verb::Deny(args) => initiators::deny(context, args).await,
        Verb::List => context.output.list(&list(context).await?),
        Verb::Show { target } => view::show(context, &target).await,
        Verb::Delete { target } => lifecycle::delete(context, &target).await,
        Verb::Run(args) => run::run(context, args).await,
    }
}

fn target_name(text: &str) -> Result<String, String> {
    iscsi::is_name(text).then(|| text.to_owned()).ok_or_else(|| {
        format!(
            "use 1 to {} lower-case letters, digits, '-' or '.', starting with a letter or digit",
            iscsi::NAME_BYTES_MAX
        )
    })
}

/// A target, and the stamp that its helper volumes must have.
async fn get(context: &Context, name: &str) -> Result<(rpc::IscsiTarget, Stamp), Failure> {
    let request = rpc::IscsiTargetsRequest { name: name.to_owned() };
    let listed = context.cluster.list_iscsi_targets(request).await;
    let mut listed = listed.map_err(|error| match Failure::from(error) {
        // The message already names the command that lists the targets.
        failure if failure.code == Code::NotFound => Failure { hint: None, ..failure },
        failure => failure,
    })?;
    let target = listed.targets.pop().unwrap_or_default();
    let stamp = Stamp { cluster_id: listed.cluster_id, volume_id: target.volume_id };
    Ok((target, stamp))
}

/// The report of the host that is serving the target's current generation.
fn active_host(target: &rpc::IscsiTarget) -> Option<&rpc::IscsiHost> {
    let program = target.program.as_ref().filter(|program| !program.active_instance.is_empty())?;
    target.hosts.iter().find(|host| host.generation == program.generation)
}
