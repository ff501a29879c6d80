//! `tidewater quota`: caps on the provisioned size of volumes.

use clap::{Subcommand, builder::NonEmptyStringValueParser};
use serde::Serialize;
use tidewater_proto::rpc;

use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::item,
    units::ByteSize,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Set the quota of a name prefix or of the cluster
    Set {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        cap: Cap,
    },
    /// List the quotas and their use
    List,
    /// Remove a quota
    Clear {
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Scope {
    /// Start of the volume names, such as prod/
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// The whole cluster
    #[arg(long)]
    cluster: bool,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Cap {
    /// For a prefix: the total size of its volumes, before replication
    #[arg(long, conflicts_with = "cluster")]
    size: Option<ByteSize>,
    /// For the cluster: the total size of all replicas, as a multiple of its capacity
    #[arg(long, value_name = "FACTOR", conflicts_with = "prefix")]
    overcommit: Option<f64>,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Set { scope, cap: Cap { size, overcommit } } => {
            let prefix = scope.prefix.clone().unwrap_or_default();
            let limit_bytes = size.map(|size| size.0);
            let request = rpc::SetQuotaRequest { prefix, limit_bytes, overcommit };
            context.cluster.set_quota(request).await?;
            let quota = find(context, &scope).await?;
            if quota.provisioned_bytes > quota.limit_bytes {
                eprintln!(
                    "note: the quota is already exceeded; its volumes keep working, but cannot grow"
                );
            }
            context.output.one(&quota)
        }
        Verb::List => context.output.list(&list(context).await?),
        Verb::Clear { scope } => {
            let prefix = find(context, &scope).await?.prefix.unwrap_or_default();
            context
                .cluster
                .set_quota(rpc::SetQuotaRequest { prefix, ..Default::default() })
                .await?;
            context.output.done()
        }
    }
}

async fn list(context: &Context) -> Result<Vec<QuotaView>, Failure> {
    let quotas = context.cluster.list_quotas(rpc::Empty {}).await?.quotas;
    Ok(quotas.into_iter().map(QuotaView::new).collect())
}

async fn find(context: &Context, scope: &Scope) -> Result<QuotaView, Failure> {
    list(context).await?.into_iter().find(|quota| quota.prefix == scope.prefix).ok_or_else(|| {
        let message = match &scope.prefix {
            Some(prefix) => format!("prefix {prefix:?} has no quota"),
            None => "the cluster has no quota".to_owned(),
        };
        Failure::new(Code::NotFound, message).hint("`tidewater quota list` shows the quotas")
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct QuotaView {
    /// Absent for the cluster's quota.
    prefix: Option<String>,
    volumes: u64,
    provisioned_bytes: u64,
    limit_bytes: u64,
    overcommit: Option<f64>,
}

impl QuotaView {
    fn new(quota: rpc::Quota) -> Self {
        let rpc::Quota { prefix, volumes, provisioned_bytes, limit_bytes, overcommit } = quota;
        let prefix = (!prefix.is_empty()).then_some(prefix);
        Self { prefix, volumes, provisioned_bytes, limit_bytes, overcommit }
    }
}

item! {
    "Quota" for QuotaView, |self, sizes|
    name: self.prefix.as_deref().unwrap_or("(cluster)");
    let percent =
        (u128::from(self.provisioned_bytes) * 100).checked_div(self.limit_bytes.into());
    "PREFIX" => self.name(),
    "VOLUMES" => self.volumes,
    "PROVISIONED" => sizes.show(self.provisioned_bytes),
    "LIMIT" => sizes.show(self.limit_bytes),
    "USE" => percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%")),
    "OVERCOMMIT" => self.overcommit.map_or_else(|| "-".to_owned(), |factor| factor.to_string()),
}
