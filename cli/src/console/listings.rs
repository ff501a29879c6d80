//! Lists the backups of each repository, and shares the result. A listing reads every manifest, so it may be slow, and
//! the repository's provider may charge for it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::failure::{Code, Failure};

const LIFETIME: Duration = Duration::from_mins(1);
/// A new backup or a failure ends a listing's lifetime early, but not before this multiple of the time that it took.
const COST_FACTOR: u32 = 10;
/// Shorter than the browser's timeout, which would blame the console's server for a slow repository.
const WAIT: Duration = Duration::from_secs(8);

/// The items that `backup list` prints.
type Backups = Arc<Vec<Value>>;
/// The lock is held during a listing, so a repository that hangs occupies one thread, and delays no other repository.
type Slot = Arc<tokio::sync::Mutex<Option<Listing>>>;

struct Listing {
    result: Result<Backups, String>,
    /// The time of the cluster's latest backup when the listing began.
    last_backup_ms: u64,
    finished: Instant,
    took: Duration,
}

impl Listing {
    fn is_current(&self, last_backup_ms: u64) -> bool {
        let age = self.finished.elapsed();
        let is_complete = self.result.is_ok() && self.last_backup_ms == last_backup_ms;
        age < LIFETIME && (is_complete || age < self.took * COST_FACTOR)
    }
}

/// The latest listing of each repository, by address.
#[derive(Default)]
pub(super) struct Listings(Mutex<BTreeMap<String, Slot>>);

impl Listings {
    /// Returns the kept listing, or else runs `list`, which may block. A listing that outlasts this call continues, and
    /// a later call gets its result.
    pub(super) async fn get(
        &self,
        address: &str,
        last_backup_ms: u64,
        list: impl FnOnce() -> Result<String, Failure> + Send + 'static,
    ) -> Result<Backups, Failure> {
        let slot = self.slot(address);
        let listed = async {
            let mut kept = slot.lock_owned().await;
            if let Some(listing) = kept.as_ref().filter(|kept| kept.is_current(last_backup_ms)) {
                return listing.result.clone();
            }
            let task = tokio::task::spawn_blocking(move || {
                let began = Instant::now();
                let result = parse(list());
                let listing = Listing {
                    result,
                    last_backup_ms,
                    finished: Instant::now(),
                    took: began.elapsed(),
                };
                kept.insert(listing).result.clone()
            });
            task.await.unwrap_or_else(|error| Err(error.to_string()))
        };
        let result = timeout(WAIT, listed).await.map_err(|_| {
            let message =
                format!("repository {address} has not answered yet; the console keeps waiting");
            Failure::new(Code::TimedOut, message)
        })?;
        result.map_err(|cause| {
            Failure::new(
                Code::Other,
                format!("the console's host cannot list repository {address}: {cause}"),
            )
        })
    }

    fn slot(&self, address: &str) -> Slot {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(slots.entry(address.to_owned()).or_default())
    }
}

fn parse(printed: Result<String, Failure>) -> Result<Backups, String> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<Value>,
    }
    let printed = printed.map_err(|failure| failure.message)?;
    let List { items } = serde_json::from_str(&printed).map_err(|error| error.to_string())?;
    Ok(Arc::new(items))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::poll;
    use tokio::time::advance;

    use super::*;

    fn list(count: usize) -> impl FnOnce() -> Result<String, Failure> {
        move || Ok(serde_json::json!({ "items": vec![0; count] }).to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_listing_is_kept_until_it_expires_or_a_backup_finishes() {
        let listings = Listings::default();
        let get = async |last_backup_ms, count| {
            listings.get("/a", last_backup_ms, list(count)).await.unwrap().len()
        };
        assert_eq!([get(0, 1).await, get(0, 2).await, get(7, 3).await], [1, 1, 3]);
        advance(LIFETIME).await;
        assert_eq!(get(7, 4).await, 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_repository_is_named_and_its_late_answer_is_used() {
        let listings = Listings::default();
        let (release, released) = mpsc::channel::<()>();
        let mut hanging = Box::pin(listings.get("/slow", 0, move || {
            released.recv().ok();
            list(1)()
        }));
        assert!(poll!(&mut hanging).is_pending());
        advance(2 * WAIT).await;
        assert!(
            hanging.await.unwrap_err().message.starts_with("repository /slow has not answered")
        );
        assert_eq!(listings.get("/other", 0, list(2)).await.unwrap().len(), 2);
        drop(release);
        assert_eq!(listings.get("/slow", 0, list(3)).await.unwrap().len(), 1);
    }
}
