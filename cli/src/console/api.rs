//! `GET /api/VIEW[?name=NAME]` returns the output of one read-only CLI command with `-o json`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    extract::{Path, Query, State},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use tokio::sync::Semaphore;

use crate::{
    args::{check_endpoint, query},
    failure::{Code, Failure},
};

/// Maximum concurrent connections. Further clients wait in the listen backlog.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Maximum lifetime of a connection, which serves one request.
pub(super) const CONNECTION_LIMIT: Duration = Duration::from_secs(30);
/// Maximum concurrent commands, which bounds the load on the meta leader.
const COMMANDS_MAX: usize = 16;
/// Short, so that the page soon reports an unreachable cluster.
const CLUSTER_TIMEOUT: &str = "3s";

/// Each view and its command. The request's `name` takes the place of `NAME`, as one argument.
const VIEWS: &[(&str, &str)] = &[
    ("status", "status"),
    ("health", "health"),
    ("members", "cluster members"),
    ("nodes", "node list"),
    ("volumes", "volume list"),
    ("volume", "volume show -- NAME"),
    ("forecast", "predict show -- NAME"),
    ("heat", "tier heat -- NAME"),
    ("programs", "program list"),
    ("usage", "top"),
    ("slos", "slo list"),
    ("migrations", "migration list"),
    ("decisions", "decision list"),
    ("explanation", "explain decision -- NAME"),
];

pub(super) struct Api {
    endpoints: String,
    permits: Arc<Semaphore>,
}

impl Api {
    pub(super) fn new(endpoints: &[String]) -> Result<Self, Failure> {
        endpoints.iter().try_for_each(|endpoint| check_endpoint(endpoint))?;
        Ok(Self { endpoints: endpoints.join(","), permits: Arc::new(Semaphore::new(COMMANDS_MAX)) })
    }

    async fn run(&self, view: &str, name: Option<&str>) -> Result<String, Failure> {
        let Some((_, command)) = VIEWS.iter().find(|&&(known, _)| known == view) else {
            return Err(Failure::new(Code::NotFound, format!("there is no view {view:?}")));
        };
        let flags = ["-o", "json", "--timeout", CLUSTER_TIMEOUT, "--endpoint", &self.endpoints];
        let words = command.split(' ').filter_map(|w| if w == "NAME" { name } else { Some(w) });
        let words: Vec<_> = flags.into_iter().chain(words).map(str::to_owned).collect();
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("never closed");
        let ran = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            query(&words)
        });
        ran.await.map_err(anyhow::Error::from)?
    }
}

pub(super) async fn serve(
    State(api): State<Arc<Api>>,
    Path(view): Path<String>,
    Query(parameters): Query<BTreeMap<String, String>>,
) -> Response {
    let (status, body) = match api.run(&view, parameters.get("name").map(String::as_str)).await {
        Ok(document) => (StatusCode::OK, document),
        Err(failure) => {
            let status = match failure.code {
                Code::Usage => StatusCode::BAD_REQUEST,
                Code::NotFound => StatusCode::NOT_FOUND,
                Code::Conflict => StatusCode::CONFLICT,
                Code::Unreachable | Code::TimedOut => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::BAD_GATEWAY,
            };
            (status, failure.json().to_string())
        }
    };
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
