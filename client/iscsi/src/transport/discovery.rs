//! A discovery session after its login: `SendTargets`, pings and the logout.

use bytes::Bytes;

use super::{
    Link, Violation,
    pdu::{CONTINUES, FINAL, Header, NO_TAG, Pdu, field, opcode},
    text::{self, Answers},
};
use crate::Listing;

/// The transfer tag with which the initiator asks for the rest of an answer.
const REMAINDER: u32 = 1;

pub(super) struct Discovery {
    segment_bytes: usize,
    /// The part of the last answer that has not been sent.
    rest: Bytes,
}

impl Discovery {
    pub(super) fn new(segment_bytes: usize) -> Self {
        Self { segment_bytes, rest: Bytes::new() }
    }

    /// Handles a request, and returns whether the session continues.
    pub(super) fn step(
        &mut self,
        pdu: Pdu,
        link: &mut Link,
        list: impl FnOnce() -> Vec<Listing>,
    ) -> Result<bool, Violation> {
        let header = pdu.header;
        if !link.accept(&header)? {
            return Ok(true);
        }
        match header.opcode() {
            opcode::TEXT => {
                if header.get(field::TRANSFER_TAG) != REMAINDER {
                    self.rest = answer(&pdu.data, &list())?;
                }
                let part = self.rest.split_to(self.rest.len().min(self.segment_bytes));
                let (flags, transfer) =
                    if self.rest.is_empty() { (FINAL, NO_TAG) } else { (CONTINUES, REMAINDER) };
                let reply = Header::new(opcode::TEXT_RESPONSE, flags, header.tag());
                link.send_status(reply.with(field::TRANSFER_TAG, transfer), part);
            }
            opcode::NOP_OUT => link.answer_ping(pdu, self.segment_bytes),
            opcode::LOGOUT => {
                link.send_status(
                    Header::new(opcode::LOGOUT_RESPONSE, FINAL, header.tag()),
                    Bytes::new(),
                );
                return Ok(false);
            }
            _ => link.reject(&header),
        }
        Ok(true)
    }
}

fn answer(request: &[u8], listings: &[Listing]) -> Result<Bytes, Violation> {
    let mut answers = Answers::default();
    for (key, value) in text::parse(request)? {
        if key != "SendTargets" {
            answers.put(key, "NotUnderstood");
            continue;
        }
        for listing in listings
            .iter()
            .filter(|listing| value == "All" || value.eq_ignore_ascii_case(&listing.target))
        {
            answers.put("TargetName", &listing.target);
            for &portal in &listing.portals {
                answers.put_portal(portal);
            }
        }
    }
    Ok(answers.into_bytes())
}
