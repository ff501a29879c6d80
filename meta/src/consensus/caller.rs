//! The identity behind the current request, which proposals record as their actor.

use std::sync::Arc;

use tidewater_proto::tls::Identity;

tokio::task_local! {
    pub(crate) static CALLER: Option<Arc<Identity>>;
}

/// The authenticated caller of the request that this task serves. `None` in plaintext and in background tasks.
pub(crate) fn caller() -> Option<Arc<Identity>> {
    CALLER.try_with(Clone::clone).ok().flatten()
}

/// Makes the current [`caller`] visible to a future that runs in another task.
pub(crate) fn for_caller<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CALLER.scope(caller(), future)
}
