//! The erasure-coding parts of `tidewater volume`: `set --erasure`, `encode`, `thaw` and the coding status.

use std::{
    str::FromStr,
    time::{Duration, Instant},
};

use serde::Serialize;
use tidewater_client::MetaError;
use tidewater_proto::{
    erasure::{CodingPolicy, Scheme},
    rpc,
};

use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{Item, Sizes, time},
    progress::Progress,
    units::Span,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// `--wait` times out after this long without progress.
const STALL_LIMIT: Duration = Duration::from_mins(5);
/// How long to wait for the primaries to report to a new meta leader.
const REPORT_LIMIT: Duration = Duration::from_secs(10);
/// Minimum `--cold-after`. With a shorter time, chunks would be erasure-coded between the writes of one burst.
const COLD_AFTER_MIN: Duration = Duration::from_secs(1);

/// The scheme that meta gives a volume of up to three replicas.
const DEFAULT_SCHEME: Scheme = Scheme { data: 4, parity: 2 };

/// The value of a flag that can also turn its setting off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OrOff<T>(Option<T>);

impl<T: FromStr> FromStr for OrOff<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        let is_off = ["off", "none", "never"].iter().any(|w| text.trim().eq_ignore_ascii_case(w));
        if is_off { Ok(Self(None)) } else { text.parse().map(|value| Self(Some(value))) }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct PolicyArgs {
    /// Store cold data as K data and M parity fragments, such as 4+2; "off" thaws the volume
    #[arg(long, value_name = "K+M", group = "setting")]
    erasure: Option<OrOff<Scheme>>,
    /// Erasure-code chunks after this long without a write; "never" codes only on request
    #[arg(long, value_name = "DURATION", group = "setting")]
    cold_after: Option<OrOff<Span>>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EncodeArgs {
    /// Volume name
    name: String,
    /// Set the volume's scheme first [default: its current scheme, or 4+2]
    #[arg(long, value_name = "K+M")]
    erasure: Option<Scheme>,
    /// Show progress and return when all data is coded
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ThawArgs {
    /// Volume name
    name: String,
    /// Show progress and return when all data is replicated and the fragments are released
    #[arg(long)]
    wait: bool,
}

/// The status of the named volume, or of all volumes that use erasure coding if `name` is empty.
async fn statuses(context: &Context, name: &str) -> Result<Vec<rpc::CodingStatus>, MetaError> {
    let request = rpc::ListCodingStatusRequest { volume: name.to_owned() };
    Ok(context.cluster.list_coding_status(request).await?.volumes)
}

async fn status(context: &Context, name: &str) -> Result<rpc::CodingStatus, MetaError> {
    Ok(statuses(context, name).await?.pop().unwrap_or_default())
}

/// Like [`status`], but gives the primaries time to report to a new leader.
pub(super) async fn reported_status(
    context: &Context,
    name: &str,
) -> Result<rpc::CodingStatus, MetaError> {
    let deadline = Instant::now() + REPORT_LIMIT.min(context.timeout);
    loop {
        let status = status(context, name).await?;
        if status.bases == 0 || status.unreported_segments == 0 || Instant::now() >= deadline {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`statuses`], without the volumes that have neither a policy nor coded data.
pub(super) async fn views(context: &Context, name: &str) -> Result<Vec<CodingView>, MetaError> {
    let all = statuses(context, name).await?.into_iter();
    Ok(all.filter(|s| s.policy.is_some() || s.bases > 0).map(CodingView::from).collect())
}

fn policy_of(status: &rpc::CodingStatus) -> Option<CodingPolicy> {
    CodingPolicy::try_from(status.policy?).ok()
}

impl PolicyArgs {
    pub(super) fn is_given(&self) -> bool {
        self.erasure.is_some() || self.cold_after.is_some()
    }

    /// Applies the flags to the current policy. A flag that is absent keeps its setting.
    fn merged(&self, current: Option<CodingPolicy>) -> Result<Option<CodingPolicy>, Failure> {
        let scheme = self.erasure.map_or(current.map(|policy| policy.scheme), |given| given.0);
        let cold_after = self.cold_after.and_then(|given| given.0);
        if let Some(span) = cold_after.filter(|span| span.0 < COLD_AFTER_MIN) {
            return Err(Failure::new(
                Code::Usage,
                format!("--cold-after {span} is below the 1s minimum"),
            )
            .hint("`tidewater volume encode` codes a volume at once"));
        }
        if scheme.is_none() && cold_after.is_some() {
            return Err(Failure::new(Code::Usage, "--cold-after needs an erasure scheme")
                .hint("add --erasure 4+2, or use `tidewater tier policy set` to move cold data to a slower tier"));
        }
        let cold_after_ms = match self.cold_after {
            Some(_) => cold_after.map(|span| span.0.as_millis().try_into().unwrap_or(u64::MAX)),
            None => current.and_then(|policy| policy.cold_after_ms),
        };
        Ok(scheme.map(|scheme| CodingPolicy { scheme, cold_after_ms }))
    }
}

/// A volume's replication factor and erasure policy, which constrain each other.
#[derive(Clone, Copy, Debug)]
struct Redundancy {
    replicas: u32,
    policy: Option<CodingPolicy>,
}

impl Redundancy {
    async fn of(context: &Context, name: &str) -> Result<Self, Failure> {
        let replicas = super::volume::get(context, name).await?.replicas;
        Ok(Self { replicas, policy: policy_of(&status(context, name).await?) })
    }

    /// How many more replicas the volume needs to survive as many losses as its erasure scheme does.
    fn shortfall(self) -> u32 {
        self.policy.map_or(0, |p| (u32::from(p.scheme.parity) + 1).saturating_sub(self.replicas))
    }

    /// Refuses a change that creates or widens a shortfall.
    fn check_change(self, wanted: Self, name: &str) -> Result<(), Failure> {
        let Some(CodingPolicy { scheme, .. }) =
            wanted.policy.filter(|_| wanted.shortfall() > self.shortfall())
        else {
            return Ok(());
        };
        let replicas = wanted.replicas;
        let needed = scheme.parity + 1;
        let weaker = match replicas {
            1 => "off".to_owned(),
            _ => format!("{}+{}", scheme.data, replicas - 1),
        };
        let message = format!(
            "{scheme} needs {needed} replicas, and volume {name:?} would have {replicas}: coded data is lost \
             with its replica set"
        );
        let set = format!("tidewater volume set {name} --replicas");
        Err(Failure::new(Code::Conflict, message).hint(format!(
            "run `{set} {needed} --erasure {scheme}` or `{set} {replicas} --erasure {weaker}`"
        )))
    }
}

#[derive(Clone, Copy)]
enum Setting {
    Replicas,
    Policy,
}

impl Setting {
    async fn store(self, context: &Context, name: &str, of: Redundancy) -> Result<(), MetaError> {
        let cluster = &context.cluster;
        let volume = name.to_owned();
        match self {
            Self::Replicas => {
                let request = rpc::SetReplicasRequest { volume, replicas: of.replicas };
                cluster.set_replicas(request).await.map(drop)
            }
            Self::Policy => {
                let policy = of.policy.map(Into::into);
                let request = rpc::SetErasurePolicyRequest { volume, policy };
                cluster.set_erasure_policy(request).await.map(drop)
            }
        }
    }
}

/// Changes a volume's replication factor and erasure policy. If the second change is refused, the first is undone.
pub(super) async fn set_redundancy(
    context: &Context,
    name: &str,
    replicas: Option<u32>,
    args: &PolicyArgs,
) -> Result<(), Failure> {
    let current = Redundancy::of(context, name).await?;
    let policy = args.merged(current.policy)?;
    let wanted = Redundancy { replicas: replicas.unwrap_or(current.replicas), policy };
    current.check_change(wanted, name)?;
    // Storing an empty policy would thaw the volume, so do that only for an explicit `--erasure off`.
    let sets_policy = args.erasure.is_some() || args.cold_after.is_some() && policy.is_some();
    let mut steps = [sets_policy.then_some(Setting::Policy), replicas.map(|_| Setting::Replicas)];
    // Meta requires at least `replicas - 1` parity fragments after each step, so lower the replica count first.
    if policy.is_some() && wanted.replicas < current.replicas {
        steps.reverse();
    }
    let mut stored: Option<Setting> = None;
    for step in steps.into_iter().flatten() {
        if let Err(error) = step.store(context, name, wanted).await {
            // Undo the first step, unless it started a thaw, which is irreversible, or the error is transient, in which
            // case the second step may have succeeded.
            if let Some(first) = stored.filter(|_| policy.is_some() && !error.is_transient())
                && let Err(undo) = first.store(context, name, current).await
            {
                eprintln!("warning: only part of the change to volume {name:?} was made: {undo}");
            }
            return Err(error.into());
        }
        stored = Some(step);
    }
    Ok(())
}

pub(super) async fn encode(context: &Context, args: EncodeArgs) -> Result<(), Failure> {
    let current = Redundancy::of(context, &args.name).await?;
    let before = status(context, &args.name).await?;
    if let Some(scheme) = args.erasure {
        let flags = PolicyArgs { erasure: Some(OrOff(Some(scheme))), cold_after: None };
        set_redundancy(context, &args.name, None, &flags).await?;
    } else {
        let default = CodingPolicy { scheme: DEFAULT_SCHEME, cold_after_ms: None };
        let wanted = Redundancy { policy: current.policy.or(Some(default)), ..current };
        current.check_change(wanted, &args.name)?;
    }
    let request = rpc::EncodeVolumeRequest { volume: args.name.clone() };
    let encoded = context.cluster.encode_volume(request).await;
    // If encoding is refused, restore the previous policy, unless that would thaw data that is already coded.
    if encoded.as_ref().is_err_and(|error| !error.is_transient())
        && args.erasure.is_some()
        && (current.policy.is_some() || before.bases == 0)
        && let Err(error) = Setting::Policy.store(context, &args.name, current).await
    {
        eprintln!("warning: volume {:?} keeps the new scheme: {error}", args.name);
    }
    let mut status = encoded?;
    if args.wait {
        status = wait(context, Task::Encode, status).await?;
    }
    context.output.one(&CodingView::from(status))
}

pub(super) async fn thaw(context: &Context, args: ThawArgs) -> Result<(), Failure> {
    let mut status =
        context.cluster.thaw_volume(rpc::ThawVolumeRequest { volume: args.name }).await?;
    if args.wait {
        status = wait(context, Task::Thaw, status).await?;
    }
    context.output.one(&CodingView::from(status))
}

#[derive(Clone, Copy)]
enum Task {
    Encode,
    Thaw,
}

impl Task {
    fn name(self) -> &'static str {
        match self {
            Self::Encode => "encoding",
            Self::Thaw => "thawing",
        }
    }

    /// The number of segments that have yet to finish.
    fn remaining(self, status: &rpc::CodingStatus) -> u32 {
        match self {
            Self::Encode => status.encoding_segments.max(status.changing_bases),
            Self::Thaw => status.thawing_segments,
        }
    }

    fn obstacle(self, status: &rpc::CodingStatus) -> Option<String> {
        match (self, status.unreadable_bases) {
            (Self::Encode, _) if !status.blocked.is_empty() => Some(status.blocked.clone()),
            (_, 0) => None,
            (_, count) => Some(format!("{count} bases have too few fragments to be read")),
        }
    }
}

/// Polls until the task has finished. Progress goes to standard error.
async fn wait(
    context: &Context,
    task: Task,
    mut current: rpc::CodingStatus,
) -> Result<rpc::CodingStatus, Failure> {
    let progress = Progress::start(task.name());
    let total = task.remaining(&current);
    let name = current.volume.clone();
    let cancelled = current.cancelled_revision;
    let hint = format!("{} continues; see `tidewater job list`", task.name());
    let work =
        |s: &rpc::CodingStatus| (task.remaining(s), s.bases, s.coded_bytes, s.fragment_bytes);
    let mut advanced = Instant::now();
    let mut has_warned = false;
    while task.remaining(&current) > 0 {
        progress.set(1.0 - f64::from(task.remaining(&current).min(total)) / f64::from(total));
        tokio::time::sleep(POLL_INTERVAL).await;
        let before = work(&current);
        let is_stalled = advanced.elapsed() >= STALL_LIMIT;
        current = match status(context, &name).await {
            Ok(status) => status,
            Err(error) if error.is_transient() && !is_stalled => continue,
            Err(error) => return Err(Failure::from(error).hint(hint)),
        };
        if current.cancelled_revision != cancelled {
            return Err(Failure::new(Code::Conflict, format!("{} was cancelled", task.name())));
        }
        let obstacle = task.obstacle(&current);
        if work(&current) != before {
            advanced = Instant::now();
        } else if is_stalled {
            let why = obstacle.as_deref().unwrap_or("`tidewater health` may show the cause");
            let message = format!("no progress for {}: {why}", Span(STALL_LIMIT));
            return Err(Failure::new(Code::TimedOut, message).hint(hint));
        } else if let Some(why) = obstacle.filter(|_| !has_warned) {
            eprintln!("waiting: {why}");
            has_warned = true;
        }
    }
    Ok(current)
}

/// The space that the coded data would take as replicas, less the space of its fragments.
pub(super) fn saved_bytes(status: &rpc::CodingStatus) -> u64 {
    (status.coded_bytes * u64::from(status.replicas)).saturating_sub(status.fragment_bytes)
}

/// A volume's erasure policy, coded space and progress.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CodingView {
    volume: String,
    scheme: Option<String>,
    cold_after_ms: Option<u64>,
    state: &'static str,
    /// Segments that have yet to finish encoding or thawing.
    pending_segments: u32,
    coded_bytes: u64,
    replicated_bytes: u64,
    fragment_bytes: u64,
    saved_bytes: u64,
    bases: u32,
    degraded_bases: u32,
    unreadable_bases: u32,
    rebuilding_fragments: u32,
    /// The time until which the planner keeps segments thawed for a peak.
    #[serde(skip_serializing_if = "Option::is_none")]
    thawed_until: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    blocked: String,
}

impl From<rpc::CodingStatus> for CodingView {
    fn from(status: rpc::CodingStatus) -> Self {
        let policy = policy_of(&status);
        let state = if status.thawing_segments > 0 {
            "thawing"
        } else if status.encoding_segments + status.changing_bases > 0 {
            "encoding"
        } else if status.bases > 0 {
            "coded"
        } else {
            "replicated"
        };
        Self {
            scheme: policy.map(|policy| policy.scheme.to_string()),
            cold_after_ms: policy.and_then(|policy| policy.cold_after_ms),
            state,
            pending_segments: status.encoding_segments + status.thawing_segments,
            coded_bytes: status.coded_bytes,
            replicated_bytes: status.replicated_bytes,
            fragment_bytes: status.fragment_bytes,
            saved_bytes: saved_bytes(&status),
            bases: status.bases,
            degraded_bases: status.degraded_bases,
            unreadable_bases: status.unreadable_bases,
            rebuilding_fragments: status.rebuilding_fragments,
            thawed_until: (status.thawed_until_ms > 0).then(|| time(status.thawed_until_ms)),
            blocked: status.blocked,
            volume: status.volume,
        }
    }
}

impl Item for CodingView {
    const KIND: &'static str = "VolumeCoding";
    const COLUMNS: &'static [&'static str] =
        &["VOLUME", "ERASURE", "CODED", "REPLICATED", "FRAGMENTS", "SAVED", "STATE"];

    fn name(&self) -> String {
        self.volume.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let policy = match (&self.scheme, self.cold_after_ms) {
            (None, _) => "off".to_owned(),
            (Some(scheme), None) => format!("{scheme} on request"),
            (Some(scheme), Some(ms)) => {
                format!("{scheme} after {}", Span(Duration::from_millis(ms)))
            }
        };
        let counts = [
            (self.pending_segments, "segments left"),
            (self.degraded_bases, "bases degraded"),
            (self.unreadable_bases, "bases unreadable"),
            (self.rebuilding_fragments, "fragments rebuilding"),
        ];
        let mut state = vec![self.state.to_owned()];
        state.extend(counts.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{n} {what}")));
        state
            .extend(self.thawed_until.iter().map(|time| format!("thawed for a peak until {time}")));
        state.extend((!self.blocked.is_empty()).then(|| format!("blocked: {}", self.blocked)));
        let bytes =
            [self.coded_bytes, self.replicated_bytes, self.fragment_bytes, self.saved_bytes];
        let mut cells = vec![self.name(), policy];
        cells.extend(bytes.map(|bytes| sizes.show(bytes)));
        cells.push(state.join(", "));
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(
        erasure: &str,
        cold_after: &str,
        current: Option<CodingPolicy>,
    ) -> Result<Option<CodingPolicy>, Code> {
        let erasure = (!erasure.is_empty()).then(|| erasure.parse().expect("a scheme"));
        let cold_after = (!cold_after.is_empty()).then(|| cold_after.parse().expect("a duration"));
        PolicyArgs { erasure, cold_after }.merged(current).map_err(|failure| failure.code)
    }

    #[test]
    fn only_a_growing_shortfall_of_replicas_is_refused() {
        let of = |(replicas, parity)| {
            let policy = CodingPolicy { scheme: Scheme { data: 4, parity }, cold_after_ms: None };
            Redundancy { replicas, policy: (parity > 0).then_some(policy) }
        };
        for (from, to, is_allowed) in [
            ((3, 0), (3, 2), true),
            ((3, 0), (3, 3), false),
            ((3, 2), (2, 2), false),
            ((3, 2), (2, 1), true),
            ((3, 2), (1, 0), true),
            ((1, 2), (1, 2), true),
            ((1, 2), (2, 2), true),
            ((2, 2), (1, 2), false),
        ] {
            assert_eq!(of(from).check_change(of(to), "v").is_ok(), is_allowed, "{from:?} {to:?}");
        }
    }

    #[test]
    fn an_absent_erasure_flag_keeps_its_setting() {
        let policy = |data, cold_after_ms| CodingPolicy {
            scheme: Scheme { data, parity: 2 },
            cold_after_ms,
        };
        let current = Some(policy(4, Some(5_000)));
        assert_eq!(merged("4+2", "", None), Ok(Some(policy(4, None))));
        assert_eq!(merged("2+2", "", current), Ok(Some(policy(2, Some(5_000)))));
        assert_eq!(merged("", "1m", current), Ok(Some(policy(4, Some(60_000)))));
        assert_eq!(merged("", "Never", current), Ok(Some(policy(4, None))));
        assert_eq!(merged("OFF", "", current), Ok(None));
        for (erasure, cold_after) in [("", "1m"), ("off", "1m"), ("4+2", "10ms")] {
            assert_eq!(merged(erasure, cold_after, None), Err(Code::Usage));
        }
    }
}
