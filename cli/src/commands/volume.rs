//! `tidewater volume`: volumes, their map and the trash.

mod create;
mod key;
mod rename;
mod usage;

use std::{collections::BTreeSet, time::Duration};

use clap::{Subcommand, ValueEnum};
use serde::Serialize;
use tidewater_proto::{
    geometry::{BLOCK_BYTES, VOLUME_BYTES_MAX},
    labels::Labels,
    rpc,
    units::counted,
};

use crate::{
    commands::{
        ConfirmArgs, Context,
        attach::AttachmentView,
        erasure::{self, CodingView},
        health,
        labels::{self, LabelArgs, ListArgs},
        limits::{LimitArgs, LimitsView},
        migration::PinView,
        node,
        repeat::Changed,
        segment,
    },
    failure::{Code, Failure},
    output::{Format, Item, Sizes, escaped, line, time},
    units::{BadUnit, ByteSize, Span},
};

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum DurabilityArg {
    /// Acknowledge a write once it is durable on every replica
    Sync,
    /// Acknowledge a write once every replica has it in memory; a flush makes it durable
    Flush,
}

impl From<DurabilityArg> for rpc::Durability {
    fn from(arg: DurabilityArg) -> Self {
        match arg {
            DurabilityArg::Sync => Self::Sync,
            DurabilityArg::Flush => Self::Flush,
        }
    }
}

/// `SIZE` or `+SIZE`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewSize {
    bytes: u64,
    is_relative: bool,
}

impl std::str::FromStr for NewSize {
    type Err = BadUnit;

    fn from_str(text: &str) -> Result<Self, BadUnit> {
        let added = text.trim_start().strip_prefix('+');
        let ByteSize(bytes) = added.unwrap_or(text).parse()?;
        Ok(Self { bytes, is_relative: added.is_some() })
    }
}

/// Minimum trash retention. A shorter time would amount to a purge, which needs `--confirm`.
const KEEP_MIN: Duration = Duration::from_mins(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a thin-provisioned volume
    Create(create::Args),
    /// Create a volume from a raw, qcow2 or vmdk image
    Import(super::image::import::Args),
    /// Write a volume or a snapshot to a raw, qcow2 or vmdk image
    Export(super::image::export::Args),
    /// List the volumes with their health and used space
    List(ListArgs),
    /// Show a volume, its attachments and its health findings
    Show {
        /// Volume name
        name: String,
    },
    /// Grow a volume
    Resize {
        /// Volume name
        name: String,
        /// New size, or +SIZE to add to the present size; volumes cannot shrink
        size: NewSize,
    },
    /// Change a volume's settings or labels
    #[command(group(clap::ArgGroup::new("setting").required(true).multiple(true).arg("labels")))]
    Set {
        /// Volume name
        name: String,
        /// Replicas per segment; they are added or removed in the background
        #[arg(long, group = "setting", value_parser = clap::value_parser!(u32).range(1..=5))]
        replicas: Option<u32>,
        #[command(flatten)]
        coding: erasure::PolicyArgs,
        #[command(flatten)]
        limits: LimitArgs,
        #[command(flatten)]
        labels: LabelArgs,
        /// Remove the label with this key; may be repeated
        #[arg(long, group = "setting", value_name = "KEY", value_parser = labels::parse_key)]
        remove_label: Vec<String>,
    },
    /// Erasure-code all of a volume's data while it stays in use
    Encode(erasure::EncodeArgs),
    /// Turn a volume's erasure-coded data back into replicas
    Thaw(erasure::ThawArgs),
    /// Move a volume to other servers while it stays in use
    Migrate(super::migration::MigrateArgs),
    /// Lift the pin that `volume migrate` set, so that the cluster may move the volume again
    Unpin {
        /// Volume name
        name: String,
    },
    /// Copy a clone's inherited data, so that it no longer depends on its parent
    Flatten {
        /// Volume name
        name: String,
    },
    /// Rename a volume
    Rename(rename::Args),
    /// Move a volume to the trash
    Delete {
        /// Volume name
        name: String,
        /// How long the volume stays restorable
        #[arg(long, default_value = "24h")]
        keep: Span,
    },
    /// Free a template's name now, and move the template to the trash once it has no clones
    Retire {
        /// Volume name
        name: String,
    },
    /// Mount a volume's file system; needs root
    Mount(super::mount::MountArgs),
    /// Unmount a volume and detach it
    Unmount {
        /// Mount point
        directory: std::path::PathBuf,
        /// Fail waiting I/O instead of waiting for the cluster; unsynced writes are lost
        #[arg(long)]
        force: bool,
    },
    /// Manage the block devices of this host
    #[command(subcommand)]
    Device(super::device::Verb),
    /// Add, list and remove the keys of an encrypted volume
    #[command(subcommand)]
    Key(key::Verb),
    /// Show a volume's space usage
    Du {
        /// Volume name
        name: String,
    },
    /// Show the placement of a volume's segments
    Map {
        /// Volume name
        name: String,
    },
    /// List, restore and purge deleted volumes
    #[command(subcommand)]
    Trash(TrashVerb),
}

