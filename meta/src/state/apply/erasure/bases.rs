#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The life of a base and its fragments. The checks here hold whatever the leader proposes.

use std::collections::BTreeSet;

use tidewater_proto::{
    erasure::{
        BASES_MAX, Base, BaseId, BaseState, ChunkSet, Coding, Fragment, FragmentHash, Location,
        Order,
    },
    ids::{Epoch, ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord},
};

use super::{commit, thaw};
use crate::state::{
    ClusterState,
    apply::{Step, events::Note},
    command::REPAIR,
    erasure::Change,
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

/// A record being changed, with the ids that the change has taken. Dropping it changes nothing.
struct Draft<'a> {
    state: &'a ClusterState,
    record: SegmentRecord,
    last_id: u64,
    /// The reason and the detail of the event to record.
    event: Option<(EventKind, String, String)>,
}

fn require(condition: bool, otherwise: &str) -> Result<(), Rejected> {
    if condition { Ok(()) } else { Err(Rejected::conflict(otherwise)) }
}

/// Whether [`apply`] would accept the change now.
pub(crate) fn is_applicable(state: &ClusterState, segment: SegmentId, change: &Change) -> bool {
    Draft::of(state, segment, change).is_ok()
}

/// Whether the segment may start a base.
pub(crate) fn may_begin(record: &SegmentRecord) -> bool {
    let coding = &record.coding;
    coding.policy.is_some()
        && coding.order != Some(Order::Thaw)
        && coding.bases.len() < BASES_MAX
        && coding.building().is_none()
        && record.is_served()
        && !record.is_provisional()
}

pub(super) fn apply(step: &mut Step<'_>, segment: SegmentId, change: &Change) -> Outcome {
    let Draft { record, last_id, event, .. } = Draft::of(step.state, segment, change)?;
    if let Some(counters) = step.state.header.counters.get_mut(&Single) {
        counters.replica = last_id;
    }
    let mut actor = REPAIR;
    if let &Change::Hold { until_ms } = change {
        step.state.erasure.holds.insert(segment, until_ms);
        actor = crate::state::apply::predict::ACTOR;
    } else if matches!(change, Change::Release { .. }) {
        step.state.erasure.holds.remove(&segment);
    }
    if let Some((kind, reason, detail)) = event {
        let subject = segment.to_string();
        step.segment_event(kind, None, Note { actor, reason: &reason, subject, detail });
    }
    commit(step, record);
    Ok(Applied::Done)
}

fn base_mut(coding: &mut Coding, id: BaseId) -> Result<&mut Base, Rejected> {
    let base = coding.bases.iter_mut().find(|base| base.id == id);
    base.ok_or_else(|| Rejected::not_found(format!("the segment has no base {id}")))
}

/// Lists fragments among the record's retired replicas, which makes their servers delete them.
pub(super) fn retire(record: &mut SegmentRecord, fragments: impl IntoIterator<Item = Location>) {
    for Location { id, server } in fragments {
        if id != Fragment::ABSENT.id && record.retired.iter().all(|member| member.replica != id) {
            record.retired.push(Member { replica: id, server, fresh: false });
        }
    }
}

impl<'a> Draft<'a> {
    fn of(state: &'a ClusterState, segment: SegmentId, change: &Change) -> Result<Self, Rejected> {
        let record = state.segment(segment).ok_or(Rejected::UnknownSegment { segment })?;
        let last_id = state.header.counters.get(&Single).map_or(0, |counters| counters.replica);
        let mut draft = Self { state, record: record.as_ref().clone(), last_id, event: None };
        match change {
            Change::Begin { revision, servers } => {
                require(record.revision == *revision, "the record has changed")?;
                draft.begin(servers)?;
            }
            Change::Built { base, epoch, chunks, hashes } => {
                draft.built(*base, *epoch, chunks, hashes)?;
            }
            Change::Drain { base, from, reason } => {
                let base = base_mut(&mut draft.record.coding, *base)?;
                require(
                    base.state == *from && *from != BaseState::Draining,
                    "the base has changed",
                )?;
                base.state = BaseState::Draining;
                let detail = format!("{} is draining", base.id);
                draft.note(EventKind::BaseChanged, reason, detail);
            }
            Change::Retire { base, epoch } => draft.retire(*base, *epoch)?,
            &Change::Encoded { id } => {
                require(!record.is_provisional(), "the set may return to its former members")?;
                let order = draft.record.coding.order.take();
                require(order == Some(Order::Encode { id }), "the order has changed")?;
            }
            Change::Damaged { base, fragment } => draft.damaged(*base, *fragment)?,
            Change::Replace { base, column, old, to, reason } => {
                draft.replace(*base, (*column, *old), *to, reason)?;
            }
            Change::Swap { base, old, new } => draft.swap(*base, *old, *new)?,
            Change::Hold { .. } => {
                let is_ordered = matches!(record.coding.order, Some(Order::Encode { .. }));
                require(!is_ordered, "an operator has ordered the segment to encode")?;
                thaw(&mut draft.record.coding);
                draft.note(EventKind::CodingChanged, "a peak is forecast", "thaw".to_owned());
            }
            Change::Release { until_ms } => {
                require(
                    state.erasure.holds.get(&segment) == Some(until_ms),
                    "the hold has changed",
                )?;
            }
        }
        Ok(draft)
    }

    fn note(&mut self, kind: EventKind, reason: &str, detail: String) {
        self.event = Some((kind, reason.to_owned(), detail));
    }

