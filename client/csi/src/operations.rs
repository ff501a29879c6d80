//! Runs one operation per object at a time, and lets it outlast its caller.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tonic::Status;

/// Operations in progress, including those whose callers have given up.
const RUNNING_MAX: usize = 1_024;

/// The keys of the operations in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Operations(Arc<Mutex<BTreeSet<String>>>);

struct Running {
    operations: Operations,
    key: String,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.operations.keys().remove(&self.key);
    }
}

impl Operations {
    /// Runs `work` in its own task, so that a cancelled call cannot stop it midway, and waits until `deadline`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        key: &str,
        deadline: Duration,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let running = self.begin(key)?;
        let task = tokio::spawn(async move {
            let _running = running;
            work.await
        });
        match tokio::time::timeout(deadline, task).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => {
                Err(Status::internal(format!("the operation on {key:?} failed: {error}")))
            }
            Err(_) => Err(Status::deadline_exceeded(format!(
                "the operation on {key:?} is still running after {} s; repeat the call",
                deadline.as_secs()
            ))),
        }
    }

    fn begin(&self, key: &str) -> Result<Running, Status> {
        let mut keys = self.keys();
        if keys.len() >= RUNNING_MAX {
            let message = format!("{RUNNING_MAX} operations are running; repeat the call");
            return Err(Status::unavailable(message));
        }
        if !keys.insert(key.to_owned()) {
            let message = format!("another operation on {key:?} is running; repeat the call");
            return Err(Status::aborted(message));
        }
        Ok(Running { operations: self.clone(), key: key.to_owned() })
    }

    fn keys(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn an_operation_outlasts_its_deadline_and_excludes_others_until_it_ends() {
        let operations = Operations::default();
        let long = Duration::from_mins(1);
        let (finish, finished) = oneshot::channel::<()>();
        let work = async move { Ok(finished.await) };
        let late = operations.run("a", Duration::ZERO, work).await;
        assert_eq!(late.unwrap_err().code(), Code::DeadlineExceeded);
        let second = operations.run("a", long, async { Ok(()) }).await;
        assert_eq!(second.unwrap_err().code(), Code::Aborted);
        operations.run("b", long, async { Ok(()) }).await.unwrap();

        finish.send(()).expect("the operation is still running");
        while !operations.keys().is_empty() {
            tokio::task::yield_now().await;
        }
        operations.run("a", long, async { Ok(()) }).await.unwrap();
    }
}
