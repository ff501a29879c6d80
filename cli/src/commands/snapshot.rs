//! `tidewater snapshot` and `tidewater volume flatten`: snapshots, their schedules and clones.

use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;
use tidewater_client::{Kind, MetaCode, Reason, SnapshotError};
use tidewater_proto::rpc;
use tokio::time::{Instant, sleep};

use crate::{
    commands::{
        ConfirmArgs, Context, form,
        labels::LabelArgs,
        new_volume::Wanted,
        repeat::{Comparison, RepeatFlag, optional},
        snapshot_group, volume,
    },
    failure::{Code, Failure},
    output::{item, time},
    progress::Progress,
    units::{ByteSize, Span},
};

const CREATION_POLL: Duration = Duration::from_millis(50);

/// `VOLUME@NAME`. A volume name may contain `@`, but a snapshot name may not.
#[derive(Clone, Debug)]
pub(crate) struct Label {
    volume: String,
    name: String,
}

impl std::str::FromStr for Label {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.rsplit_once('@') {
            Some((volume, name)) if !volume.is_empty() && !name.is_empty() => {
                Ok(Self { volume: volume.to_owned(), name: name.to_owned() })
            }
            _ => Err("expected VOLUME@NAME, such as data@monday"),
        }
    }
}

impl From<Label> for rpc::SnapshotRequest {
    fn from(Label { volume, name }: Label) -> Self {
        Self { volume, name }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Take a crash-consistent snapshot of one volume, or of several at the same instant
    Create {
        /// The snapshots to take; all must have the same NAME
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<Label>,
        /// Write out and freeze the volumes' file systems meanwhile; each must be mounted on this host
        #[arg(long)]
        freeze: bool,
        #[command(flatten)]
        repeat: RepeatFlag,
    },
    /// List snapshots, oldest first
    List {
        /// Volume name (default: all volumes)
        volume: Option<String>,
    },
    /// Show a snapshot and its clones
    Show {
        /// The snapshot to show
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: Label,
    },
    /// Mount a snapshot read-only to get files back, until `umount`; needs root
    Mount(super::mount::SnapshotArgs),
    /// Delete a snapshot; its space is freed in the background
    Delete {
        /// The snapshot to delete
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: Label,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
    /// List the ranges that changed after a snapshot, in units of 1 MiB
    Diff {
        /// The snapshot to start from
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: Label,
        /// Another snapshot of the same volume (default: the live volume)
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
    },
    /// Overwrite a detached volume with one of its snapshots; repeat the command if it is interrupted
    Rollback {
        /// The snapshot to restore
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: Label,
        /// Also roll back the volumes that were snapshotted together with this one: all of them, or none
        #[arg(long)]
        group: bool,
        /// Keep no copy of the overwritten data: needs less space, but cannot be cancelled
        #[arg(long)]
        no_undo: bool,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
    /// Create a writable volume from a snapshot, without copying data
    Clone {
        /// The snapshot to clone
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: Label,
        /// Name of the new volume; with --group, a pattern in which {} stands for each original name [default with
        /// --group: scratch/{}]
        #[arg(required_unless_present = "group")]
        name: Option<String>,
        /// Also clone the snapshots that were taken together with this one: all of them, or none
        #[arg(long)]
        group: bool,
        /// Size of the new volume, at least that of the snapshot
        #[arg(long, conflicts_with = "group")]
        size: Option<ByteSize>,
        #[command(flatten)]
        labels: LabelArgs,
        #[command(flatten)]
        repeat: RepeatFlag,
    },
    /// Take snapshots of one volume at one interval; see also `tidewater policy`
    #[command(subcommand)]
    Schedule(ScheduleVerb),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleVerb {
    /// Set a volume's schedule
    Set {
        /// Volume name
        volume: String,
        /// Time between snapshots
        #[arg(long)]
        every: Span,
        /// Number of scheduled snapshots to retain; older ones are deleted
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=255))]
        keep: u32,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
    /// List the schedules
    List,
    /// Remove a volume's schedule, keeping its snapshots
    Remove {
        /// Volume name
        volume: String,
    },
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let output = context.output;
    match verb {
        Verb::Mount(args) => Box::pin(super::mount::mount_snapshot(context, args)).await,
        Verb::Create { snapshots, freeze, repeat } => {
            create(context, snapshots, freeze, repeat).await
        }
        Verb::List { volume } => {
            let request = rpc::ListSnapshotsRequest { volume: volume.unwrap_or_default() };
            list(context, cluster.list_snapshots(request).await?)
        }
        Verb::Show { snapshot } => {
            output.one(&SnapshotView::from(cluster.get_snapshot(snapshot.into()).await?))
        }
        Verb::Delete { snapshot, confirmation } => {
            let found = find(context, snapshot).await?;
            let question = format!("Destroy snapshot {}@{} permanently?", found.volume, found.name);
            confirmation.confirm(&question, &found.volume)?;
            cluster.delete_snapshot((&found).into()).await?;
            output.done()
        }
        Verb::Diff { snapshot: Label { volume, name }, to } => {
            let ranges = cluster.snapshot_diff(&volume, &name, to.as_deref()).await?;
            let views =
                ranges.iter().map(|r| RangeView { offset: r.start, bytes: r.end - r.start });
            output.list(&views.collect::<Vec<_>>())
        }
        Verb::Rollback { snapshot, group, no_undo, confirmation } => {
            let found = find(context, snapshot.clone()).await?;
            let targets = if group {
                cluster.list_snapshot_group(snapshot.into()).await?.snapshots
            } else {
                snapshot_group::note_others(cluster, snapshot.into(), "rolls back").await;
                vec![found.clone()]
            };
            let volumes: Vec<_> = targets.iter().map(|target| target.volume.as_str()).collect();
            let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
            let since = time(targets.first().unwrap_or(&found).created_ms);
            let question =
                format!("Discard all changes to {noun} {} since {since}?", volumes.join(", "));
            confirmation.confirm(&question, &found.volume)?;
            for volume in volumes {
                super::attach::await_release(cluster, volume, |a| a.snapshot == 0).await;
            }
            roll_back(context, &targets, no_undo).await?;
            output.done()
        }
        Verb::Clone { snapshot, name, group: true, labels, .. } => {
            let labels = labels.checked()?;
            snapshot_group::clone(context, snapshot.into(), name.as_deref(), labels).await
        }
        Verb::Clone { snapshot, name, size, group: false, labels, repeat } => {
            snapshot_group::note_others(cluster, snapshot.clone().into(), "clones").await;
            let request = rpc::CloneSnapshotRequest {
                volume: snapshot.volume,
                snapshot: snapshot.name,
                name: name.unwrap_or_default(),
                size_bytes: size.map(|size| size.0),
                labels: labels.checked()?,
            };
            clone(context, &request, repeat).await
        }
        Verb::Schedule(verb) => schedule(context, verb).await,
    }
}

async fn create(
    context: &Context,
    snapshots: Vec<Label>,
    freeze: bool,
    repeat: RepeatFlag,
) -> Result<(), Failure> {
    let name = snapshots[0].name.clone();
    if snapshots.iter().any(|label| label.name != name) {
        let message = "snapshots that are taken together must have the same name";
        return Err(Failure::new(Code::Usage, message));
    }
    let volumes = snapshots.iter().map(|label| label.volume.clone()).collect();
    let request = rpc::CreateSnapshotRequest { volumes, name, request: 0 };
    let mut thawed = Ok(());
    let take = async || {
        let frozen = if freeze {
            super::mount::freeze(context, &request.volumes).await?
        } else {
            Vec::new()
        };
        let created = context.cluster.create_snapshot(request).await;
        thawed = super::mount::thaw(frozen);
        Ok(created?.snapshots)
    };
    let taken = repeat.ensure(async || find_group(context, &snapshots).await, take).await?;
    context.output.list(&taken.each(SnapshotView::from))?;
    thawed
}

/// Returns the snapshots if all of them exist, and were taken at one instant. Fails if only some exist.
async fn find_group(
    context: &Context,
    labels: &[Label],
) -> Result<Option<Vec<rpc::Snapshot>>, Failure> {
    let cluster = &context.cluster;
    let mut found = Vec::new();
    let mut comparison = Comparison::default();
    for label in labels {
        let shown = format!("{}@{}", label.volume, label.name);
        // Another command may be taking the snapshot.
        let deadline = Instant::now() + context.timeout;
        let snapshot = loop {
            let snapshot = optional(cluster.get_snapshot(label.clone().into()).await)?;
            let state = snapshot.as_ref().map(rpc::Snapshot::state);
            if state != Some(rpc::SnapshotState::Creating) || Instant::now() >= deadline {
                break snapshot;
            }
            sleep(CREATION_POLL).await;
        };
        let Some(snapshot) = snapshot else {
            comparison.add(&shown, "missing", "present");
            continue;
        };
        comparison.require(&shown, &state_name(&snapshot), &"ready");
        if found.first().is_some_and(|first: &rpc::Snapshot| first.id != snapshot.id) {
            comparison.add(&shown, "of another instant", "of the same");
        }
        found.push(snapshot);
    }
    let Some(first) = found.first() else { return Ok(None) };
    comparison.finish(&format!("snapshot {}@{}", first.volume, first.name))?;
    Ok(Some(found))
}

async fn clone(
    context: &Context,
    request: &rpc::CloneSnapshotRequest,
    repeat: RepeatFlag,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    if let Some(size_bytes) = request.size_bytes {
        volume::check_size(size_bytes)?;
    }
    let wanted = Wanted {
        size_bytes: request.size_bytes,
        parent: Some(format!("{}@{}", request.volume, request.snapshot)),
        labels: request.labels.clone(),
        ..Wanted::default()
    };
    let create = async || Ok(cluster.clone_snapshot(request.clone()).await?);
    let clone = repeat.ensure(async || wanted.find(cluster, &request.name).await, create).await?;
    context.output.one(&clone.map(|clone| volume::VolumeView::from(&clone)))
}

/// Looks up the snapshot that the user is about to confirm.
async fn find(context: &Context, label: Label) -> Result<rpc::Snapshot, Failure> {
    let found = context.cluster.get_snapshot(label.into()).await?;
    form::check("volume", &found.volume, found.volume_id)?;
    form::check("snapshot", &found.name, found.id)?;
    Ok(found)
}

async fn roll_back(
    context: &Context,
    targets: &[rpc::Snapshot],
    no_undo: bool,
) -> Result<(), Failure> {
    crate::interrupt::set_notice(super::job::UNFINISHED_NOTICE);
    let progress = Progress::start("rolling back");
    let show = |done, total| progress.set_part(done, total);
    if no_undo {
        return Ok(context.cluster.roll_back_together(targets, false, show).await?);
    }
    context.cluster.roll_back_together(targets, true, show).await.map_err(|error| match &error {
        SnapshotError::Meta(refusal)
            if refusal.code == MetaCode::NoRoom || refusal.reason == Reason::NotEnoughSpace =>
        {
            Failure::from(error).hint("--no-undo needs less space, but cannot be cancelled")
        }
        SnapshotError::NotRolledBack(cause) if cause.kind == Kind::Corrupt => Failure::from(error)
            .hint("if the damage is in the live volume, use --no-undo; otherwise choose another snapshot"),
        SnapshotError::NotRolledBack(cause) if cause.kind == Kind::NoSpace => {
            Failure::from(error).hint("other writers took the space; free some, and repeat the command")
        }
        _ => error.into(),
    })
}

pub(super) async fn flatten(context: &Context, name: &str) -> Result<(), Failure> {
    let progress = Progress::start("flattening");
    context.cluster.flatten_volume(name, |done, total| progress.set_part(done, total)).await?;
    drop(progress);
    volume::show(context, &volume::get(context, name).await?)
}

async fn schedule(context: &Context, verb: ScheduleVerb) -> Result<(), Failure> {
    match verb {
        ScheduleVerb::Set { volume, every, keep, confirmation } => {
            let volume_id = volume::get(context, &volume).await?.id;
            // An interval of 0 would remove the schedule.
            let every_ms = (every.0.as_millis() as u64).max(1);
            let schedule = rpc::SnapshotSchedule { volume, every_ms, keep, volume_id };
            set_schedule(context, schedule, &confirmation).await
        }
        ScheduleVerb::List => {
            let schedules = context.cluster.list_snapshot_schedules(rpc::Empty {}).await?.schedules;
            context.output.list(&schedules.into_iter().map(ScheduleView::from).collect::<Vec<_>>())
        }
        ScheduleVerb::Remove { volume } => {
            let schedule = rpc::SnapshotSchedule { volume, ..Default::default() };
            context.cluster.set_snapshot_schedule(schedule).await?;
            context.output.done()
        }
    }
}

async fn set_schedule(
    context: &Context,
    schedule: rpc::SnapshotSchedule,
    confirmation: &ConfirmArgs,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let rpc::SnapshotSchedule { volume, keep, .. } = &schedule;
    let schedules = cluster.list_snapshot_schedules(rpc::Empty {}).await?.schedules;
    let old = schedules.iter().find(|old| old.volume == *volume);
    let listed =
        cluster.list_snapshots(rpc::ListSnapshotsRequest { volume: volume.clone() }).await?;
    let own = listed.snapshots.iter().filter(|own| own.scheduled && own.policy_id == 0);
    let excess = own.count().saturating_sub(*keep as usize);
    if excess > 0 && old.is_none_or(|old| old.keep > *keep) {
        let question = format!(
            "This schedule deletes the oldest scheduled snapshots of {volume} ({excess} in all). Set it?"
        );
        confirmation.confirm(&question, volume)?;
    }
    cluster.set_snapshot_schedule(schedule.clone()).await?;
    if let Some(old) = old.filter(|old| old.every_ms != schedule.every_ms || old.keep != *keep) {
        let every = Span(Duration::from_millis(old.every_ms));
        eprintln!(
            "note: this replaces the schedule `--every {every} --keep {}`; for several, use `tidewater policy`",
            old.keep
        );
    }
    context.output.one(&ScheduleView::from(schedule))
}

fn list(context: &Context, reply: rpc::ListSnapshotsReply) -> Result<(), Failure> {
    context.output.list(&reply.snapshots.into_iter().map(SnapshotView::from).collect::<Vec<_>>())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotView {
    id: u64,
    volume: String,
    name: String,
    size_bytes: u64,
    state: &'static str,
    created: String,
    scheduled: bool,
    /// The policy that created the snapshot.
    #[serde(skip_serializing_if = "String::is_empty")]
    policy: String,
    /// The program that created the snapshot.
    #[serde(skip_serializing_if = "String::is_empty")]
    owner: String,
    clones: Vec<String>,
}

fn state_name(snapshot: &rpc::Snapshot) -> &'static str {
    match snapshot.state() {
        rpc::SnapshotState::Ready => "ready",
        rpc::SnapshotState::Creating => "creating",
        rpc::SnapshotState::Incomplete => "incomplete",
    }
}

impl From<rpc::Snapshot> for SnapshotView {
    fn from(snapshot: rpc::Snapshot) -> Self {
        let state = state_name(&snapshot);
        let created = time(snapshot.created_ms);
        let rpc::Snapshot {
            id, volume, name, size_bytes, scheduled, policy, owner, clones, ..
        } = snapshot;
        Self { id, volume, name, size_bytes, state, created, scheduled, policy, owner, clones }
    }
}

item! {
    "Snapshot" for SnapshotView, |self, sizes|
    name: format!("{}@{}", self.volume, self.name);
    "NAME" => self.name(),
    "SIZE" => sizes.show(self.size_bytes),
    "STATE" => self.state,
    "CREATED" => self.created,
    "CLONES" => if self.clones.is_empty() { "-".to_owned() } else { self.clones.join(",") },
}

#[derive(Serialize)]
struct RangeView {
    offset: u64,
    bytes: u64,
}

item! {
    "ChangedRange" for RangeView, |self, sizes|
    name: format!("{}+{}", self.offset, self.bytes);
    "OFFSET" => self.offset,
    "LENGTH" => sizes.show(self.bytes),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ScheduleView {
    volume: String,
    every_ms: u64,
    keep: u32,
}

impl From<rpc::SnapshotSchedule> for ScheduleView {
    fn from(rpc::SnapshotSchedule { volume, every_ms, keep, .. }: rpc::SnapshotSchedule) -> Self {
        Self { volume, every_ms, keep }
    }
}

item! {
    "SnapshotSchedule" for ScheduleView, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
    "EVERY" => Span(Duration::from_millis(self.every_ms)),
    "KEEP" => self.keep,
}
