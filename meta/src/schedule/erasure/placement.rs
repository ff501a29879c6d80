#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses the servers of fragments, so that coded data survives every failure that its replicas would.
//!
//! A scheme has at least one parity fragment per extra replica. Fragments never share a host, unless the cluster
//! has only one. If replicas span zones, no zone gets more fragments than the scheme can lose.

use tidewater_proto::{
    erasure::{Base, Scheme},
    geometry::CHUNK_BYTES,
    ids::ServerId,
};

use crate::{
    schedule::placement::{Candidate, Needs, pick_where},
    state::{
        ClusterState,
        domains::{zone, zone_limit},
    },
};

/// A server receives no fragment of a new base while it is writing this many.
const BUILDS_MAX: u32 = 16;
/// The same limit for replacements. It is higher, so that encoding cannot delay a repair.
const REBUILDS_MAX: u32 = 32;

/// The servers that can take a fragment, including the effect of the choices made so far.
pub(crate) struct Pool<'a> {
    state: &'a ClusterState,
    /// `copies.learners` counts the fragments being written, and `copies.copies` includes all fragments.
    servers: Vec<Candidate>,
    needs: Needs,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(state: &'a ClusterState, candidates: &[Candidate]) -> Self {
        let mut servers: Vec<_> = candidates.iter().filter(|c| !c.low).cloned().collect();
        for candidate in &mut servers {
            let fragments = state.index.erasure.count(candidate.server);
            candidate.copies.copies += fragments.all;
            candidate.copies.learners = fragments.writing;
        }
        Self { state, servers, needs: Needs::of(state) }
    }

    /// Like [`new`](Self::new), as if no fragment were being written. It shows whether waiting can help.
    pub(crate) fn idle(state: &'a ClusterState, candidates: &[Candidate]) -> Self {
        let mut pool = Self::new(state, candidates);
        for candidate in &mut pool.servers {
            candidate.copies.learners = 0;
        }
        pool
    }

    /// The best server for a fragment of `stripes` pieces, given the servers of the base's other fragments.
    fn pick(
        &self,
        taken: &[ServerId],
        stripes: u32,
        (zone_max, busy): (usize, u32),
    ) -> Option<ServerId> {
        let bytes = u64::from(stripes) * CHUNK_BYTES;
        let rows = taken.iter().filter_map(|server| self.state.servers.get(server));
        let others: Vec<_> = rows.map(|row| &row.topology).collect();
        let fits = |c: &Candidate| {
            let in_zone = others.iter().filter(|other| zone(other) == zone(&c.topology)).count();
            // The fragments being written have yet to show in the free space.
            let has_room = c.free_bytes >= bytes * u64::from(c.copies.learners + 1);
            has_room && c.copies.learners < busy && in_zone < zone_max && !taken.contains(&c.server)
        };
        pick_where(&self.servers, &others, Needs { bytes, ..self.needs }, &fits)
    }

    /// Counts a new fragment on each of `servers`.
    pub(crate) fn take(&mut self, servers: &[ServerId]) {
        for candidate in self.servers.iter_mut().filter(|c| servers.contains(&c.server)) {
            candidate.copies.copies += 1;
            candidate.copies.learners += 1;
        }
    }

    /// Chooses the servers of a new base of `chunks` chunks, by column.
    pub(crate) fn place(&self, scheme: Scheme, replicas: u8, chunks: u32) -> Option<Vec<ServerId>> {
        let limits = (zone_limit(self.state, scheme, replicas), BUILDS_MAX);
        let mut servers = Vec::new();
        while servers.len() < scheme.width() {
            servers.push(self.pick(&servers, scheme.stripes(chunks), limits)?);
        }
        Some(servers)
    }

    /// Chooses the server of a replacement, which may be that of the old fragment. A fragment that `is_lost` may
    /// exceed the zone limit, because the base is safer with it than without.
    pub(crate) fn replace(
        &self,
        base: &Base,
        column: usize,
        replicas: u8,
        is_lost: bool,
    ) -> Option<ServerId> {
        let old = base.fragments[column].id;
        let taken: Vec<_> =
            base.locations().filter(|at| at.id != old).map(|at| at.server).collect();
        let pick = |zone_max| self.pick(&taken, base.stripes(), (zone_max, REBUILDS_MAX));
        let limit = zone_limit(self.state, base.scheme, replicas);
        pick(limit).or_else(|| pick(usize::MAX).filter(|_| is_lost))
    }
}
