//! `tidewater segment`: placed segments, their replicas and their primaries.

mod force;

use std::collections::BTreeSet;

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::{record::SegmentRecord, rpc};

use super::{ServerArg, node, volume};
use crate::{commands::Context, failure::Failure, output::item};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the placed segments of a volume
    List {
        /// Volume name
        volume: String,
    },
    /// Move a segment's primary to another replica without failing I/O
    MovePrimary {
        /// Volume name
        volume: String,
        /// Segment index
        index: u32,
        /// Host or chunkserver of the new primary, such as node3 or s3
        #[arg(long)]
        to: ServerArg,
    },
    /// Recover segments from one replica after the others are permanently lost
    ///
    /// Takes one segment, or the blocked segments of a volume or of a lost chunkserver, and reports for each whether
    /// writes may be lost. The other replicas are deleted, even if their servers return. The kept replica is then
    /// copied to other servers.
    Force(force::Args),
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::List { volume } => {
            let volume = volume::get(context, &volume).await?;
            list(context, &volume).await
        }
        Verb::MovePrimary { volume, index, to } => {
            let rpc::Volume { id: volume, name, .. } = volume::get(context, &volume).await?;
            let to_server = to.resolve(context).await?;
            let request = rpc::MovePrimaryRequest { volume, index, to_server, actor: actor() };
            let segment = context.cluster.move_primary(request).await?;
            context.one_with_hosts(&SegmentView::new(&segment, &name)).await
        }
        Verb::Force(args) => force::run(context, args).await,
    }
}

/// The actor recorded in the audit log, as USER@HOST.
pub(crate) fn actor() -> String {
    let user = std::env::var("USER").unwrap_or_else(|_| "operator".to_owned());
    format!("{user}@{}", tidewater_proto::host_name::current())
}

/// Prints the placed segments of a volume.
pub(crate) async fn list(context: &Context, volume: &rpc::Volume) -> Result<(), Failure> {
    let segments = context.cluster.placed_segments(volume.id).await?;
    // A record stays active while no server is left to take over. A program's certificate cannot list the servers.
    let servers = node::list(context).await.unwrap_or_default();
    let down: BTreeSet<_> =
        servers.iter().filter(|server| !server.alive).map(node::id_of).collect();
    let view = |segment: &rpc::Segment| {
        let view = SegmentView::new(segment, &volume.name);
        let record = SegmentRecord::try_from(segment).ok();
        let awaited = record.and_then(|record| record.awaited(|server| down.contains(&server.0)));
        SegmentView { active: view.active && awaited.is_none(), ..view }
    };
    context.list_with_hosts(&segments.iter().map(view).collect::<Vec<_>>()).await
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SegmentView {
    #[serde(skip)]
    name: String,
    volume: u64,
    index: u32,
    epoch: u64,
    token: u64,
    primary: u64,
    members: Vec<ReplicaView>,
    learners: Vec<ReplicaView>,
    former: Vec<ReplicaView>,
    replicas: u32,
    floor: u32,
    active: bool,
}

#[derive(Serialize)]
struct ReplicaView {
    replica: u64,
    server: u64,
}

impl SegmentView {
    fn new(s: &rpc::Segment, volume_name: &str) -> Self {
        let views = |copies: &[rpc::Member]| {
            copies.iter().map(|m| ReplicaView { replica: m.replica, server: m.server }).collect()
        };
        let primary = s.members.iter().find(|m| m.replica == s.primary).map_or(0, |m| m.server);
        Self {
            name: format!("{volume_name}#{}", s.index),
            volume: s.volume,
            index: s.index,
            epoch: s.epoch,
            token: s.token,
            primary,
            members: views(&s.members),
            learners: views(&s.learners),
            former: views(&s.former),
            replicas: s.replicas,
            floor: s.floor,
            active: s.active_epoch == Some(s.epoch),
        }
    }
}

item! {
    "Segment" for SegmentView, |self, _|
    name: self.name;
    let servers = |copies: &[ReplicaView]| {
        let names: Vec<_> = copies.iter().map(|c| format!("s{}", c.server)).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(",") }
    };
    "SEGMENT" => self.name(),
    "EPOCH" => self.epoch,
    "TOKEN" => self.token,
    "PRIMARY" => format!("s{}", self.primary),
    "MEMBERS" => servers(&self.members),
    "LEARNERS" => servers(&self.learners),
    "FORMER" => servers(&self.former),
    "ACTIVE" => if self.active { "yes" } else { "no" },
}
