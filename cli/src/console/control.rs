//! The `POST` requests of the API: logging in and out, and previewing, starting and awaiting an action.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, Query, State},
    http::{HeaderMap, StatusCode},
    middleware,
    response::Response,
    routing::post,
};
use bytes::Bytes;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    actions::{self, CommandLine, Runs, Values, targets},
    api::{Api, Refusal, respond},
    logins::Logins,
    origin, views,
};
use crate::failure::{Code, Failure};

struct Control {
    api: Arc<Api>,
    logins: Arc<Logins>,
    runs: Runs,
}

type Shared = State<Arc<Control>>;
type Reply = Result<Response, Refusal>;

pub(super) fn router(api: Arc<Api>, logins: Arc<Logins>) -> Router {
    let runs = Runs::new(Arc::clone(&api));
    Router::new()
        .route("/api/login/begin", post(log_in))
        .route("/api/login/check", post(check_login))
        .route("/api/login/end", post(log_out))
        .route("/api/preview/{action}", post(preview))
        .route("/api/identify/{action}", post(identify))
        .route("/api/start/{action}", post(start))
        .route("/api/await/{run}", post(await_run))
        .route_layer(middleware::from_fn(origin::guard))
        .with_state(Arc::new(Control { api, logins, runs }))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body)
        .map_err(|error| Failure::new(Code::Usage, format!("malformed request: {error}")))
}

fn success(document: &Value) -> Response {
    respond((StatusCode::OK, document.to_string().into()))
}

async fn log_in(State(control): Shared, body: Bytes) -> Reply {
    #[derive(Deserialize)]
    struct Link {
        secret: String,
    }
    let Link { secret } = parse(&body)?;
    let token = control.logins.begin(control.api.cluster(), secret).await?;
    Ok(success(&json!({ "token": token })))
}

async fn check_login(State(control): Shared, headers: HeaderMap) -> Reply {
    Ok(success(&json!({ "user": control.logins.of(&headers)?.user })))
}

async fn log_out(State(control): Shared, headers: HeaderMap) -> Response {
    control.logins.end(&headers);
    success(&json!({}))
}

async fn preview(State(control): Shared, Path(action): Path<String>, body: Bytes) -> Reply {
    let endpoint = views::endpoint_option(control.api.cluster());
    let line = CommandLine::preview(actions::named(&action)?, &parse(&body)?, endpoint.as_deref());
    Ok(success(&json!({ "command": line })))
}

async fn identify(
    State(control): Shared,
    Path(action): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    control.logins.of(&headers)?;
    let action = actions::named(&action)?;
    let values: Values = parse(&body)?;
    Ok(success(&json!(targets::identify(control.api.cluster(), action, &values).await?)))
}

/// The query has the ids that [`identify`] returned when the form was opened.
async fn start(
    State(control): Shared,
    Path(action): Path<String>,
    Query(expected): Query<Values>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    let login = control.logins.of(&headers)?;
    let values: Values = parse(&body)?;
    let action = actions::named(&action)?;
    let mut line = CommandLine::checked(action, &values)?;
    if let Some(address) = &line.repository {
        control.api.repositories.check(control.api.cluster(), address).await?;
    }
    targets::check(control.api.cluster(), action, &values, &expected).await?;
    line.ids = expected;
    let run = control.runs.start(&login, &line).await?;
    Ok(success(&json!({ "run": run, "command": line.to_string() })))
}

async fn await_run(State(control): Shared, Path(run): Path<u64>, headers: HeaderMap) -> Reply {
    control.logins.of(&headers)?;
    Ok(success(&json!(control.runs.wait(run).await?)))
}
