//! Copy-on-write sharing between cloned simulation states.

use std::{
    cell::Cell,
    hash::{Hash, Hasher},
    ops::Deref,
    rc::Rc,
};

use super::search::hash_of;

/// A copy-on-write value with a cached hash. Exploration creates about a million states, each differing
/// little from its parent.
#[derive(Clone, Debug)]
pub(super) struct Shared<T>(Rc<Hashed<T>>);

#[derive(Clone, Debug)]
struct Hashed<T> {
    value: T,
    hash: Cell<Option<u64>>,
}

impl<T: Clone> Shared<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Rc::new(Hashed { value, hash: Cell::new(None) }))
    }

    pub(super) fn change(&mut self) -> &mut T {
        let hashed = Rc::make_mut(&mut self.0);
        hashed.hash.set(None);
        &mut hashed.value
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Hash> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let hash = self.0.hash.get().unwrap_or_else(|| hash_of(&self.0.value));
        self.0.hash.set(Some(hash));
        state.write_u64(hash);
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0) || self.0.value == other.0.value
    }
}

impl<T: Eq> Eq for Shared<T> {}