    fn draw(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn begin(&mut self, servers: &[ServerId]) -> Result<(), Rejected> {
        let policy = self.record.coding.policy.filter(|_| may_begin(&self.record));
        let scheme = policy.ok_or_else(|| Rejected::conflict("no base may start now"))?.scheme;
        let known = servers.iter().filter(|server| self.state.servers.contains(server));
        let distinct = known.collect::<BTreeSet<_>>().len();
        if servers.len() != scheme.width() || distinct != scheme.width() {
            return Err(Rejected::BadPlacement { wanted: scheme.width() as u8 });
        }
        let id = BaseId(self.draw());
        let fragments =
            servers.iter().map(|&server| Fragment::new(ReplicaId(self.draw()), server)).collect();
        let state = BaseState::Building;
        let epoch = self.record.epoch;
        let chunks = ChunkSet::default();
        self.record.coding.bases.push(Base { id, state, scheme, epoch, chunks, fragments });
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        let detail = format!("{id} is building as {scheme} on {}", servers.join(" "));
        self.note(EventKind::BaseChanged, "cold data", detail);
        Ok(())
    }

    fn built(
        &mut self,
        id: BaseId,
        epoch: Epoch,
        chunks: &ChunkSet,
        hashes: &[FragmentHash],
    ) -> Result<(), Rejected> {
        let base = base_mut(&mut self.record.coding, id)?;
        let is_current = base.epoch == epoch && self.record.epoch == epoch;
        require(is_current && base.state == BaseState::Building, "the build was abandoned")?;
        if chunks.is_empty() || hashes.len() != base.fragments.len() {
            return Err(Rejected::invalid("a base needs chunks, and a hash for each fragment"));
        }
        base.state = BaseState::Ready;
        base.chunks = *chunks;
        for (fragment, hash) in base.fragments.iter_mut().zip(hashes) {
            fragment.hash = Some(*hash);
        }
        let detail = format!("{id} is ready with {} chunks", chunks.len());
        self.note(EventKind::BaseChanged, "fragments are verified", detail);
        Ok(())
    }

    /// A learner or former member may still refer to the base, and a forced recovery could make it the primary.
    fn retire(&mut self, id: BaseId, epoch: Epoch) -> Result<(), Rejected> {
        let record = &mut self.record;
        require(record.epoch == epoch && record.is_served(), "the primary has changed")?;
        let is_alone = record.learners.is_empty() && record.former.is_empty();
        require(is_alone, "a replica outside the set may refer to the base")?;
        let base = base_mut(&mut record.coding, id)?;
        require(base.state == BaseState::Draining, "the base is not draining")?;
        let fragments: Vec<_> = base.locations().collect();
        record.coding.bases.retain(|base| base.id != id);
        retire(record, fragments);
        self.note(EventKind::BaseChanged, "no references", format!("{id} is retired"));
        Ok(())
    }

    /// Returns the fragment of a built base that has the id `id`, or whose replacement has.
    fn fragment(&mut self, base: BaseId, id: ReplicaId) -> Result<&mut Fragment, Rejected> {
        let base = base_mut(&mut self.record.coding, base)?;
        let column = base.column_of(id).filter(|_| base.is_built());
        Ok(&mut base.fragments[column.ok_or_else(|| Rejected::conflict("the fragment is gone"))?])
    }

    fn damaged(&mut self, base: BaseId, id: ReplicaId) -> Result<(), Rejected> {
        let fragment = self.fragment(base, id)?;
        if let Some(failed) = fragment.replacement.take_if(|new| new.id == id) {
            retire(&mut self.record, [failed]);
            let detail = format!("{id} of {base} on {} is given up", failed.server);
            self.note(EventKind::FragmentChanged, "the rebuild did not finish", detail);
        } else {
            require(!fragment.damaged, "the damage is known")?;
            fragment.damaged = true;
            let detail = format!("{id} of {base} on {} is damaged", fragment.server);
            self.note(EventKind::FragmentChanged, "reported by a server", detail);
        }
        Ok(())
    }

    fn replace(
        &mut self,
        id: BaseId,
        (column, old): (usize, ReplicaId),
        server: ServerId,
        reason: &str,
    ) -> Result<(), Rejected> {
        if !self.state.servers.contains(&server) {
            return Err(Rejected::UnknownServer { server });
        }
        let new = Location { id: ReplicaId(self.draw()), server };
        let base = base_mut(&mut self.record.coding, id)?;
        if base.locations().any(|at| at.server == server && at.id != old) {
            return Err(Rejected::ServerTaken { server });
        }
        // Without the hash, a replacement could not be verified.
        let is_free =
            |f: &&mut Fragment| f.id == old && f.replacement.is_none() && f.hash.is_some();
        let fragment = base.fragments.get_mut(column).filter(is_free);
        fragment.ok_or_else(|| Rejected::conflict("the fragment has changed"))?.replacement =
            Some(new);
        let detail = format!("{} on {server} will replace {old} of {id}", new.id);
        self.note(EventKind::FragmentChanged, reason, detail);
        Ok(())
    }

    fn swap(&mut self, base: BaseId, old: ReplicaId, new: ReplicaId) -> Result<(), Rejected> {
        let fragment = self.fragment(base, new)?;
        let built = fragment.replacement.filter(|at| at.id == new && fragment.id == old);
        let built = built.ok_or_else(|| Rejected::conflict("the fragment has changed"))?;
        let replaced = fragment.location();
        *fragment = Fragment { hash: fragment.hash, ..Fragment::new(new, built.server) };
        retire(&mut self.record, [replaced]);
        let detail = format!("{new} on {} has replaced {old} of {base}", built.server);
        self.note(EventKind::FragmentChanged, "the replacement is verified", detail);
        Ok(())
    }
}
