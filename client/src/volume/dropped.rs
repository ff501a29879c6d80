//! The volumes that are closing in the background, because their last handle was dropped. A program that opens such a
//! volume again, as after an error, must not be refused because of its own earlier attachment.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// The endpoints and the name with which a volume was opened.
pub(super) type Key = (Vec<String>, String);

static CLOSING: Mutex<Vec<(Key, CancellationToken)>> = Mutex::new(Vec::new());

fn closing() -> MutexGuard<'static, Vec<(Key, CancellationToken)>> {
    let mut closing = CLOSING.lock().unwrap_or_else(PoisonError::into_inner);
    closing.retain(|(_, ended)| !ended.is_cancelled());
    closing
}

/// Lists a volume as closing when dropped, until its session has `ended`.
pub(super) struct Guard {
    pub(super) key: Key,
    pub(super) ended: CancellationToken,
}

impl Drop for Guard {
    fn drop(&mut self) {
        closing().push((std::mem::take(&mut self.key), self.ended.clone()));
    }
}

/// Returns a future that waits for the sessions of `key` that are closing now.
pub(super) fn closed(key: &Key) -> impl Future<Output = ()> + use<> {
    let closing = closing();
    let of_key = closing.iter().filter(|(other, _)| other == key);
    let sessions: Vec<_> = of_key.map(|(_, ended)| ended.clone()).collect();
    async move {
        for ended in sessions {
            ended.cancelled().await;
        }
    }
}
