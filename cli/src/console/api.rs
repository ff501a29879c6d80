//! `GET /api/VIEW` returns either the output of a read-only CLI command with `-o json`, or one of the [`views`](super::views).

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Path, Query, State, rejection::QueryRejection},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use tidewater_client::Cluster;
use tidewater_proto::rpc;
use tokio::sync::Semaphore;

use super::{
    cache::{Answer, Cache},
    listings::Listings,
    repositories::{self, Origin, Repositories},
    views::{Parameters, View},
};
use crate::{
    args::{check_endpoint, query},
    commands::Context,
    failure::{Code, Failure},
    output::{Format, Output},
};

/// Maximum concurrent commands and views, which bounds the load on the meta leader.
const COMMANDS_MAX: usize = 16;
/// Short, so that the page soon reports an unreachable cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Just below the pages' refresh period, so that one tab sees a new answer each time.
pub(super) const FAST: Duration = Duration::from_millis(1_900);
const SLOW: Duration = Duration::from_secs(10);

/// Each view, its command and the time for which its answer is shared. The request's `name` takes the place of
/// `NAME`, as one argument.
const COMMANDS: &[(&str, &str, Duration)] = &[
    ("status", "status", FAST),
    ("health", "health", FAST),
    ("members", "cluster members", FAST),
    ("hosts", "host list", FAST),
    ("nodes", "node list", FAST),
    ("volumes", "volume list", FAST),
    ("volume", "volume show -- NAME", FAST),
    ("trash", "volume trash list", FAST),
    ("snapshots", "snapshot list -- NAME", FAST),
    ("forecast", "predict show -- NAME", FAST),
    ("heat", "tier heat -- NAME", SLOW),
    ("programs", "program list", FAST),
    ("iscsi", "iscsi list", FAST),
    ("usage", "top", FAST),
    ("slos", "slo list", FAST),
    ("quotas", "quota list", FAST),
    ("events", "event list", SLOW),
    ("space", "predict space", SLOW),
    ("report", "predict report", SLOW),
    ("jobs", "job list", FAST),
    ("migrations", "migration list", FAST),
    ("decisions", "decision list", FAST),
    ("explanation", "explain decision -- NAME", FAST),
];

pub(super) struct Api {
    endpoints: String,
    /// The views share this connection. Each command opens its own.
    context: Context,
    pub(super) cache: Cache,
    pub(super) repositories: Repositories,
    listings: Listings,
    permits: Arc<Semaphore>,
}

impl Api {
    pub(super) fn new(endpoints: &[String], repositories: Repositories) -> Result<Self, Failure> {
        endpoints.iter().try_for_each(|endpoint| check_endpoint(endpoint))?;
        let cluster = Cluster::builder().endpoints(endpoints).timeout(CLUSTER_TIMEOUT).build()?;
        let output = Output { format: Format::Json, headers: false, exact: true };
        Ok(Self {
            endpoints: endpoints.join(","),
            context: Context { cluster, output, timeout: CLUSTER_TIMEOUT, yes: false },
            cache: Cache::default(),
            repositories,
            listings: Listings::default(),
            permits: Arc::new(Semaphore::new(COMMANDS_MAX)),
        })
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.context.cluster
    }

    async fn answer(&self, name: &str, parameters: &Parameters) -> Answer {
        if name == "repositories" {
            let fetch = async { document(self.repository_list().await) };
            return self.cache.get(name.to_owned(), FAST, Box::pin(fetch)).await;
        }
        if name == "backups" {
            let fetch = async { document(self.backups(parameters).await) };
            return self.cache.get(format!("{name} {parameters:?}"), FAST, Box::pin(fetch)).await;
        }
        if let Some(view) = View::named(name) {
            let key = format!("{view:?} {parameters:?}");
            let fetch = Box::pin(self.view(view, parameters));
            return self.cache.get(key, view.lifetime(parameters), fetch).await;
        }
        let Some(&(_, command, lifetime)) = COMMANDS.iter().find(|(known, ..)| *known == name)
        else {
            return refusal(&Failure::new(Code::NotFound, format!("there is no view {name:?}")));
        };
        let words = self.words(command, parameters.name.as_deref());
        self.cache.get(format!("{words:?}"), lifetime, self.command(words)).await
    }

