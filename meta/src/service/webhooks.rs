//! Handlers for webhooks.

use std::ops::RangeInclusive;

use tidewater_proto::{feature_level::RELEASE_0_5, rpc};

use crate::{
    consensus::{Consensus, Reply},
    leader::webhooks::{Deliveries, message, request},
    state::{
        command::Command,
        outcome::Rejected,
        webhooks::{Event, Hook, Kind, Notification, Op, SecretUrl, Topic},
    },
};

const PING_EVERY_MS: RangeInclusive<u64> = 1_000..=86_400_000;

fn kind_of(number: i32) -> Result<Kind, Rejected> {
    match rpc::WebhookKind::try_from(number) {
        Ok(rpc::WebhookKind::Notifications) => Ok(Kind::Notifications),
        Ok(rpc::WebhookKind::Ping) => Ok(Kind::Ping),
        Err(_) => Err(Rejected::invalid("unknown kind of webhook")),
    }
}

fn parse(url: Option<rpc::SecretUrl>) -> Result<Option<SecretUrl>, Rejected> {
    url.map(|url| request::parse(&url.text).map_err(Rejected::invalid)).transpose()
}

pub(super) async fn set_webhook(
    consensus: &Consensus,
    request: rpc::SetWebhookRequest,
) -> Reply<rpc::Empty> {
    let kind = kind_of(request.kind)?;
    let every_ms = if kind == Kind::Ping { request.every_ms } else { 0 };
    let hook = parse(request.url)?.map(|url| Hook { url, every_ms });
    if kind == Kind::Ping && hook.is_some() && !PING_EVERY_MS.contains(&every_ms) {
        return Err(Rejected::invalid("the interval of a ping must be between 1 s and 24 h").into());
    }
    consensus.execute(Command::Webhooks(Op::Set { kind, hook })).await
}

pub(super) async fn test_webhook(
    consensus: &Consensus,
    request: rpc::TestWebhookRequest,
) -> Reply<rpc::TestWebhookReply> {
    let kind = kind_of(request.kind)?;
    let given = parse(request.url)?;
    consensus.linearized().await?;
    let (url, cluster) = {
        let state = &consensus.view().state;
        state.check_level(RELEASE_0_5)?;
        let stored = state.monitoring.webhooks.hook(kind).map(|hook| hook.url.clone());
        let missing = || Rejected::not_found(format!("no {} webhook is set", kind.name()));
        (
            given.or(stored).ok_or_else(missing)?,
            state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone(),
        )
    };
    let test = Notification {
        event: Event::Test,
        time_ms: consensus.wall_ms(),
        topic: Topic::default(),
        message: "this webhook can receive the cluster's findings and failovers".to_owned(),
    };
    let body = (kind == Kind::Notifications).then(|| message::body(&cluster, &[(0, &test)], 0));
    Ok(rpc::TestWebhookReply { failure: request::send(&url, body).await.err() })
}

pub(super) async fn list_webhooks(
    consensus: &Consensus,
    deliveries: &Deliveries,
    request: rpc::ListWebhooksRequest,
) -> Reply<rpc::ListWebhooksReply> {
    consensus.linearized().await?;
    let tables = &consensus.view().state.monitoring.webhooks;
    let kinds = [
        (Kind::Notifications, rpc::WebhookKind::Notifications, tables.queue.len()),
        (Kind::Ping, rpc::WebhookKind::Ping, 0),
    ];
    let webhooks = kinds.into_iter().filter_map(|(kind, number, queued)| {
        let hook = tables.hook(kind)?;
        let results = deliveries.results(kind);
        Some(rpc::Webhook {
            kind: number.into(),
            url: request.reveals.then(|| rpc::SecretUrl { text: hook.url.expose().to_owned() }),
            every_ms: hook.every_ms,
            queued: queued as u64,
            last_success_ms: results.last_success_ms,
            failure: results.failure.map(|(_, cause)| cause),
        })
    });
    Ok(rpc::ListWebhooksReply { webhooks: webhooks.collect() })
}