#[derive(Debug, Subcommand)]
pub(crate) enum TrashVerb {
    /// List the trash
    List(ListArgs),
    /// Restore a deleted volume
    Restore {
        /// Volume id, from `trash list`
        id: VolumeArg,
        /// Name of the restored volume (default: its previous name)
        #[arg(long)]
        name: Option<String>,
    },
    /// Permanently destroy a volume in the trash
    Purge {
        /// Volume id, from `trash list`
        id: VolumeArg,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
}

/// A volume's id, "7" or "v7".
#[derive(Clone, Copy, Debug)]
pub(crate) struct VolumeArg(u64);

impl std::str::FromStr for VolumeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix(['v', 'V']).unwrap_or(text);
        digits.parse().map(Self).map_err(|_| "expected a volume's id, such as v7")
    }
}

impl Verb {
    /// Whether the command concerns only this host's mounts, and so needs no certificate.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Device(verb) => !matches!(verb, super::device::Verb::Attach { .. }),
            other => matches!(other, Self::Unmount { .. }),
        }
    }
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => Box::pin(create::run(context, args)).await,
        Verb::Set { name, replicas, coding, limits, labels, remove_label } => {
            let labels = rpc::SetVolumeLabelsRequest {
                volume: name.clone(),
                volume_id: 0,
                set: labels.checked()?,
                remove: remove_label,
            };
            set(context, &name, replicas, &coding, &limits, labels).await
        }
        Verb::Import(args) => Box::pin(super::image::import::run(context, args)).await,
        Verb::Export(args) => Box::pin(super::image::export::run(context, args)).await,
        Verb::Retire { name } => super::template::retire(context, name).await,
        Verb::Encode(args) => erasure::encode(context, args).await,
        Verb::Thaw(args) => erasure::thaw(context, args).await,
        Verb::Migrate(args) => super::migration::migrate(context, args).await,
        Verb::Unpin { name } => {
            let request = rpc::UnpinVolumeRequest { volume: name.clone(), actor: segment::actor() };
            context.cluster.unpin_volume(request).await?;
            show(context, &get(context, &name).await?)
        }
        Verb::Flatten { name } => super::snapshot::flatten(context, &name).await,
        Verb::List(args) => health::volumes::list(context, args).await,
        Verb::Show { name } => {
            let view = with_coding(context, &name).await?;
            health::volumes::show(context, &view).await?;
            show_settings(context, view)?;
            super::predict::show_hold(context, name).await
        }
        Verb::Mount(args) => Box::pin(super::mount::mount(context, args)).await,
        Verb::Device(verb) => super::device::run(context, verb).await,
        Verb::Unmount { directory, force } => super::mount::unmount(context, &directory, force),
        Verb::Resize { name, size } => resize(context, name, size).await,
        Verb::Rename(args) => rename::run(context, args).await,
        Verb::Delete { name, keep } => delete(context, name, keep).await,
        Verb::Key(verb) => Box::pin(key::run(context, verb)).await,
        Verb::Du { name } => usage::show(context, &name).await,
        Verb::Map { name } => {
            let volume = get(context, &name).await?;
            segment::list(context, &volume).await
        }
        Verb::Trash(verb) => trash(context, verb).await,
    }
}

