//! `tidewater attach`: list and detach the clients of volumes, and announce handovers.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde::Serialize;
use tidewater_client::{Cluster, Handover};
use tidewater_proto::{meta_client::MetaCode, rpc};
use tokio::time::sleep;

use super::{node::TopologyView, volume};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{item, time},
    units::Span,
};

const INCOMING: &str = "incoming";
/// Three heartbeats. The meta leader enforces the same minimum.
const SILENCE_MIN: Duration = Duration::from_secs(6);
const RELEASE_TIME: Duration = Duration::from_secs(3);
const RELEASE_POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the attachments of all volumes, or of one
    List {
        /// Only list attachments of this volume
        volume: Option<String>,
    },
    /// Fence a client and remove its attachment, for example after it crashed
    Detach {
        /// Session id, from `attach list`
        session: u64,
    },
    /// List the clients that are connected to a gateway, or may reconnect
    Clients {
        /// Only list the clients of this volume
        volume: Option<String>,
    },
    /// Let a stale client's address or user open a volume again; stop that client first
    Forget {
        /// Volume name
        volume: String,
        /// The client, from `attach clients`
        client: String,
    },
    /// Let one client of another host open volumes that are in use, and take them at its first write
    Announce {
        #[command(flatten)]
        handover: HandoverArgs,
        /// Time within which the destination must open the volumes, from 1s to 24h
        #[arg(long, value_name = "DURATION", default_value = "5m")]
        expires_in: Span,
    },
    /// Cancel an announced handover, unless its destination has written
    Withdraw(HandoverArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct HandoverArgs {
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Host name of the destination, or its gateway's --host (default this machine)
    #[arg(long, value_name = "HOST")]
    to: Option<String>,
}

impl HandoverArgs {
    fn destination(&self) -> Handover {
        self.to.as_deref().map_or_else(Handover::to_this_host, Handover::to)
    }
}

/// Checks the value of `take-over-after`.
pub(crate) fn check_silence(silence: Option<Span>) -> Result<(), Failure> {
    if silence.is_some_and(|silence| silence.0 < SILENCE_MIN) {
        let why =
            "take-over-after must be at least 6s, or a late heartbeat would fence a running holder";
        return Err(Failure::new(Code::Usage, why));
    }
    Ok(())
}

/// Tries every volume, and returns the first error.
async fn withdraw(context: &Context, volumes: &[String], to: &Handover) -> Result<(), Failure> {
    let calls = volumes.iter().map(|volume| context.cluster.withdraw_handover(volume, to));
    Ok(futures::future::join_all(calls).await.into_iter().collect::<Result<(), _>>()?)
}

async fn warn_unless_announced(context: &Context, args: &HandoverArgs) {
    let host = args.to.clone().unwrap_or_else(tidewater_proto::host_name::current);
    let is_open = |holder: &rpc::Attachment| {
        holder.handover_to.eq_ignore_ascii_case(&host)
            && matches!(
                holder.handover(),
                rpc::HandoverStage::Announced | rpc::HandoverStage::Outgoing
            )
    };
    for name in &args.volumes {
        // The withdrawal reports any error.
        if volume::get(context, name)
            .await
            .is_ok_and(|found| !found.attachments.iter().any(is_open))
        {
            eprintln!("warning: volume {name:?} has no open handover to host {host:?} to withdraw");
        }
    }
}

/// Waits briefly while a volume has an attachment that `is_in_the_way`. A gateway releases an on-demand volume about a
/// second after its last client has left. The caller's next request reports a holder that stays.
pub(super) async fn await_release(
    cluster: &Cluster,
    name: &str,
    is_in_the_way: impl Fn(&rpc::Attachment) -> bool,
) {
    let deadline = Instant::now() + RELEASE_TIME;
    let may_leave = |holder: &rpc::Attachment| is_in_the_way(holder) && !holder.expiring;
    while Instant::now() < deadline {
        let found = cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() }).await;
        if !found.is_ok_and(|volume| volume.attachments.iter().any(may_leave)) {
            return;
        }
        sleep(RELEASE_POLL).await;
    }
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::List { volume: name } => {
            let volumes = match name {
                Some(name) => vec![volume::get(context, &name).await?],
                None => volume::list(context, false).await?,
            };
            let all = volumes.iter();
            let views =
                all.flat_map(|v| v.attachments.iter().map(|a| AttachmentView::new(a, &v.name)));
            context.output.list(&views.collect::<Vec<_>>())
        }
        Verb::Clients { volume } => {
            let request = rpc::ListClientsRequest { volume: volume.unwrap_or_default() };
            let marks = context.cluster.list_clients(request).await?.marks;
            context.output.list(&marks.into_iter().map(ClientView::from).collect::<Vec<_>>())
        }
        Verb::Forget { volume, client } => {
            context.cluster.forget_client(rpc::ForgetClientRequest { volume, client }).await?;
            context.output.done()
        }
        Verb::Announce { handover, expires_in } => {
            let to = handover.destination().expires_in(expires_in.0);
            for (done, volume) in handover.volumes.iter().enumerate() {
                match context.cluster.announce_handover(volume, &to).await {
                    Ok(true) => {}
                    Ok(false) => eprintln!(
                        "warning: nothing was announced for volume {volume:?}, which has no exclusive holder"
                    ),
                    Err(error) => {
                        // An announcement that cannot be withdrawn expires.
                        drop(withdraw(context, &handover.volumes[..done], &to).await);
                        return Err(error.into());
                    }
                }
            }
            context.output.done()
        }
        Verb::Withdraw(handover) => {
            warn_unless_announced(context, &handover).await;
            withdraw(context, &handover.volumes, &handover.destination()).await?;
            context.output.done()
        }
        Verb::Detach { session } => {
            context.confirm(&format!("Fence session {session} and end its attachment?"))?;
            let request = rpc::DetachRequest { session, force: true, ..Default::default() };
            context.cluster.detach(request).await.map_err(|error| match error.code {
                MetaCode::Unknown => Failure::from(error)
                    .hint("the previous holder may still write until another writer attaches"),
                _ => error.into(),
            })?;
            context.output.done()
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ClientView {
    volume: String,
    client: String,
    stale: bool,
    recorded: String,
}

impl From<rpc::ClientMark> for ClientView {
    fn from(mark: rpc::ClientMark) -> Self {
        let stale = mark.state() != rpc::ClientState::Current;
        Self { volume: mark.volume, client: mark.client, stale, recorded: time(mark.recorded_ms) }
    }
}

item! {
    "Client" for ClientView, |self, _|
    name: self.client;
    "VOLUME" => self.volume,
    "CLIENT" => self.client,
    "STALE" => if self.stale { "yes" } else { "no" },
    "RECORDED" => self.recorded,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AttachmentView {
    session: u64,
    volume: String,
    mode: &'static str,
    program: String,
    instance: String,
    host: String,
    topology: TopologyView,
    token: u64,
    ready: bool,
    created: String,
    /// `None` if the holder sends no heartbeats.
    heartbeat_age_seconds: Option<u64>,
    expiring: bool,
    handover: &'static str,
    /// The announced host, or empty.
    handover_to: String,
}

impl AttachmentView {
    /// `volume` is the name of the volume attached.
    pub(crate) fn new(a: &rpc::Attachment, volume: &str) -> Self {
        Self {
            session: a.session,
            volume: volume.to_owned(),
            mode: match a.mode() {
                rpc::AttachMode::Exclusive => "exclusive",
                rpc::AttachMode::Shared => "shared",
                rpc::AttachMode::ReadOnly => "read-only",
            },
            program: a.program.clone(),
            instance: a.instance.clone(),
            host: a.host.clone(),
            topology: a.topology.as_ref().into(),
            token: a.token,
            ready: a.ready,
            created: time(a.created_ms),
            heartbeat_age_seconds: a.heartbeat_age_ms.map(|ms| ms / 1_000),
            expiring: a.expiring,
            handover: match a.handover() {
                rpc::HandoverStage::None => "none",
                rpc::HandoverStage::Announced => "announced",
                rpc::HandoverStage::Outgoing => "outgoing",
                rpc::HandoverStage::Claimed => "claimed",
                rpc::HandoverStage::Incoming => INCOMING,
            },
            handover_to: a.handover_to.clone(),
        }
    }

    /// The holder's location, such as "r1/z1/k1/h1", or "-" if unknown.
    pub(crate) fn location(&self) -> String {
        self.topology.text()
    }

    pub(crate) fn volume(&self) -> &str {
        &self.volume
    }

    /// Program and instance, "db/1".
    pub(crate) fn holder(&self) -> String {
        format!("{}/{}", self.program, self.instance)
    }
}

item! {
    "Attachment" for AttachmentView, |self, _|
    name: self.session;
    let is_incoming = self.handover == INCOMING;
    let unready = if is_incoming { INCOMING } else { "fencing" };
    let is_source = !is_incoming && !self.handover_to.is_empty();
    "SESSION" => self.session,
    "VOLUME" => self.volume,
    "MODE" => self.mode,
    "HOLDER" => self.holder(),
    "HOST" => self.host,
    "LOCATION" => self.topology.text(),
    "TOKEN" => self.token,
    "READY" => if self.ready { "yes" } else { unready },
    "CREATED" => self.created,
    "HEARTBEAT" => self.heartbeat_age_seconds.map_or_else(|| "none".to_owned(), |age| format!("{age}s")),
    "HANDOVER" => if is_source { format!("to {}", self.handover_to) } else { "-".to_owned() },
}
