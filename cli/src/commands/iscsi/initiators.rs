//! `tidewater iscsi allow` and `deny`, and the access volume that they change.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use serde::Serialize;
use tidewater_client::{Error, Open, SnapshotError, Volume};
use tidewater_iscsi::{AccessError, AccessList, Allow, Record, Stamp, initiator_name};
use tidewater_proto::{iscsi, reason::Reason};
use tokio::time::{sleep, timeout};

use super::{active_host, get, target_name};
use crate::{
    commands::{Context, repeat::Changed},
    failure::{Code, Failure},
    output::{item, or_dash},
    units::Span,
};

const POLL: Duration = Duration::from_millis(100);
/// How long a change waits for another command's, whose attachment expires sooner if that command was killed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct DenyArgs {
    /// Target name
    #[arg(value_parser = target_name)]
    target: String,
    /// The initiator's iSCSI name, such as iqn.1991-05.com.microsoft:host1
    #[arg(value_parser = initiator_name)]
    initiator: String,
    /// How long to wait until the active host has applied the change; 0s returns at once
    #[arg(long, default_value = "1m")]
    wait: Span,
}

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub(crate) struct AllowArgs {
    #[command(flatten)]
    subject: DenyArgs,
    /// Permit several initiators, because the disk has a cluster file system such as VMFS or CSV
    #[arg(long)]
    shared: bool,
    /// CHAP user name [default: the initiator's name]
    #[arg(long)]
    user: Option<String>,
    /// File with the initiator's CHAP secret [default: a generated secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Replace the initiator's secrets; its open sessions continue
    #[arg(long)]
    new_secret: bool,
    /// Also generate a secret with which the target proves its identity
    #[arg(long)]
    mutual: bool,
    /// Admit any host that claims the initiator's name
    #[arg(long, conflicts_with_all = ["user", "secret_file", "new_secret", "mutual"])]
    no_chap: bool,
    /// Confirm that the initiator has dropped its cache since the volume was rolled back or written elsewhere
    #[arg(long)]
    restarted: bool,
}

pub(super) async fn allow(context: &Context, args: AllowArgs) -> Result<(), Failure> {
    let DenyArgs { target: name, initiator, wait } = args.subject;
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).map_err(|error| {
            Failure::new(Code::Usage, format!("cannot read {}: {error}", path.display()))
        });
        text.map(|text| text.trim_end_matches(['\r', '\n']).to_owned())
    };
    let secret = args.secret_file.map(read).transpose()?;
    let (target, stamp) = get(context, &name).await?;
    let allow = Allow {
        is_shared: args.shared,
        omits_chap: args.no_chap,
        user: args.user,
        secret,
        renews_secrets: args.new_secret,
        is_mutual: args.mutual,
        restarted_after: args.restarted.then_some(target.outside_writer),
    };
    let edit = |list: &mut AccessList| match list.allow(&initiator, &allow) {
        Ok(permission) => Ok(permission.chap.clone()),
        Err(error @ AccessError::NotShared(_)) => {
            Err(Failure::new(Code::Conflict, error.to_string()).hint(
                "deny that initiator first, or add --shared if the disk has a cluster file system",
            ))
        }
        Err(error) => Err(Failure::new(Code::Usage, error.to_string())),
    };
    let (version, Changed { item: chap, changed }) = change(context, &name, stamp, edit).await?;
    await_enforced(context, &name, version, wait.0).await?;
    let target_secret = chap.as_ref().and_then(|chap| chap.target_secret.clone());
    let item = Allowed {
        target: name,
        initiator,
        user: chap.as_ref().map(|chap| chap.user.clone()),
        secret: chap.map(|chap| chap.secret),
        target_user: target_secret.is_some().then(|| target.iqn.clone()),
        target_secret,
        iqn: target.iqn,
    };
    context.output.one(&Changed { item, changed })
}

pub(super) async fn deny(context: &Context, args: DenyArgs) -> Result<(), Failure> {
    let DenyArgs { target: name, initiator, wait } = args;
    let (_, stamp) = get(context, &name).await?;
    let edit = |list: &mut AccessList| Ok(list.initiators.remove(&initiator));
    let (version, removed) = change(context, &name, stamp, edit).await?;
    // A repeated command waits too, because the first may have timed out.
    await_enforced(context, &name, version, wait.0).await?;
    if !removed.changed {
        let message = format!("target {name:?} does not allow {initiator}");
        return Err(Failure::new(Code::NotFound, message)
            .hint(format!("`tidewater iscsi show {name}` lists its initiators")));
    }
    context.output.done()
}