pub(super) fn show(context: &Context, volume: &rpc::Volume) -> Result<(), Failure> {
    context.output.one(&VolumeView::from(volume))
}

/// Prints the volume that a command has created, or has found to exist.
pub(super) fn show_new(context: &Context, volume: Changed<&rpc::Volume>) -> Result<(), Failure> {
    context.output.one(&volume.map(VolumeView::from))
}

async fn with_coding(context: &Context, name: &str) -> Result<VolumeView, Failure> {
    let volume = get(context, name).await?;
    let erasure = erasure::views(context, name).await?.pop();
    Ok(VolumeView { erasure, ..VolumeView::from(&volume) })
}

/// The volume as JSON, without the health fields of `volume show`, which ask its servers for a fresh report.
pub(crate) async fn document(context: &Context, name: &str) -> Result<serde_json::Value, Failure> {
    Ok(serde_json::to_value(with_coding(context, name).await?).map_err(anyhow::Error::from)?)
}

/// In table output, prints the volume's labels, encryption, limits, placement pin and erasure-coding status after its row.
fn show_settings(context: &Context, view: VolumeView) -> Result<(), Failure> {
    let name = &view.name;
    if context.output.format != Format::Table {
        return Ok(());
    }
    for (index, (key, value)) in view.labels.iter().enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        line(&format!("{gap}label {key}={}", escaped(value)))?;
    }
    if view.encrypted {
        line(&format!("\nencrypted; `tidewater volume key list {name}` shows its keys"))?;
    }
    if let Some(limits) = &view.limits {
        line(&format!("\n{limits}"))?;
    }
    if let Some(pin) = &view.pin {
        line(&format!("\npinned {pin}; `tidewater volume unpin {name}` lifts the pin"))?;
    }
    if let Some(coding) = view.erasure {
        line("")?;
        context.output.list(&[coding])?;
    }
    Ok(())
}

async fn set(
    context: &Context,
    name: &str,
    replicas: Option<u32>,
    coding: &erasure::PolicyArgs,
    limits: &LimitArgs,
    labels: rpc::SetVolumeLabelsRequest,
) -> Result<(), Failure> {
    let mut done = Vec::new();
    let warn = |done: &[&str]| {
        if !done.is_empty() {
            eprintln!("warning: changed only the {} of volume {name:?}", done.join(" and "));
        }
    };
    // Redundancy goes first, because its change is far more likely to be refused.
    if replicas.is_some() || coding.is_given() {
        erasure::set_redundancy(context, name, replicas, coding).await?;
        done.push("redundancy");
    }
    if !labels.set.is_empty() || !labels.remove.is_empty() {
        context.cluster.set_volume_labels(labels).await.inspect_err(|_| warn(&done))?;
        done.push("labels");
    }
    let changes = limits.changes();
    if !changes.is_empty() {
        let request = rpc::SetVolumeLimitsRequest { volume: name.to_owned(), changes };
        let changed = context.cluster.set_volume_limits(request).await;
        limits.warn_of_idle_burst(&changed.inspect_err(|_| warn(&done))?);
    }
    if let Some(replicas) = replicas {
        warn_of_few_hosts(context, replicas).await;
    }
    let view = with_coding(context, name).await?;
    context.output.one(&view)?;
    show_settings(context, view)
}

pub(super) fn check_size(bytes: u64) -> Result<(), Failure> {
    if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES) || bytes > VOLUME_BYTES_MAX {
        let message = format!("invalid volume size of {bytes} bytes");
        return Err(Failure::new(Code::Usage, message)
            .hint("the size must be a multiple of 4KiB, from 4KiB to 64TiB"));
    }
    Ok(())
}

