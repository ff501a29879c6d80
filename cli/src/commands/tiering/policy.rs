//! `tidewater tier policy`.

use clap::{ArgGroup, Subcommand};
use serde::Serialize;
use tidewater_proto::rpc;

use super::{TierArg, tier_name};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{Sizes, item},
    units::{ByteSize, Span},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Replace the policy of the cluster, a program or a volume. The most specific policy applies
    Set(SetArgs),
    /// Remove a policy, so that the next broader one applies
    Clear(ScopeArgs),
    /// List the policies
    List,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScopeArgs {
    /// The default for all volumes
    #[arg(long)]
    cluster: bool,
    /// The volumes that this program attaches
    #[arg(long, value_name = "NAME")]
    program: Option<String>,
    /// One volume
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("policy").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Place chunks by their heat
    #[arg(long, group = "policy", conflicts_with_all = ["pin", "off"])]
    auto: bool,
    /// Keep all chunks on this tier
    #[arg(long, value_name = "TIER", ignore_case = true, group = "policy")]
    pin: Option<TierArg>,
    /// Most data, before replication, on the fastest tier
    #[arg(long, value_name = "SIZE", group = "policy")]
    fast_quota: Option<ByteSize>,
    /// Move chunks to the slowest tier after this long without an access; see also `volume set --erasure`
    #[arg(long, value_name = "DURATION", group = "policy")]
    cold_after: Option<Span>,
    /// Promote chunks only after they are read, not when the order of earlier reads suggests them
    #[arg(long, group = "policy")]
    no_prediction: bool,
    /// With --cluster: track no heat, and move chunks only for drains
    #[arg(long, group = "policy")]
    off: bool,
    /// With --cluster: bytes per second that each idle shard may move [default: 128MiB]
    #[arg(long, value_name = "SIZE", group = "policy")]
    move_rate: Option<ByteSize>,
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let (scope, policy) = match verb {
        Verb::List => {
            let policies = context.cluster.list_tier_policies(rpc::Empty {}).await?.policies;
            return context.output.list(&policies.into_iter().map(view).collect::<Vec<_>>());
        }
        Verb::Clear(scope) => (scope, None),
        Verb::Set(args) => {
            let millis = |span: Span| span.0.as_millis().try_into().unwrap_or(u64::MAX);
            let policy = rpc::TierPolicy {
                pin: TierArg::or_unspecified(args.pin).into(),
                fast_quota_bytes: args.fast_quota.map(|size| size.0),
                cold_after_ms: args.cold_after.map(millis),
                off: args.off,
                no_prediction: args.no_prediction,
                move_bytes_per_second: args.move_rate.map(|size| size.0),
            };
            (args.scope, Some(policy))
        }
    };
    let scope = Some(rpc::TierScope { volume: scope.volume, program: scope.program });
    let request = rpc::SetTierPolicyRequest { scope: scope.clone(), policy, actor: actor() };
    context.cluster.set_tier_policy(request).await?;
    match policy {
        Some(_) => context.output.one(&view(rpc::ScopedTierPolicy { scope, policy })),
        None => context.output.done(),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PolicyView {
    mode: &'static str,
    pin: Option<String>,
    fast_quota_bytes: Option<u64>,
    cold_after_ms: Option<u64>,
    move_bytes_per_second: Option<u64>,
    no_prediction: bool,
}

impl PolicyView {
    pub(super) fn of(policy: Option<rpc::TierPolicy>) -> Self {
        let policy = policy.unwrap_or_default();
        let pin = (policy.pin() != rpc::Tier::Unspecified).then(|| tier_name(policy.pin()));
        let mode = match pin {
            _ if policy.off => "off",
            Some(_) => "pinned",
            None => "automatic",
        };
        let rpc::TierPolicy { fast_quota_bytes, cold_after_ms, move_bytes_per_second, .. } = policy;
        Self {
            mode,
            pin,
            fast_quota_bytes,
            cold_after_ms,
            move_bytes_per_second,
            no_prediction: policy.no_prediction,
        }
    }

    pub(super) fn text(&self, sizes: Sizes) -> String {
        let span = |ms| Span(std::time::Duration::from_millis(ms));
        let parts = [
            Some(
                self.pin.as_ref().map_or(self.mode.to_owned(), |tier| format!("pinned to {tier}")),
            ),
            self.fast_quota_bytes.map(|bytes| format!("fast quota {}", sizes.show(bytes))),
            self.cold_after_ms.map(|ms| format!("cold after {}", span(ms))),
            self.no_prediction.then(|| "no prediction".to_owned()),
            self.move_bytes_per_second.map(|rate| format!("move rate {}/s", sizes.show(rate))),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

#[derive(Serialize)]
struct ScopedView {
    scope: &'static str,
    name: Option<String>,
    #[serde(flatten)]
    policy: PolicyView,
}

fn view(entry: rpc::ScopedTierPolicy) -> ScopedView {
    let (scope, name) = match entry.scope.unwrap_or_default() {
        rpc::TierScope { volume: Some(name), .. } => ("volume", Some(name)),
        rpc::TierScope { program: Some(name), .. } => ("program", Some(name)),
        _ => ("cluster", None),
    };
    ScopedView { scope, name, policy: PolicyView::of(entry.policy) }
}

item! {
    "TierPolicy" for ScopedView, |self, sizes|
    name: self.name.clone().unwrap_or_else(|| self.scope.to_owned());
    "SCOPE" => self.scope,
    "NAME" => self.name.clone().unwrap_or_else(|| "-".to_owned()),
    "POLICY" => self.policy.text(sizes),
}