    async fn repository_list(&self) -> Result<Value, Failure> {
        let row = |(address, origin): (&String, &Origin)| {
            let options: Value = repositories::options(address).into_iter().collect();
            json!({ "address": address, "options": options, "origin": origin })
        };
        let items: Value = self.repositories.all(self.cluster()).await?.iter().map(row).collect();
        Ok(json!({ "items": items }))
    }

    /// A repository's backups, or only those with a volume's name or id. The id finds the backups from before a rename.
    async fn backups(&self, parameters: &Parameters) -> Result<Value, Failure> {
        let Parameters { repo, name, volume_id, .. } = parameters;
        self.repositories.check(self.cluster(), repo).await?;
        let summary = self.cluster().get_summary(rpc::Empty {}).await?;
        let mut words = self.words("backup list", None);
        words.extend(
            repositories::options(repo).iter().map(|(flag, value)| format!("--{flag}={value}")),
        );
        let all = self.listings.get(repo, summary.last_backup_ms, move || query(&words)).await?;
        let is_wanted = |backup: &&Value| {
            name.as_ref().is_none_or(|name| backup["volume"] == *name)
                || (backup["cluster"] == summary.cluster && backup["volumeId"] == *volume_id)
        };
        let items: Vec<_> = all.iter().filter(is_wanted).collect();
        Ok(json!({ "items": items }))
    }

    fn words(&self, command: &str, name: Option<&str>) -> Vec<String> {
        let timeout = format!("{}s", CLUSTER_TIMEOUT.as_secs());
        let flags = ["-o", "json", "--timeout", &timeout, "--endpoint", &self.endpoints];
        let words = command.split(' ').filter_map(|w| if w == "NAME" { name } else { Some(w) });
        flags.into_iter().chain(words).map(str::to_owned).collect()
    }

    async fn command(&self, words: Vec<String>) -> Answer {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("never closed");
        let ran = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            query(&words)
        });
        match ran.await.unwrap_or_else(|error| Err(anyhow::Error::from(error).into())) {
            Ok(document) => (StatusCode::OK, document.into()),
            Err(failure) => refusal(&failure),
        }
    }

    async fn view(&self, view: View, parameters: &Parameters) -> Answer {
        let _permit = self.permits.acquire().await.expect("never closed");
        document(view.fetch(&self.context, parameters).await)
    }
}

fn document(fetched: Result<Value, Failure>) -> Answer {
    match fetched {
        Ok(document) => (StatusCode::OK, document.to_string().into()),
        Err(failure) => refusal(&failure),
    }
}

/// The error response of a handler.
pub(super) struct Refusal(Answer);

impl Refusal {
    /// Refuses with status 403, because 401 would make the browser forget the console's password.
    pub(super) fn forbidden(reason: &str) -> Self {
        Self((StatusCode::FORBIDDEN, refusal(&Failure::new(Code::Other, reason)).1))
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self(refusal(&failure))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        respond(self.0)
    }
}

fn refusal(failure: &Failure) -> Answer {
    let status = match failure.code {
        Code::Usage => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Conflict => StatusCode::CONFLICT,
        Code::Unreachable | Code::TimedOut => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_GATEWAY,
    };
    (status, failure.json().to_string().into())
}

pub(super) async fn serve(
    State(api): State<Arc<Api>>,
    Path(view): Path<String>,
    parameters: Result<Query<Parameters>, QueryRejection>,
) -> Response {
    respond(match parameters {
        Ok(Query(parameters)) => api.answer(&view, &parameters).await,
        Err(rejection) => refusal(&Failure::new(Code::Usage, rejection.body_text())),
    })
}

pub(super) fn respond((status, body): Answer) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
