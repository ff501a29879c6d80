//! `tidewater segment force`: continues blocked segments from one replica, and reports what may be lost.

use serde::Serialize;
use tidewater_meta::findings::Finding;
use tidewater_proto::{
    meta_client::MetaError,
    rpc::{self, ForceAction},
};

use super::{SegmentView, actor};
use crate::{
    commands::{ConfirmArgs, Context, ServerArg, volume},
    failure::{Code, Failure},
    output::{Item, Sizes, escaped, item, or_dash},
};

/// The most segments that the leader accepts in one call.
const BATCH: usize = 256;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume name; without an index, every blocked segment of the volume is forced
    #[arg(required_unless_present = "server")]
    volume: Option<String>,
    /// Segment index
    #[arg(requires = "keep", conflicts_with = "server")]
    index: Option<u32>,
    /// Force the blocked segments that wait for this lost host or chunkserver; without a volume, confirm with the same name or id
    #[arg(long)]
    server: Option<ServerArg>,
    /// Host or chunkserver whose replica is kept, such as s2 (default: each segment's best member that is up)
    #[arg(long)]
    keep: Option<ServerArg>,
    /// Reason to record in the audit log
    #[arg(long, required_unless_present = "dry_run")]
    reason: Option<String>,
    /// Accept the loss of writes held only by the other replicas
    #[arg(long, required_unless_present = "dry_run")]
    accept_data_loss: bool,
    /// Allow keeping a partly lost replica if no other member remains
    #[arg(long)]
    damaged: bool,
    /// Show what would be kept and lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let lost = ServerArg::resolve_given(context, args.server.as_ref()).await?;
    let kept = ServerArg::resolve_given(context, args.keep.as_ref()).await?;
    // In the request, 0 stands for any server.
    if [lost, kept].contains(&Some(0)) {
        return Err(Failure::new(Code::NotFound, "there is no server s0")
            .hint("`tidewater node list` shows the servers"));
    }
    if lost.is_some() && lost == kept {
        return Err(Failure::new(Code::Usage, "--server and --keep name the same chunkserver")
            .hint("--server names the lost chunkserver, and --keep a surviving one"));
    }
    // From here on, the id names the volume, even if its name passes to another.
    let volume = match &args.volume {
        Some(name) => volume::get(context, name).await?.id,
        None => 0,
    };
    let selection = rpc::PlanForceRequest {
        volume,
        index: args.index,
        lost_server: lost.unwrap_or(0),
        keep_server: kept.unwrap_or(0),
        damaged: args.damaged,
        ..Default::default()
    };
    let result = match args.index {
        Some(index) => force_one(context, &args, selection, index).await,
        None => force_blocked(context, &args, selection).await,
    };
    if let (Ok(()), Some(name)) = (&result, &args.volume) {
        warn_of_other_outages(context, name, volume).await;
    }
    result
}

/// Warns of data that stays unavailable after this volume is forced: its ancestors' segments, and erasure-coded data.
async fn warn_of_other_outages(context: &Context, name: &str, id: u64) {
    let request = rpc::ListVolumeHealthRequest { volume: name.to_owned() };
    // The command has succeeded, whatever becomes of this call.
    let health = context.cluster.list_volume_health(request).await.unwrap_or_default();
    let own = health.volumes.iter().filter(|volume| volume.id == id);
    for group in own.flat_map(|volume| &volume.groups) {
        let remains = |finding: &&rpc::Finding| match Finding::from_code(&group.code) {
            Some(Finding::SegmentInactive) => {
                finding.subject.rsplit_once('#').is_some_and(|(owner, _)| owner != name)
            }
            Some(Finding::BaseUnreadable) => true,
            _ => false,
        };
        if let Some(rpc::Finding { subject, message }) = group.findings.iter().find(remains) {
            let warning =
                format!("{name} also needs data of {subject}, which stays unavailable: {message}");
            eprintln!("warning: {}", escaped(&warning));
        }
    }
}

async fn plan(
    context: &Context,
    mut selection: rpc::PlanForceRequest,
) -> Result<Vec<ForcedView>, MetaError> {
    let mut planned = Vec::new();
    loop {
        let page = context.cluster.plan_force(selection).await?;
        planned.extend(page.segments.into_iter().map(ForcedView::from));
        let Some(last) = planned.last().filter(|_| page.more) else { return Ok(planned) };
        selection.first_volume = last.segment.volume;
        selection.first_index = last.segment.index + 1;
    }
}

