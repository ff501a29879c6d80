//! `tidewater volume rename`.

use tidewater_client::Reason;
use tidewater_proto::rpc;

use crate::{
    commands::{ConfirmArgs, Context, attach, policy},
    failure::Failure,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume name
    name: String,
    /// New name
    to: String,
    /// Rename the volume even if it is attached, or leaves a policy or a backup schedule
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Args { name, to, force, confirmation } = args;
    let cluster = &context.cluster;
    let volume_id = super::get(context, &name).await?.id;
    let policies = policy::covering(cluster, &name).await;
    let resumed = policy::resumed_by_rename(cluster, &name, &to).await?;
    if let Some(policy) = resumed.difference(&policies).next() {
        let question = format!(
            "Policy {policy} will cover the volume again, and expire its older copies by the current rules. Rename {name}?"
        );
        confirmation.confirm(&question, &name)?;
    }
    if !force {
        attach::await_release(cluster, &name, |_| true).await;
    }
    match cluster.rename_volume(rpc::RenameVolumeRequest { name, to, volume_id, force }).await {
        Err(error) if error.reason == Reason::HarmfulRename => Err(Failure::from(error).hint(
            "first stop any holder, and let the policy or backup schedule cover the new name; --force renames the volume regardless",
        )),
        renamed => super::show(context, &renamed?),
    }
}
