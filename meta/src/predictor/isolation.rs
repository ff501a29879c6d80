//! Keeps a panic in a model from stopping the meta node. Every node trains on the same telemetry, so such a
//! panic would otherwise stop the whole metadata cluster.

use std::cell::Cell;

use tokio::task::JoinError;

thread_local! {
    static ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the calling thread is running predictor work, from whose panics the meta node recovers.
///
/// A panic hook that aborts the process should let such a panic unwind.
pub fn recovers_from_panic() -> bool {
    ISOLATED.get()
}

struct Scope;

impl Drop for Scope {
    fn drop(&mut self) {
        ISOLATED.set(false);
    }
}

/// Runs `work` on a blocking thread, and returns its panic as an error. `work` must not change replicated state.
pub(super) async fn isolated<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let scoped = move || {
        ISOLATED.set(true);
        let _scope = Scope;
        work()
    };
    tokio::task::spawn_blocking(scoped).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_isolated_work_is_marked_even_after_a_panic() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            assert!(isolated(recovers_from_panic).await.unwrap());
            assert!(isolated::<()>(|| panic!("on purpose")).await.unwrap_err().is_panic());
            assert!(!tokio::task::spawn_blocking(recovers_from_panic).await.unwrap());
        });
    }
}
