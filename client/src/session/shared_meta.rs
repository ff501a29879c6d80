//! Lets the sessions of one thread share their connections to the meta nodes. A connection is driven by the event
//! loop that opened it, so sharing it among threads would let one busy loop delay the others.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::Deref,
    rc::{Rc, Weak},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _};
use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient, MetaError, News},
    rpc,
    tls::Subscriber,
};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

const RENEWAL_PERIOD: Duration = Duration::from_mins(1);

thread_local! {
    static CLIENTS: RefCell<BTreeMap<Vec<String>, Weak<SharedMeta>>> = RefCell::default();
}

/// A meta client that may carry thousands of watches.
pub(crate) struct SharedMeta {
    client: MetaClient,
    renewals: Rc<Renewals>,
}

impl Deref for SharedMeta {
    type Target = MetaClient;

    fn deref(&self) -> &MetaClient {
        &self.client
    }
}

impl SharedMeta {
    /// Like [`MetaClient::begin_watch`], but [`Renewals`] decides when the watch ends.
    pub(super) async fn begin_shared_watch(
        &self,
        timeouts: CallTimeouts,
        request: rpc::WatchRequest,
    ) -> Result<News, MetaError> {
        let call =
            |mut meta: rpc::meta_client::MetaClient<_>| async move { meta.watch(request).await };
        let news = self.call(timeouts, call).await?.map_err(|status| MetaError::from(&status));
        let due = Rc::clone(&self.renewals).due(self.current_node());
        self.refresh_nodes(timeouts).await;
        Ok(news.take_until(due).boxed_local())
    }
}

/// Renewing a watch finds the leader and refreshes the list of meta nodes. That serves all watches of a client, so they
/// take turns, unless a renewal has led to another node.
#[derive(Default)]
struct Renewals {
    turn: Mutex<()>,
    /// The node of the newest watch.
    node: watch::Sender<String>,
}

impl Renewals {
    /// Resolves when a watch that has just started on `node` must end.
    async fn due(self: Rc<Self>, node: String) {
        self.node.send_if_modified(|newest| std::mem::replace(newest, node.clone()) != node);
        let mut newest = self.node.subscribe();
        let _turn = tokio::select! {
            turn = self.turn.lock() => Some(turn),
            _ = newest.wait_for(|newest| *newest != node) => None,
        };
        sleep(RENEWAL_PERIOD).await;
    }
}

/// This thread's client for `endpoints`, with its first user's credentials. Its connections close with its last user.
pub(crate) fn client(endpoints: &[String]) -> Result<Rc<SharedMeta>, MetaError> {
    CLIENTS.with_borrow_mut(|clients| {
        if let Some(client) = clients.get(endpoints).and_then(Weak::upgrade) {
            return Ok(client);
        }
        let client = MetaClient::subscribed(endpoints, Subscriber::Client)?;
        let client = Rc::new(SharedMeta { client, renewals: Rc::default() });
        clients.retain(|_, client| client.strong_count() > 0);
        clients.insert(endpoints.to_vec(), Rc::downgrade(&client));
        Ok(client)
    })
}

#[cfg(test)]
mod tests {
    use tokio::task::spawn_local;

    use super::*;

    #[tokio::test(flavor = "local", start_paused = true)]
    async fn one_watch_is_renewed_per_period_until_the_node_changes() {
        let renewals = Rc::<Renewals>::default();
        let start = |node: &str| spawn_local(Rc::clone(&renewals).due(node.to_owned()));
        let watches: Vec<_> = (0..100).map(|_| start("a")).collect();
        let ended = || watches.iter().filter(|watch| watch.is_finished()).count();
        sleep(RENEWAL_PERIOD * 7 / 2).await;
        assert_eq!(ended(), 3);
        let _moved = start("b");
        sleep(RENEWAL_PERIOD * 3 / 2).await;
        assert_eq!(ended(), 100);
    }
}