/// Warns if placement cannot give the volume all its replicas. The volume is valid, since servers may join later.
pub(super) async fn warn_of_few_hosts(context: &Context, replicas: u32) {
    let Ok(servers) = node::list(context).await else { return };
    let (count, unit) = replica_places(&servers);
    if count < replicas as usize {
        eprintln!(
            "warning: --replicas {replicas} exceeds the number of available {unit} ({count}); until more \
             join, replicas are missing, and writes fail if too few can be placed"
        );
    }
}

/// How many replicas of one segment fit in the cluster, and what limits them. As in placement, each replica needs a
/// host of its own, unless the cluster has only one host.
fn replica_places(servers: &[rpc::Server]) -> (usize, &'static str) {
    // A server without a host label counts as being on a host of its own.
    let label = |server: &rpc::Server| {
        let name = server.topology.as_ref().map(|topology| topology.host.clone());
        name.filter(|name| !name.is_empty())
    };
    let staying = servers.iter().filter(|server| !server.draining);
    let usable = servers.iter().filter(|server| !server.cordoned);
    if staying.filter_map(label).collect::<BTreeSet<_>>().len() == 1 {
        return (usable.count(), "chunkservers");
    }
    let hosts = usable.map(|server| label(server).ok_or_else(|| node::id_of(server)));
    (hosts.collect::<BTreeSet<_>>().len(), "hosts")
}

async fn resize(context: &Context, name: String, size: NewSize) -> Result<(), Failure> {
    check_size(size.bytes)?;
    let new_size = if size.is_relative {
        let request = rand::random::<u64>() | 1;
        rpc::resize_volume_request::Size::Growth(rpc::Growth { added_bytes: size.bytes, request })
    } else {
        rpc::resize_volume_request::Size::TotalBytes(size.bytes)
    };
    let request = rpc::ResizeVolumeRequest { name, size: Some(new_size) };
    match context.cluster.resize_volume(request).await {
        Err(error) if size.is_relative && error.is_transient() => {
            let hint = "the volume may have grown; check its size before you repeat the command";
            Err(Failure::from(error).hint(hint))
        }
        answer => show(context, &answer?),
    }
}

async fn delete(context: &Context, name: String, keep: Span) -> Result<(), Failure> {
    if keep.0 < KEEP_MIN {
        return Err(Failure::new(Code::Usage, format!("--keep {keep} is below the 1m minimum")).hint(
            "`tidewater volume trash purge ID --confirm NAME` destroys a deleted volume immediately",
        ));
    }
    let volume = get(context, &name).await?;
    super::form::check("volume", &name, volume.id)?;
    context.confirm(&format!(
        "Move volume {name} ({}, {}) to the trash for {keep}?",
        ByteSize(volume.size_bytes),
        counted(volume.segments, "placed segment")
    ))?;
    super::attach::await_release(&context.cluster, &name, |_| true).await;
    let request =
        rpc::DeleteVolumeRequest { name, keep_seconds: keep.0.as_secs(), volume_id: volume.id };
    show(context, &context.cluster.delete_volume(request).await?)
}

async fn trash(context: &Context, verb: TrashVerb) -> Result<(), Failure> {
    match verb {
        TrashVerb::List(args) => {
            let page = args.fetch(context, true).await?;
            let views: Vec<_> = page.volumes.iter().map(VolumeView::from).collect();
            context.output.page(&views, &page.next_page_token)
        }
        TrashVerb::Restore { id: VolumeArg(id), name } => {
            let name = match name {
                Some(name) => name,
                None => super::template::restored_name(&in_trash(context, id).await?),
            };
            let request = rpc::RestoreVolumeRequest { id, name };
            show(context, &context.cluster.restore_volume(request).await?)
        }
        TrashVerb::Purge { id: VolumeArg(id), confirmation } => {
            let volume = in_trash(context, id).await?;
            let is_retired = super::template::restored_name(&volume) != volume.name;
            let others = if is_retired { " and any retired templates cloned from it" } else { "" };
            let question = format!(
                "Destroy volume {} (v{id}, {}, {}){others} permanently?",
                volume.name,
                ByteSize(volume.size_bytes),
                counted(volume.segments, "placed segment")
            );
            confirmation.confirm(&question, &volume.name)?;
            let request = rpc::PurgeVolumeRequest { id };
            context.cluster.purge_volume(request).await?;
            context.output.done()
        }
    }
}

