//! What the loops share: errors, retries, deadlines and events.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::StreamExt as _;
use k8s_openapi::{
    api::core::v1::{NodeSelectorRequirement, ObjectReference},
    serde::de::DeserializeOwned,
};
use kube::{
    Api, Client, Resource, ResourceExt as _,
    runtime::{
        controller::{self, Action},
        events::EventType,
        reflector::Store,
        watcher,
    },
};
use tidewater_proto::numeric::Backoff;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::{controller::Controller, events::Events};

/// Maximum concurrent reconciliations per kind of Kubernetes object.
const CONCURRENCY: u16 = 16;
/// Longer than the deadline of the Controller service. The Kubernetes client has no timeout of its own.
const DEADLINE: Duration = Duration::from_secs(90);
const RETRY: Backoff<Duration> = Backoff::new(Duration::from_millis(500), Duration::from_mins(1));
/// Objects whose failures are counted. An object that is deleted while it fails leaves its count behind.
const FAILING_MAX: usize = 100_000;

/// Why an object could not be reconciled. Every step is repeated later.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the Kubernetes API failed: {}", explain(.0))]
    Kubernetes(#[from] kube::Error),
    #[error("{}", .0.message())]
    Storage(#[from] Status),
    /// The object asks for something that the driver cannot provide, or not yet.
    #[error("{0}")]
    Refused(String),
    #[error("timed out waiting for the Kubernetes API")]
    TimedOut,
}

fn explain(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

impl Error {
    /// Whether the step only met a concurrent change, which users need not hear of.
    pub(super) fn is_race(&self) -> bool {
        match self {
            Self::Kubernetes(kube::Error::Api(status)) => matches!(status.code, 404 | 409),
            Self::Storage(status) => status.code() == Code::Aborted,
            _ => false,
        }
    }
}

/// Bounds a step that calls the Kubernetes API.
pub(super) async fn within<T, E: Into<Error>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, Error> {
    timeout(limit, step).await.map_err(|_| Error::TimedOut)?.map_err(Into::into)
}

pub(super) struct Context {
    pub(super) client: Client,
    pub(super) controller: Controller,
    /// Selects the nodes that run the node plugin.
    pub(super) node_labels: Vec<NodeSelectorRequirement>,
    pub(super) events: Events,
    /// Consecutive failures, by the object's UID.
    failures: Mutex<BTreeMap<Option<String>, u32>>,
}

impl Context {
    pub(super) fn new(
        client: Client,
        controller: Controller,
        identity: String,
        node_labels: Vec<NodeSelectorRequirement>,
    ) -> Self {
        let events = Events::new(client.clone(), identity);
        Self { client, controller, node_labels, events, failures: Mutex::default() }
    }

    /// Runs `step`, and records its failure on `object` as a warning with this `reason`.
    pub(super) async fn reporting(
        &self,
        object: ObjectReference,
        reason: &str,
        step: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let result = Box::pin(within(DEADLINE, step)).await;
        if let Some(error) = result.as_ref().err().filter(|error| !error.is_race()) {
            tracing::warn!(namespace = object.namespace, name = object.name, %error, "{reason}");
            self.events.record(&object, EventType::Warning, reason, error.to_string()).await;
        }
        result
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<Option<String>, u32>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn retry(&self, uid: Option<String>) -> Action {
        let mut failures = self.failures();
        if failures.len() >= FAILING_MAX {
            failures.clear();
        }
        let count = failures.entry(uid).or_default();
        let delay = RETRY.nth(*count);
        *count = count.saturating_add(1);
        Action::requeue(delay)
    }
}

/// Returns a cache of all objects of a kind, and the loop that fills it and calls `step` for each change.
pub(super) fn all<K, F>(
    context: &Arc<Context>,
    step: fn(Arc<K>, Arc<Context>) -> F,
) -> (Store<K>, impl Future<Output = ()> + use<K, F>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let objects = Api::<K>::all(context.client.clone());
    let runner = controller::Controller::new(objects, watcher::Config::default())
        .with_config(controller::Config::default().concurrency(CONCURRENCY));
    let store = runner.store();
    let reconcile = move |object: Arc<K>, context: Arc<Context>| async move {
        let uid = object.uid();
        step(object, Arc::clone(&context)).await?;
        context.failures().remove(&uid);
        Ok::<_, Error>(Action::await_change())
    };
    let retry = |object: Arc<K>, _: &Error, context: Arc<Context>| context.retry(object.uid());
    let results = runner.run(reconcile, retry, Arc::clone(context));
    let run = results.for_each(|result| async move {
        if let Err(controller::Error::QueueError(error)) = result {
            tracing::warn!(%error, "cannot watch {}", K::plural(&()));
        }
    });
    (store, Box::pin(run))
}