fn request(args: &Args, segments: Vec<rpc::ForceOrder>) -> rpc::ForceSegmentsRequest {
    rpc::ForceSegmentsRequest {
        segments,
        actor: actor(),
        reason: args.reason.clone().unwrap_or_default(),
        damaged: args.damaged,
        only_blocked: args.index.is_none(),
    }
}

async fn force_one(
    context: &Context,
    args: &Args,
    selection: rpc::PlanForceRequest,
    index: u32,
) -> Result<(), Failure> {
    let planned = plan(context, selection).await?.pop();
    if let Some(planned) = planned.as_ref().filter(|_| args.dry_run) {
        context.one_with_hosts(&OneView(planned)).await?;
        return check_refusals(std::slice::from_ref(planned));
    }
    let name = args.volume.as_deref().unwrap_or_default();
    let rpc::PlanForceRequest { volume, keep_server, .. } = selection;
    let change = match planned.as_ref().map(|planned| planned.action) {
        Some(Action::RetireDiverged) => {
            format!("Delete the diverged replicas of {name} segment {index}?")
        }
        _ => format!("Keep only the replica of {name} segment {index} on s{keep_server}?"),
    };
    let loss = match planned.as_ref().map(|planned| (planned.loss, &planned.detail)) {
        Some((Some(Loss::None), why)) => format!("Nothing is lost: {why}."),
        Some((Some(Loss::Possible), why)) => format!("Writes may be lost: {why}."),
        _ => "Writes it lacks will be lost.".to_owned(),
    };
    args.confirmation.confirm(&format!("{change} {loss}"), name)?;

    let request = request(args, vec![rpc::ForceOrder { volume, index, keep_server }]);
    let outcome = context.cluster.force_segments(request).await?.segments.pop().unwrap_or_default();
    context.one_with_hosts(&OneView(&ForcedView::from(outcome).after(planned.as_ref()))).await
}

async fn force_blocked(
    context: &Context,
    args: &Args,
    selection: rpc::PlanForceRequest,
) -> Result<(), Failure> {
    let planned = plan(context, selection).await?;
    if planned.is_empty() {
        eprintln!("note: none of the selected segments is blocked");
    }
    if args.dry_run || planned.iter().all(ForcedView::is_refused) {
        context.list_with_hosts(&planned).await?;
        return check_refusals(&planned);
    }
    let (mut results, possible): (Vec<_>, Vec<_>) =
        planned.into_iter().partition(ForcedView::is_refused);
    confirm_many(args, &possible)?;
    let mut failure = None;
    for batch in possible.chunks(BATCH) {
        let orders = batch.iter().map(ForcedView::order).collect();
        match context.cluster.force_segments(request(args, orders)).await {
            Ok(reply) => results.extend(reply.segments.into_iter().map(|outcome| {
                let done = ForcedView::from(outcome);
                let planned = batch.iter().find(|planned| planned.key() == done.key());
                done.after(planned)
            })),
            Err(error) => {
                failure = Some(Failure::from(error));
                break;
            }
        }
    }
    // A second run skips the finished segments, so their losses must be reported even after an error.
    results.sort_by_key(ForcedView::key);
    context.list_with_hosts(&results).await?;
    match failure {
        Some(failure) => Err(failure.hint("repeat the command to force the remaining segments")),
        None => check_refusals(&results),
    }
}

fn confirm_many(args: &Args, planned: &[ForcedView]) -> Result<(), Failure> {
    let loss = match planned.iter().filter(|view| view.loss == Some(Loss::Possible)).count() {
        0 => "Nothing is lost.".to_owned(),
        risky => format!("Writes may be lost in {risky} of them, which --dry-run lists."),
    };
    let question = |scope: String| {
        format!(
            "Keep only one replica of each blocked segment {scope} ({} in all)? {loss}",
            planned.len()
        )
    };
    if let Some(name) = &args.volume {
        return args.confirmation.confirm(&question(format!("of {name}")), name);
    }
    let server = args.server.as_ref().map(ToString::to_string).unwrap_or_default();
    args.confirmation.confirm_as(&question(format!("that waits for {server}")), "server", &server)
}

