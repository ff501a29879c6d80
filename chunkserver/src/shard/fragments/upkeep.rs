//! Compares the records with the local fragments: reports differences, schedules rebuilds, and moves pieces off
//! draining devices.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::{
    erasure::{CodingReport, Report},
    ids::{ReplicaId, SegmentId},
};

use super::{
    TAGS,
    context::Context,
    holder::{Health, Holder},
    rebuild::{End, Order, Rebuild},
};
use crate::{
    budget::Work,
    replica::Time,
    store::{Device, FragmentStore, Tier},
};

/// Interval at which reports are repeated, and draining devices are searched for pieces.
const PERIOD: Duration = Duration::from_secs(1);
/// Delay before a rebuild is tried again that lacked its sources or space.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay after decoding, too, has produced a wrong hash.
const MISMATCH_DELAY: Duration = Duration::from_mins(5);
/// Maximum pieces found by one search.
const MOVES_QUEUED_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Upkeep {
    /// Segments with a report that their record does not yet reflect.
    unreflected: BTreeSet<SegmentId>,
    repeat_at: Time,
    /// Replacements to build, each with the earliest time of its next attempt.
    orders: BTreeMap<ReplicaId, (Order, Time)>,
    /// Pieces on draining devices.
    moves: Vec<(ReplicaId, u32)>,
    last_move: u64,
    pub(super) reports: Vec<CodingReport>,
}

impl Upkeep {
    pub(super) fn tick(&mut self, context: &mut Context<'_>, holder: &mut Holder) {
        if self.repeat_at <= context.now {
            self.repeat_at = context.now.after(PERIOD);
            holder.changed.append(&mut self.unreflected);
            self.orders.retain(|_, (order, _)| order.base(context).is_some());
            if self.moves.is_empty()
                && context.store.contents.devices().iter().any(Device::is_draining)
            {
                self.find_moves(context, holder);
            }
        }
        for segment in std::mem::take(&mut holder.changed) {
            self.examine(context, holder, segment);
        }
        self.start_move(context);
    }

    fn examine(&mut self, context: &Context<'_>, holder: &Holder, segment: SegmentId) {
        let Some(record) = context.records.get(&segment) else { return };
        let mut reports = Vec::new();
        for built in record.coding.bases.iter().filter(|base| base.is_built()) {
            let base = built.id;
            for (column, fragment) in built.fragments.iter().enumerate() {
                let old = fragment.id;
                let is_intact = holder.health(old) == Health::Intact;
                if fragment.server == context.server && !fragment.damaged && !is_intact {
                    reports.push(Report::Damaged { base, fragment: old });
                }
                let replacement = fragment.replacement.filter(|new| new.server == context.server);
                let Some(id) = replacement.map(|new| new.id) else { continue };
                match holder.health(id) {
                    Health::Intact => reports.push(Report::Rebuilt { base, old, new: id }),
                    Health::Damaged | Health::Lost => {
                        reports.push(Report::Damaged { base, fragment: id });
                    }
                    Health::Incomplete => {
                        let order = Order { segment, base, column, id, decode_only: false };
                        self.orders.entry(id).or_insert((order, context.now));
                    }
                }
            }
        }
        self.unreflected.extend((!reports.is_empty()).then_some(segment));
        self.reports.extend(reports.into_iter().map(|kind| CodingReport { segment, kind }));
    }

    /// Starts the rebuild that has waited longest, unless another shard is rebuilding.
    pub(super) fn next_rebuild(
        &mut self,
        context: &Context<'_>,
        holder: &Holder,
    ) -> Option<Rebuild> {
        loop {
            let due = self.orders.values().filter(|(_, at)| *at <= context.now);
            let &(order, _) = due.min_by_key(|(_, at)| *at)?;
            if let Some(base) = order.base(context)
                && holder.health(order.id) == Health::Incomplete
            {
                let permit = context.shared.budget.rebuilds.take()?;
                return Some(Rebuild::begin(order, base, holder, permit));
            }
            self.orders.remove(&order.id);
        }
    }

    pub(super) fn rebuild_ended(&mut self, now: Time, mut order: Order, end: End) {
        let Order { segment, base, id, .. } = order;
        let (delay, cause) = match end {
            End::Sealed | End::Cancelled => {
                self.orders.remove(&id);
                return;
            }
            End::Unreadable => (RETRY_DELAY, "too few other fragments are readable"),
            End::Unwritable => {
                let kind = Report::Damaged { base, fragment: id };
                self.reports.push(CodingReport { segment, kind });
                (RETRY_DELAY, "this server cannot store it")
            }
            End::Mismatch => {
                let was_decoded = std::mem::replace(&mut order.decode_only, true);
                let delay = if was_decoded { MISMATCH_DELAY } else { Duration::ZERO };
                (delay, "the rebuilt data does not match its checksum")
            }
        };
        tracing::warn!(%segment, %base, fragment = %id, "cannot rebuild a fragment, because {cause}; will retry");
        self.orders.insert(id, (order, now.after(delay)));
    }

    fn find_moves(&mut self, context: &Context<'_>, holder: &Holder) {
        let contents = &*context.store.contents;
        let pieces =
            holder.ids().flat_map(|id| contents.chunk_devices(id, 0).map(move |at| (id, at)));
        let draining = pieces.filter(|(_, (_, device))| contents.devices()[*device].is_draining());
        self.moves =
            draining.map(|(id, (stripe, _))| (id, stripe)).take(MOVES_QUEUED_MAX).collect();
    }

    /// Moves one piece to the slowest tier with room. The next search finds it again if the move fails.
    fn start_move(&mut self, context: &mut Context<'_>) {
        let next =
            self.moves.pop_if(|&mut (id, stripe)| context.admit(Work::MovePiece, id, stripe));
        let Some((id, stripe)) = next else { return };
        let FragmentStore { contents, destaging, moves, .. } = &mut context.store;
        let is_draining =
            contents.device_of(id, stripe).is_some_and(|at| contents.devices()[at].is_draining());
        self.last_move += 1;
        for tier in [Tier::Hdd, Tier::Ssd, Tier::Nvme] {
            if !is_draining
                || moves.move_chunk(contents, destaging, id, stripe, tier, TAGS + self.last_move)
            {
                break;
            }
        }
    }
}
