//! The metadata cluster's service for the calls of sessions.

use std::sync::Arc;

use tidewater_client::{
    MetaCode, MetaError,
    simulation::{MetaReply, MetaRequest},
};
use tidewater_meta::sim::{Command, SimMeta};
use tidewater_proto::{
    ids::{SessionId, VolumeId},
    record::SegmentRecord,
    rpc,
};

use crate::{
    content::SEGMENT_BYTES,
    machines::Answer,
    meta::{Call, Then, VOLUME_ID, segment},
    net::Site,
    queue::{MS, Micros},
    world::{Event, World},
};

/// The most times that a placement is postponed by `PLACE_PAUSE` to wait for probes and servers, as in production.
const PLACE_CHECKS: u32 = 90;
const PLACE_PAUSE: Micros = 50 * MS;

/// The attempt of a call to which a reply goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) client: u32,
    pub(crate) ask: u64,
}

/// The condition for which a reply waits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Awaited {
    /// The primary of this segment is active.
    Active(u32),
    /// All primaries have acknowledged the attachment's token.
    Ready(SessionId),
}

pub(crate) fn attachment_ended() -> MetaError {
    MetaError::new(MetaCode::NotFound, "the attachment has ended")
}

fn attachment(core: &SimMeta, session: SessionId) -> Result<rpc::Attachment, MetaError> {
    let (token, ready) = core.attachment(session).ok_or_else(attachment_ended)?;
    Ok(rpc::Attachment { session: session.0, token: token.0, ready, ..Default::default() })
}

/// The reply to an attach, with the fields that a session needs for its requests.
pub(crate) fn attach_reply(
    core: &SimMeta,
    volume: VolumeId,
    segment_bytes: u64,
    session: SessionId,
) -> Answer {
    Ok(MetaReply::Attach(rpc::AttachReply {
        attachment: Some(attachment(core, session)?),
        volume: Some(rpc::Volume { id: volume.0, segment_bytes, ..Default::default() }),
        segments: core.records(volume).map(|record| record.as_ref().into()).collect(),
        servers: core.addresses().iter().map(Into::into).collect(),
        ..Default::default()
    }))
}

pub(crate) fn list_reply(record: Option<&Arc<SegmentRecord>>) -> MetaReply {
    let segments = record.map(|record| record.as_ref().into()).into_iter().collect();
    MetaReply::ListSegments(rpc::ListSegmentsReply { segments, ..Default::default() })
}

/// The reply grants no lease on a segment's absence.
pub(crate) fn find_reply(record: Option<&Arc<SegmentRecord>>) -> MetaReply {
    let segment = record.map(|record| record.as_ref().into());
    MetaReply::FindSegment(rpc::FindSegmentReply { segment, ..Default::default() })
}

/// Gives the leader a client's heartbeat, and returns its orders.
pub(crate) fn hear_client(
    core: &mut SimMeta,
    request: &rpc::SessionHeartbeats,
    now: Micros,
) -> MetaReply {
    core.client_heartbeat(request, now / MS);
    let probes = core.exchange_client_probes(request);
    MetaReply::SendHeartbeats(rpc::SessionHeartbeatsReply { probes, ..Default::default() })
}

impl World {
    /// Handles a call that has reached the leader.
    pub(crate) fn serve_client(&mut self, caller: Caller, request: MetaRequest) {
        let core = &mut self.meta.core;
        let answer = match request {
            MetaRequest::Attach(attach) => {
                let is_exclusive = attach.mode() == rpc::AttachMode::Exclusive;
                // Each exclusive client runs beside another server, so that primaries follow the take-overs.
                let is_followed = is_exclusive && core.has_planner();
                let host = is_followed.then(|| format!("store-{}", caller.client + 1));
                let host = host.unwrap_or_default();
                let command = Command::attach(&attach.volume, is_exclusive, attach.request, host);
                return self.propose(command, Then::Attached(caller));
            }
            // A session detaches only after an unanswered attach. Drop the detach too, which leaves an unused attachment.
            MetaRequest::Detach(_) => return,
            MetaRequest::GetAttachment(get) => {
                attachment(core, SessionId(get.session)).map(MetaReply::GetAttachment)
            }
            MetaRequest::ListSegments(list) => Ok(list_reply(core.record(segment(list.first)))),
            MetaRequest::FindSegment(find) => Ok(find_reply(core.record(segment(find.index)))),
            MetaRequest::EnsureSegment(ensure) => return self.place(caller, ensure.index, 0),
            MetaRequest::SendHeartbeats(beats) => Ok(hear_client(core, &beats, self.queue.now())),
            other => return self.fail(format!("the simulated leader does not serve {other:?}")),
        };
        self.answer(caller, answer);
    }

    /// Places a segment, unless it exists. The leader has postponed this call `checks` times.
    pub(crate) fn place(&mut self, caller: Caller, index: u32, checks: u32) {
        let now = self.queue.now() / MS;
        let core = &mut self.meta.core;
        if core.record(segment(index)).is_some() {
            self.meta.waiters.push((caller, Awaited::Active(index)));
            return self.answer_waiters();
        }
        let is_last = checks == PLACE_CHECKS;
        let is_ready = core.prepare_placement(VOLUME_ID, now) || is_last;
        match core.place(segment(index), now).filter(|_| is_ready) {
            Some(command) => self.propose(command, Then::Placed(caller, index)),
            None if is_last => {}
            None => {
                let again = Call::Place { caller, index, checks: checks + 1 };
                self.queue.put(PLACE_PAUSE, Event::Call(again));
            }
        }
    }

    /// Replies to the waiters whose condition now holds.
    pub(crate) fn answer_waiters(&mut self) {
        for (caller, awaited) in std::mem::take(&mut self.meta.waiters) {
            let core = &self.meta.core;
            let answer = match awaited {
                Awaited::Active(index) => {
                    let record = core.record(segment(index)).filter(|record| record.is_active());
                    record.map(|record| Ok(MetaReply::EnsureSegment(record.as_ref().into())))
                }
                Awaited::Ready(session) => {
                    let is_decided = self.settings.attaches_early
                        || core.attachment(session).is_none_or(|(_, is_ready)| is_ready);
                    is_decided.then(|| attach_reply(core, VOLUME_ID, SEGMENT_BYTES, session))
                }
            };
            match answer {
                Some(answer) => self.answer(caller, answer),
                None => self.meta.waiters.push((caller, awaited)),
            }
        }
    }

    pub(crate) fn answer(&mut self, Caller { client, ask }: Caller, answer: Answer) {
        if self.net.is_cut(Site::Meta, Site::Client(client)) {
            return;
        }
        let way = self.net.delay(Site::Meta, &mut self.random);
        self.queue.put(way, Event::Answer { ask, answer: Box::new(answer) });
    }
}