fn check_refusals(results: &[ForcedView]) -> Result<(), Failure> {
    let mut refused = results.iter().filter(|view| view.is_refused());
    let Some(first) = refused.next() else { return Ok(()) };
    let others = match refused.count() {
        0 => String::new(),
        more => format!("; {more} more are refused too"),
    };
    let message = format!("cannot force segment {}: {}{others}", first.name(), first.detail);
    Err(Failure::new(Code::Conflict, message)
        .hint("`tidewater segment list VOLUME` shows the replicas of each segment"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    Keep,
    RetireDiverged,
    Skip,
    Refuse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Loss {
    None,
    Possible,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ForcedView {
    #[serde(flatten)]
    segment: SegmentView,
    volume_name: String,
    action: Action,
    keep: Option<u64>,
    /// Absent if the segment is left as it is.
    loss: Option<Loss>,
    detail: String,
}

impl From<rpc::ForceOutcome> for ForcedView {
    fn from(outcome: rpc::ForceOutcome) -> Self {
        let action = match outcome.action() {
            ForceAction::Keep => Action::Keep,
            ForceAction::RetireDiverged => Action::RetireDiverged,
            ForceAction::Skip => Action::Skip,
            ForceAction::Refuse => Action::Refuse,
        };
        let loss = if outcome.keeps_all_writes { Loss::None } else { Loss::Possible };
        Self {
            segment: SegmentView::new(&outcome.segment.unwrap_or_default(), &outcome.volume_name),
            volume_name: outcome.volume_name,
            action,
            keep: (outcome.keep_server != 0).then_some(outcome.keep_server),
            loss: matches!(action, Action::Keep | Action::RetireDiverged).then_some(loss),
            detail: outcome.detail,
        }
    }
}

impl ForcedView {
    fn key(&self) -> (u64, u32) {
        (self.segment.volume, self.segment.index)
    }

    fn order(&self) -> rpc::ForceOrder {
        let (volume, index) = self.key();
        rpc::ForceOrder { volume, index, keep_server: self.keep.unwrap_or_default() }
    }

    fn is_refused(&self) -> bool {
        self.action == Action::Refuse
    }

    /// Keeps the plan's warning for a skipped segment, because an unanswered attempt of the call may have forced it.
    fn after(self, planned: Option<&Self>) -> Self {
        let warning = planned.filter(|planned| planned.loss == Some(Loss::Possible));
        match warning {
            Some(planned) if self.action == Action::Skip => {
                let detail = format!("{}; if it was forced, {}", self.detail, planned.detail);
                Self { loss: planned.loss, detail, ..self }
            }
            _ => self,
        }
    }

    fn action_cell(&self) -> String {
        match self.action {
            Action::Keep => format!("keep s{}", self.keep.unwrap_or_default()),
            Action::RetireDiverged => "retire diverged".to_owned(),
            Action::Skip => "skip".to_owned(),
            Action::Refuse => "refuse".to_owned(),
        }
    }

    fn loss_cell(&self) -> String {
        or_dash(self.loss.map(|loss| match loss {
            Loss::None => "nothing lost",
            Loss::Possible => "writes may be lost",
        }))
    }
}

item! {
    "Segment" for ForcedView, |self, _|
    name: self.segment.name();
    "SEGMENT" => self.name(),
    "ACTION" => self.action_cell(),
    "LOSS" => self.loss_cell(),
    "DETAIL" => self.detail,
}

/// One segment, whose table also has the fields of `segment list`.
#[derive(Serialize)]
struct OneView<'a>(&'a ForcedView);

impl Item for OneView<'_> {
    const KIND: &'static str = ForcedView::KIND;
    const COLUMNS: &'static [&'static str] = &[
        "SEGMENT", "EPOCH", "TOKEN", "PRIMARY", "MEMBERS", "LEARNERS", "FORMER", "ACTIVE",
        "ACTION", "LOSS", "DETAIL",
    ];

    fn name(&self) -> String {
        self.0.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let mut cells = self.0.segment.cells(sizes);
        cells.extend([self.0.action_cell(), self.0.loss_cell(), self.0.detail.clone()]);
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(action: ForceAction, keeps_all_writes: bool) -> ForcedView {
        rpc::ForceOutcome { action: action.into(), keeps_all_writes, ..Default::default() }.into()
    }

    #[test]
    fn a_retried_call_does_not_hide_a_planned_loss() {
        let skipped = |planned| view(ForceAction::Skip, false).after(Some(&planned)).loss;
        assert_eq!(skipped(view(ForceAction::Keep, false)), Some(Loss::Possible));
        assert_eq!(skipped(view(ForceAction::Keep, true)), None);
    }
}
