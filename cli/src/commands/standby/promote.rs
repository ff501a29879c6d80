//! `standby promote`, which needs neither the repository nor the other site.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_client::rpc::{self, StandbyState};

use super::{
    apply::source_key,
    view::{StandbyView, is_only_demoted},
};
use crate::{
    commands::Context,
    failure::{Code, Failure},
};

/// The most names in one request.
const BATCH_MAX: usize = 1024;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Standbys to promote
    #[arg(required_unless_present = "prefix")]
    volume: Vec<String>,
    /// Promote the standbys whose names start with this; may be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Also promote standbys that are unverified after a metadata restore, or not updated since their demotion
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let (mut names, mut empty) = (BTreeSet::from_iter(args.volume), BTreeSet::new());
    let is_stale = |standby: &rpc::Standby| !args.force && is_only_demoted(standby);
    for name in &names {
        if context.cluster.get_standby(name).await?.as_ref().is_some_and(is_stale) {
            let message = format!("standby {name:?} has received no backup since its demotion");
            return Err(Failure::new(Code::Conflict, message)
                .hint("run `tidewater standby update`, or promote its own data with --force"));
        }
    }
    for prefix in &args.prefix {
        let standbys = context.cluster.list_standbys(prefix).await?;
        if standbys.is_empty() {
            let message = format!("no standby's name starts with {prefix:?}");
            return Err(Failure::new(Code::NotFound, message)
                .hint("`tidewater standby list` shows the standbys"));
        }
        // One new volume must not prevent the failover of a site.
        for standby in standbys {
            let lacks_backup = standby.state() == StandbyState::Empty || is_stale(&standby);
            let set = if lacks_backup { &mut empty } else { &mut names };
            set.insert(standby.volume);
        }
    }
    let mut promoted = BTreeMap::new();
    for batch in Vec::from_iter(names).chunks(BATCH_MAX) {
        let request = rpc::PromoteStandbysRequest { volumes: batch.to_vec(), force: args.force };
        let standbys = context.cluster.promote_standbys(request).await?.standbys;
        promoted.extend(standbys.into_iter().map(|standby| (standby.volume.clone(), standby)));
    }
    warn(&promoted);
    context.output.list(&promoted.into_values().map(StandbyView::from).collect::<Vec<_>>())?;
    if empty.is_empty() {
        return Ok(());
    }
    let message = format!(
        "not promoted, for lack of a complete backup: {}",
        Vec::from_iter(empty).join(", ")
    );
    Err(Failure::new(Code::Conflict, message)
        .hint("run `tidewater standby update`, and promote again"))
}

fn warn(promoted: &BTreeMap<String, rpc::Standby>) {
    let sources: BTreeSet<_> = promoted.values().map(source_key).collect();
    for (name, standby) in promoted {
        let (cluster, _) = source_key(standby);
        let Some(held) = &standby.backup else { continue };
        if held.snapshot_id == 0 {
            eprintln!("warning: {name:?} has received no backup since its demotion");
        }
        if held.group.iter().any(|&id| !sources.contains(&(cluster, id))) {
            eprintln!("warning: {name:?} was backed up with volumes that are not promoted with it");
        }
        if !standby.parent.is_empty() {
            eprintln!("note: {name:?} is a clone of {}", standby.parent);
        }
    }
}
