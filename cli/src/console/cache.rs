//! Shares answers between browsers, so that further tabs cost the cluster nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use axum::http::StatusCode;
use bytes::Bytes;
use tokio::time::Instant;

/// Answers kept at a time. Further requests bypass the cache.
const ENTRIES_MAX: usize = 256;
/// A long answer costs the leader more, so each this many bytes keep it for another lifetime.
const BYTES_PER_LIFETIME: usize = 128 << 10;
const LIFETIME_MAX: Duration = Duration::from_mins(1);
const FAILURE_LIFETIME: Duration = Duration::from_millis(500);

pub(super) type Answer = (StatusCode, Bytes);
/// An answer and its expiry. The lock is held while the answer is fetched.
type Slot = Arc<tokio::sync::Mutex<Option<(Answer, Instant)>>>;

#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, Slot>>);

impl Cache {
    fn slot(&self, key: String) -> Slot {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot.try_lock().is_ok_and(|kept| kept.as_ref().is_some_and(|kept| now < kept.1))
        });
        if slots.len() >= ENTRIES_MAX && !slots.contains_key(&key) {
            return Slot::default();
        }
        Arc::clone(slots.entry(key).or_default())
    }

    /// Forgets every answer, so that the pages show the result of an action at once.
    pub(super) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns the kept answer for `key`, or else awaits `fetch`. Concurrent callers share one fetch.
    pub(super) async fn get(
        &self,
        key: String,
        lifetime: Duration,
        fetch: impl Future<Output = Answer>,
    ) -> Answer {
        let slot = self.slot(key);
        let mut kept = slot.lock().await;
        if let Some((answer, _)) = kept.as_ref().filter(|kept| Instant::now() < kept.1) {
            return answer.clone();
        }
        let answer = fetch.await;
        let lifetimes = 1 + (answer.1.len() / BYTES_PER_LIFETIME) as u32;
        let lifetime = if answer.0.is_success() { lifetime * lifetimes } else { FAILURE_LIFETIME };
        *kept = Some((answer.clone(), Instant::now() + lifetime.min(LIFETIME_MAX)));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const LIFETIME: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_fetch_until_it_expires() {
        let cache = Cache::default();
        let fetches = Cell::new(0);
        let get = |key: usize| {
            cache.get(key.to_string(), LIFETIME, async {
                fetches.set(fetches.get() + 1);
                sleep(Duration::from_millis(100)).await;
                (StatusCode::OK, Bytes::new())
            })
        };
        join_all([0, 0, 0, 1].map(get)).await;
        get(0).await;
        assert_eq!(fetches.get(), 2);
        sleep(LIFETIME).await;
        get(0).await;
        assert_eq!(fetches.get(), 3);
        join_all((0..2 * ENTRIES_MAX).map(get)).await;
        assert_eq!(cache.0.lock().expect("not poisoned").len(), ENTRIES_MAX);
    }
}
