//! An optional text trace of simulation events.

use std::fmt::Write as _;

use bytes::BytesMut;
use tidewater_proto::frame::{self, Frame};
use xxhash_rust::xxh3::Xxh3;

use crate::queue::Micros;

/// Lines of a run. Equal seeds give equal lines, byte for byte.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Option<String>,
}

impl Trace {
    /// Creates a trace that records lines only if `keeps` is set.
    pub(crate) fn new(keeps: bool) -> Self {
        Self { lines: keeps.then(String::new) }
    }

    /// Appends a line. `what` is evaluated only if tracing is enabled.
    pub(crate) fn line(&mut self, now: Micros, what: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            writeln!(lines, "{now:>12} {}", what()).expect("a string takes everything");
        }
    }

    /// Whether lines are kept.
    pub(crate) fn keeps(&self) -> bool {
        self.lines.is_some()
    }

    /// The lines so far.
    pub fn lines(&self) -> &str {
        self.lines.as_deref().unwrap_or_default()
    }
}

/// Summarises a frame, with a hash of its encoding.
pub(crate) fn describe(frame: &Frame) -> String {
    let mut head = BytesMut::new();
    let payload = frame::encode(frame, &mut head);
    let mut hash = Xxh3::new();
    hash.update(&head);
    hash.update(&payload.unwrap_or_default());
    let what = match frame {
        Frame::Hello(_) => "hello".to_owned(),
        Frame::Welcome(_) => "welcome".to_owned(),
        Frame::Request { id, request } => {
            let segment = request.segment;
            let epoch = request.epoch;
            let op = request.op;
            let action = name(&request.action);
            format!("request {id} {segment} {epoch} {}/{} {action}", op.session, op.number)
        }
        Frame::Reply { id, reply } => format!("reply {id} {}", name(reply)),
        Frame::Peer(wire) => {
            let from = wire.from;
            let to = wire.to;
            let epoch = wire.epoch;
            format!("{from} to {to} {epoch} {}", name(&wire.message))
        }
        Frame::Mend(repair) => {
            let from = repair.from;
            let to = repair.to;
            format!("{from} to {to} {}", name(&repair.message))
        }
        Frame::Fragment(body, _) => {
            format!(
                "fragment {:?} {} of c{} piece {}",
                body.kind(),
                body.id,
                body.fragment,
                body.stripe
            )
        }
        Frame::Heat(body) => format!("heat of segment {}", body.index),
        Frame::Verify(body) => format!("c{} to c{} verify {:?}", body.from, body.to, body.kind()),
        Frame::Stream(body) => format!("stream {:x} {:?}", body.id, body.kind()),
        Frame::Leases(wires) => format!("{} lease messages", wires.len()),
    };
    format!("{what} {:016x}", hash.digest())
}

/// The message's debug form, truncated before its payload.
fn name(message: &impl std::fmt::Debug) -> String {
    let mut text = format!("{message:?}");
    if let Some(payload) = text.find("Payload {") {
        text.truncate(payload);
    }
    text.truncate(text.floor_char_boundary(240));
    text
}
