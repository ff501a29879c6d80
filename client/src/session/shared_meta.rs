//! Lets the sessions of one thread share their connections to the meta nodes. A connection is driven by the event
//! loop that opened it, so sharing it among threads would let one busy loop delay the others.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
};

use tidewater_proto::{
    meta_client::{MetaClient, MetaError},
    tls::Subscriber,
};

thread_local! {
    static CLIENTS: RefCell<BTreeMap<Vec<String>, Weak<MetaClient>>> = RefCell::default();
}

/// This thread's client for `endpoints`, with its first user's credentials. Its connections close with its last user.
pub(crate) fn client(endpoints: &[String]) -> Result<Rc<MetaClient>, MetaError> {
    CLIENTS.with_borrow_mut(|clients| {
        if let Some(client) = clients.get(endpoints).and_then(Weak::upgrade) {
            return Ok(client);
        }
        let client = Rc::new(MetaClient::subscribed(endpoints, Subscriber::Client)?);
        clients.retain(|_, client| client.strong_count() > 0);
        clients.insert(endpoints.to_vec(), Rc::downgrade(&client));
        Ok(client)
    })
}
