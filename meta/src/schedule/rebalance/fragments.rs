#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Moves the fragments of intact bases out of crowded failure domains, and off nearly full servers.

use tidewater_proto::{
    erasure::{Base, BaseState},
    geometry::CHUNK_BYTES,
    ids::ServerId,
};

use super::{
    BATCH,
    spread::{Domains, others, servers_of},
};
use crate::{
    schedule::{
        erasure::placement::Pool,
        placement::{Candidate, NEARLY_FULL},
    },
    state::{ClusterState, command::Command, domains::shared_domains, erasure::Change},
};

/// The servers as the moves chosen so far will leave them.
struct Mover<'a> {
    state: &'a ClusterState,
    domains: Domains,
    servers: Vec<Candidate>,
    receivers: Pool<'a>,
}

impl Mover<'_> {
    fn server(&mut self, id: ServerId) -> Option<&mut Candidate> {
        self.servers.iter_mut().find(|candidate| candidate.server == id)
    }

    /// Moves the fragment in `column` if it should leave its server and another can take it.
    fn choose(&mut self, base: &Base, column: usize, replicas: u8) -> Option<Change> {
        let state = self.state;
        let domains = self.domains;
        let fragment = &base.fragments[column];
        // A fragment is copied from its server, and verified by its hash.
        let is_full =
            self.server(fragment.server).filter(|_| fragment.hash.is_some())?.is_nearly_full();
        let from = &state.servers.get(&fragment.server)?.topology;
        let peers = others(state, &servers_of(base), fragment.server);
        let is_crowded = domains.is_crowded(from, &peers);
        if !is_crowded && !is_full {
            return None;
        }
        let to = self.receivers.replace(base, column, replicas, true)?;
        let here = shared_domains(from, &peers);
        let there = shared_domains(&state.servers.get(&to)?.topology, &peers);
        let bytes = u64::from(base.stripes()) * CHUNK_BYTES;
        // A receiver that became nearly full would pass the fragment on.
        let reason = if is_crowded && there < here {
            "it shares a failure domain with too many others"
        } else if is_full && there <= here && self.server(to)?.fill(bytes) < NEARLY_FULL {
            "its server is nearly full"
        } else {
            return None;
        };
        self.receivers.take(&[to]);
        self.server(to)?.take(0, bytes);
        let source = self.server(fragment.server)?;
        source.free_bytes = source.free_bytes.saturating_add(bytes);
        Some(Change::Replace {
            base: base.id,
            column,
            old: fragment.id,
            to,
            reason: reason.to_owned(),
        })
    }
}

/// Commands that each replace one fragment of an intact base. At most [`BATCH`] replacements run at a time.
pub(crate) fn plan(state: &ClusterState, candidates: &[Candidate]) -> Vec<Command> {
    let index = &state.index.erasure;
    let domains = Domains::of(state);
    if domains.is_single() && !candidates.iter().any(Candidate::is_nearly_full) {
        return Vec::new();
    }
    let unsettled = index.unsettled.iter().filter_map(|&id| state.segment(id));
    let fragments = unsettled.flat_map(|r| &r.coding.bases).flat_map(|base| &base.fragments);
    let wanted = BATCH.saturating_sub(fragments.filter(|f| f.replacement.is_some()).count());
    let mut receivers = candidates.to_vec();
    receivers.retain(|to| !(to.slow || to.unstable || to.is_nearly_full()));
    let receivers = Pool::new(state, &receivers);
    let mut mover = Mover { state, domains, servers: candidates.to_vec(), receivers };
    let settled = index.coded.iter().filter(|id| !index.unsettled.contains(id));
    let bases = settled.filter_map(|&id| state.segment(id)).flat_map(|record| {
        let ready = record.coding.bases.iter().filter(|base| base.state == BaseState::Ready);
        ready.map(move |base| (record, base))
    });
    let commands = bases.filter_map(|(record, base)| {
        let mut columns = 0..base.fragments.len();
        Some(
            columns
                .find_map(|column| mover.choose(base, column, record.replicas))?
                .of(record.segment),
        )
    });
    commands.take(wanted).collect()
}
