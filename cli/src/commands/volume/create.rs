//! `tidewater volume create`.

use tidewater_proto::rpc;

use super::{DurabilityArg, VolumeView, check_size, show_settings, warn_of_few_hosts};
use crate::{
    commands::{
        Context,
        keys::KeyArgs,
        labels::LabelArgs,
        limits::LimitArgs,
        new_volume::{Keys, Wanted},
        repeat::RepeatFlag,
    },
    failure::Failure,
    units::ByteSize,
};

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("setting").multiple(true)))]
pub(crate) struct Args {
    /// Volume name; may contain "/"
    name: String,
    /// Volume size: a multiple of 4KiB, at most 64TiB
    #[arg(long)]
    size: ByteSize,
    /// Replicas per segment (default: the cluster's, usually 3)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// When writes are acknowledged
    #[arg(long, value_enum, default_value_t = DurabilityArg::Sync)]
    durability: DurabilityArg,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    labels: LabelArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    repeat: RepeatFlag,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let ByteSize(size_bytes) = args.size;
    check_size(size_bytes)?;
    let durability = rpc::Durability::from(args.durability);
    let limits = args.limits.changes();
    let secret = args.key.secret()?;
    let wanted = Wanted {
        size_bytes: Some(size_bytes),
        replicas: args.replicas,
        durability: Some(durability),
        keys: Keys::Given(secret.as_ref()),
        parent: None,
        limits: &limits,
        labels: args.labels.checked()?,
    };
    let create = async || {
        let request = rpc::CreateVolumeRequest {
            name: args.name.clone(),
            size_bytes,
            // With 0, the leader applies the cluster's default.
            replicas: args.replicas.unwrap_or_default(),
            durability: durability.into(),
            labels: wanted.labels.clone(),
        };
        let changes = limits.iter().filter(|change| change.value.is_some()).copied().collect();
        Ok(cluster.create_volume_with(request, changes, secret.as_ref()).await?)
    };
    let volume =
        args.repeat.ensure(async || wanted.find(cluster, &args.name).await, create).await?;
    warn_of_few_hosts(context, volume.item.replicas).await;
    args.limits.warn_of_idle_burst(&volume.item);
    let view = volume.map(|volume| VolumeView::from(&volume));
    context.output.one(&view)?;
    show_settings(context, view.item)
}
