//! The negotiation of a session's operational parameters (RFC 7143, section 13).

use super::{
    Violation,
    pdu::Digests,
    text::{Answers, Keys, parse_number},
};
use crate::scsi::TRANSFER_BYTES_MAX;

/// The longest data segment during a login and in a discovery session.
pub(super) const LOGIN_SEGMENT_BYTES: usize = 8 << 10;
/// The longest data segment that a normal session receives. It also bounds the data that arrives with a command.
pub(super) const SEGMENT_BYTES: usize = 256 << 10;

/// The negotiated values that differ between sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub(crate) digests: Digests,
    /// The longest data segment that the initiator receives.
    pub(crate) segment_bytes: usize,
    /// The longest sequence of data PDUs.
    pub(crate) burst_bytes: usize,
    pub(crate) first_burst_bytes: usize,
    pub(crate) has_immediate_data: bool,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            digests: Digests::default(),
            segment_bytes: LOGIN_SEGMENT_BYTES,
            burst_bytes: 256 << 10,
            first_burst_bytes: 64 << 10,
            has_immediate_data: true,
        }
    }
}

impl Parameters {
    /// Answers the initiator's offers.
    pub(super) fn negotiate(
        &mut self,
        mut offers: Keys<'_>,
        answers: &mut Answers,
    ) -> Result<(), Violation> {
        // The first burst is limited by the maximum burst, so it is answered last.
        let first_burst = offers.remove_entry("FirstBurstLength");
        for (key, offer) in offers.into_iter().chain(first_burst) {
            if key == "MaxRecvDataSegmentLength" {
                self.declare_segment(offer)?;
            } else {
                answers.put(key, self.answer(key, offer).as_deref().unwrap_or("Reject"));
            }
        }
        Ok(())
    }

    /// Applies the initiator's `MaxRecvDataSegmentLength`.
    pub(crate) fn declare_segment(&mut self, value: &str) -> Result<(), Violation> {
        self.segment_bytes =
            parse_length(value).ok_or(Violation("an invalid MaxRecvDataSegmentLength"))?;
        Ok(())
    }

    fn answer(&mut self, key: &str, offer: &str) -> Option<String> {
        let answer = match key {
            "HeaderDigest" => choose_digest(offer, &mut self.digests.header)?,
            "DataDigest" => choose_digest(offer, &mut self.digests.data)?,
            "MaxBurstLength" => {
                self.burst_bytes = parse_length(offer)?.min(TRANSFER_BYTES_MAX as usize);
                return Some(self.burst_bytes.to_string());
            }
            "FirstBurstLength" => {
                self.first_burst_bytes =
                    parse_length(offer)?.min(SEGMENT_BYTES).min(self.burst_bytes);
                return Some(self.first_burst_bytes.to_string());
            }
            "ImmediateData" if matches!(offer, "Yes" | "No") => {
                self.has_immediate_data = offer == "Yes";
                offer
            }
            "DefaultTime2Wait" => {
                parse_number(offer).filter(|&seconds| seconds <= 3600).and(Some(offer))?
            }
            // For these keys, the rules of the negotiation let this value prevail over any offer.
            "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder" => "Yes",
            "MaxConnections" | "MaxOutstandingR2T" => "1",
            "ErrorRecoveryLevel" | "DefaultTime2Retain" => "0",
            "IFMarker" | "OFMarker" | "RDMAExtensions" => "No",
            "TaskReporting" => offer.split(',').find(|&value| value == "RFC3720")?,
            "ImmediateData" | "IFMarkInt" | "OFMarkInt" => return None,
            _ => "NotUnderstood",
        };
        Some(answer.to_owned())
    }
}

fn parse_length(value: &str) -> Option<usize> {
    parse_number(value).filter(|bytes| (512..1 << 24).contains(bytes))
}

fn choose_digest<'a>(offer: &'a str, is_used: &mut bool) -> Option<&'a str> {
    let choice = offer.split(',').find(|value| matches!(*value, "CRC32C" | "None"))?;
    *is_used = choice == "CRC32C";
    Some(choice)
}
