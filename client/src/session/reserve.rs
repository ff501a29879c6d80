//! Selects the writes that must not fail on a full cluster. They use the servers' metadata reserve, and then wait.

use std::cell::OnceCell;

use tidewater_proto::{
    frame::Frame,
    peer::{Action, Refusal},
};

use crate::retry::Event;

/// Decides from a write's offset in the volume and its data.
pub(crate) type IsMetadata = Box<dyn Fn(u64, &[u8]) -> bool + Send>;

#[derive(Default)]
pub(super) struct Reserve(OnceCell<IsMetadata>);

impl Reserve {
    pub(super) fn open_to(&self, is_metadata: IsMetadata) {
        self.0.get_or_init(|| is_metadata);
    }

    /// Whether `event` reports a lack of space for a metadata write.
    pub(super) fn is_needed(&self, event: &Event, frame: &Frame, segment_bytes: u64) -> bool {
        if let Event::Refused(Refusal::NoSpace) | Event::Unplaceable = event
            && let (Some(is_metadata), Frame::Request { request, .. }) = (self.0.get(), frame)
            && let Action::Write { extent, data } | Action::CopyUp { extent, data } =
                &request.action
        {
            let start = u64::from(request.segment.index) * segment_bytes;
            return is_metadata(start + extent.offset(), &data.data);
        }
        false
    }
}
