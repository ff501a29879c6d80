//! Decides when a ring is marked as unsafe to continue in another QEMU process.
//!
//! QEMU completes a migration or a save even without its back end. It then omits the pages that the device has written
//! last, and the record of the requests in flight. The mark is in the guest's memory, so it travels with every such
//! image, and the next gateway refuses the guest. See docs/internals/handover.md.

/// The flags of a marked used ring. Drivers read only the lowest bit. Gateways of different releases share this value.
pub(super) const MARK: u16 = 1 << 15;

/// The facts about a device that concern the marks of all its rings.
#[derive(Clone, Copy, Default)]
pub(super) struct Hazards {
    /// Acknowledged writes may be lost, which only this host can report to the guest.
    pub(super) has_lost_writes: bool,
    /// QEMU starts the rings of a paused guest when it reconnects, and does not stop them before it saves that guest.
    pub(super) may_be_paused: bool,
}

/// A ring that is about to publish its answers.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) is_logged: bool,
    pub(super) answers: u16,
    pub(super) unanswered: u16,
}

impl Hazards {
    /// Whether the ring must be marked after `batch`. During a migration, only the device's stop removes a mark.
    pub(super) fn need_mark(self, was_marked: bool, batch: Batch) -> bool {
        let has_answered = was_marked || batch.answers > 0;
        // QEMU would resume at the used index, which is wrong if an answer has overtaken an earlier request.
        let may_have_gaps = has_answered && batch.unanswered > 0;
        // An idle disk is marked too. It could otherwise take its lock from the source before a busy disk is refused.
        let may_lose_pages = batch.is_logged && (has_answered || !self.may_be_paused);
        self.has_lost_writes || may_have_gaps || may_lose_pages
    }
}