async fn in_trash(context: &Context, id: u64) -> Result<rpc::Volume, Failure> {
    let found = list(context, true).await?.into_iter().find(|v| v.id == id);
    found.ok_or_else(|| {
        Failure::new(Code::NotFound, format!("no volume v{id} in the trash"))
            .hint("`tidewater volume trash list` shows the deleted volumes")
    })
}

/// All volumes, or all in the trash.
pub(crate) async fn list(context: &Context, trash: bool) -> Result<Vec<rpc::Volume>, Failure> {
    let request = rpc::ListVolumesRequest { trash, ..Default::default() };
    Ok(context.cluster.list_volumes(request).await?.volumes)
}

/// Looks up a volume by name.
pub(crate) async fn get(context: &Context, name: &str) -> Result<rpc::Volume, Failure> {
    let request = rpc::GetVolumeRequest { name: name.to_owned() };
    Ok(context.cluster.get_volume(request).await?)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeView {
    pub(super) id: u64,
    name: String,
    size_bytes: u64,
    replicas: u32,
    durability: String,
    segment_bytes: u64,
    placed_segments: u32,
    created: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    purge: Option<String>,
    /// The snapshot from which a clone inherits.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) parent: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) encrypted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pin: Option<PinView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<LimitsView>,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    attachments: Vec<AttachmentView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    erasure: Option<CodingView>,
}

impl From<&rpc::Volume> for VolumeView {
    fn from(v: &rpc::Volume) -> Self {
        Self {
            id: v.id,
            name: v.name.clone(),
            size_bytes: v.size_bytes,
            replicas: v.replicas,
            durability: v.durability().as_str_name().to_lowercase(),
            segment_bytes: v.segment_bytes,
            placed_segments: v.segments,
            created: time(v.created_ms),
            deleted: v.deleted_ms.map(time),
            purge: v.purge_ms.map(time),
            parent: v.parent.clone(),
            encrypted: !v.master_id.is_empty(),
            pin: v.pin.as_ref().map(PinView::from),
            limits: LimitsView::of(v),
            labels: v.labels.clone(),
            attachments: v.attachments.iter().map(|a| AttachmentView::new(a, &v.name)).collect(),
            erasure: None,
        }
    }
}

impl Item for VolumeView {
    const KIND: &'static str = "Volume";
    const COLUMNS: &'static [&'static str] = &[
        "NAME",
        "ID",
        "SIZE",
        "REPLICAS",
        "DURABILITY",
        "SEGMENTS",
        "CREATED",
        "DELETED",
        "OPEN-BY",
    ];

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let open: Vec<_> = self.attachments.iter().map(AttachmentView::holder).collect();
        let dash = |text: Option<&str>| text.unwrap_or("-").to_owned();
        vec![
            self.name.clone(),
            format!("v{}", self.id),
            sizes.show(self.size_bytes),
            self.replicas.to_string(),
            self.durability.clone(),
            self.placed_segments.to_string(),
            self.created.clone(),
            dash(self.deleted.as_deref()),
            if open.is_empty() { "-".to_owned() } else { open.join(",") },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_share_a_host_only_in_a_cluster_of_one_host() {
        let on = |hosts: &[&str]| -> Vec<_> {
            let server = |host: &&str| rpc::Server {
                topology: Some(rpc::Topology { host: (*host).to_owned(), ..Default::default() }),
                ..Default::default()
            };
            hosts.iter().map(server).collect()
        };
        assert_eq!(replica_places(&on(&["a", "a", "a"])), (3, "chunkservers"));
        let mut servers = on(&["a", "a", "b"]);
        assert_eq!(replica_places(&servers), (2, "hosts"));
        servers[2].cordoned = true;
        assert_eq!(replica_places(&servers), (1, "hosts"));
        servers[2].draining = true;
        assert_eq!(replica_places(&servers), (2, "chunkservers"));
    }
}
