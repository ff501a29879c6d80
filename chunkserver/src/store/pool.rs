//! Each shard's claim on the devices, which all shards of a server share.
//!
//! A device's allocator knows only the slots in use. A shard has also promised slots to writes that are not yet
//! destaged, so it publishes its whole claim here, and admits a new chunk only against what the others leave. Nothing
//! is stored: recovery derives the claims from the catalog and the journals.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// What one shard, or several together, take from the pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    /// Slots that hold chunks, or are promised to them.
    pub(crate) slots: u64,
    pub(crate) replicas: u64,
    /// Mixed slots that must be emptied, because other shards may need them for chunks.
    pub(crate) surplus: u64,
}

/// A [`Claim`] that only its shard's thread writes.
#[derive(Debug, Default)]
struct Published {
    slots: AtomicU64,
    replicas: AtomicU64,
    surplus: AtomicU64,
}

/// The claims of all shards.
#[derive(Clone, Debug)]
pub(crate) struct Pool(Arc<[Published]>);

impl Pool {
    pub(crate) fn new(shards: usize) -> Self {
        Self((0..shards.max(1)).map(|_| Published::default()).collect())
    }

    pub(crate) fn account(&self, shard: usize) -> Account {
        Account { pool: self.clone(), shard }
    }
}

/// One shard's access to the pool.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pool: Pool,
    shard: usize,
}

impl Default for Account {
    /// The account of a server's only shard.
    fn default() -> Self {
        Pool::new(1).account(0)
    }
}

impl Account {
    fn own(&self) -> &Published {
        &self.pool.0[self.shard]
    }

    /// Replaces the shard's claim, including all charges.
    pub(crate) fn publish(&self, claim: Claim) {
        self.own().slots.store(claim.slots, SeqCst);
        self.own().replicas.store(claim.replicas, SeqCst);
        self.own().surplus.store(claim.surplus, SeqCst);
    }

    /// Adds a slot to the claim. Growth is published at once, so that no other shard promises the same slot.
    pub(crate) fn charge(&self) {
        self.own().slots.fetch_add(1, SeqCst);
    }

    /// Takes back charges made since the last [`publish`](Self::publish).
    pub(crate) fn refund(&self, slots: u64) {
        let claimed = self.own().slots.fetch_sub(slots, SeqCst);
        assert!(
            claimed >= slots,
            "INV-SLOT: a refund of {slots} slots is within the claim of {claimed}"
        );
    }

    /// The sum of the other shards' claims.
    pub(crate) fn others(&self) -> Claim {
        let others = self.pool.0.iter().enumerate().filter(|(shard, _)| *shard != self.shard);
        others.fold(Claim::default(), |sum, (_, other)| Claim {
            slots: sum.slots + other.slots.load(SeqCst),
            replicas: sum.replicas + other.replicas.load(SeqCst),
            surplus: sum.surplus + other.surplus.load(SeqCst),
        })
    }
}