/// Edits a target's access list under an exclusive attachment. Returns the list's version and the result of `edit`.
pub(super) async fn change<T>(
    context: &Context,
    target: &str,
    stamp: Stamp,
    edit: impl FnOnce(&mut AccessList) -> Result<T, Failure>,
) -> Result<(u64, Changed<T>), Failure> {
    let volume = open(context, target, Open::exclusive()).await?;
    let changed = async {
        let mut record = read_record(&volume, target, stamp).await?;
        let mut list = record.content().clone();
        let item = edit(&mut list)?;
        let changed = list != *record.content();
        // A blank volume needs its stamp.
        if changed || record.version() == 0 {
            record.store(list).await.context("write the access list")?;
        }
        Ok((record.version(), Changed { item, changed }))
    };
    let changed = changed.await;
    // The write is durable, and the attachment expires if it cannot be ended now.
    drop(volume.close().await);
    changed
}

/// Reads a target's access list, which needs a certificate that may read its secrets.
pub(super) async fn read(
    context: &Context,
    target: &str,
    stamp: Stamp,
) -> Result<AccessList, Failure> {
    let read = async {
        let volume = open(context, target, Open::read_only()).await?;
        let list = read_record(&volume, target, stamp).await.map(|record| record.content().clone());
        drop(volume.close().await);
        Ok(list?)
    };
    let late = |_| Failure::new(Code::TimedOut, "the access volume does not answer");
    timeout(context.timeout, read).await.map_err(late)?
}

async fn read_record(
    volume: &Volume,
    target: &str,
    stamp: Stamp,
) -> anyhow::Result<Record<Volume, AccessList>> {
    let record = Record::open(volume.clone(), stamp).await;
    record.with_context(|| format!("read volume {}", iscsi::access_volume(target)))
}

async fn open(context: &Context, target: &str, options: Open) -> Result<Volume, Failure> {
    let name = iscsi::access_volume(target);
    let options = options.expiring().tool("iscsi", std::process::id().to_string());
    let began = Instant::now();
    loop {
        match context.cluster.volume(&name).open(options.clone()).await {
            Err(error)
                if Error::from(error.clone()).reason() == Some(Reason::Attached)
                    && began.elapsed() < LOCK_TIMEOUT => {}
            opened => return Ok(opened.map_err(SnapshotError::Open)?),
        }
        sleep(POLL).await;
    }
}

/// Waits until no host can act on an earlier list. A host that is promoted later reads the list before it serves.
async fn await_enforced(
    context: &Context,
    name: &str,
    version: u64,
    limit: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    while !limit.is_zero() {
        let (target, _) = get(context, name).await?;
        let active = target.program.as_ref().map_or("", |program| &program.active_instance);
        if active.is_empty()
            || active_host(&target).is_some_and(|host| host.access_version >= version)
        {
            break;
        }
        if began.elapsed() >= limit {
            let message =
                format!("the change is stored, but instance {active:?} has not applied it");
            return Err(Failure::new(Code::TimedOut, message)
                .hint(format!("see `tidewater iscsi show {name}`, and repeat the command")));
        }
        sleep(POLL).await;
    }
    Ok(())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Allowed {
    target: String,
    iqn: String,
    initiator: String,
    /// These two are absent without CHAP.
    user: Option<String>,
    secret: Option<String>,
    /// These two are absent without mutual CHAP.
    target_user: Option<String>,
    target_secret: Option<String>,
}

item! {
    "IscsiPermission" for Allowed, |self, _|
    name: self.initiator;
    "TARGET" => self.iqn,
    "INITIATOR" => self.initiator,
    "USER" => or_dash(self.user.as_ref()),
    "SECRET" => or_dash(self.secret.as_ref()),
    "TARGET USER" => or_dash(self.target_user.as_ref()),
    "TARGET SECRET" => or_dash(self.target_secret.as_ref()),
}
