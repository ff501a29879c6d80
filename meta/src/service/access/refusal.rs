//! Bounds the message of every refusal, since messages quote the request.
//!
//! gRPC sends the message as a header. A client resets a stream whose headers exceed 16 KiB, and then takes the node
//! for unreachable.

use http::HeaderMap;
use tonic::Status;

/// The longest message that is sent unchanged, after percent-encoding.
const ENCODED_BYTES_MAX: usize = 8 << 10;
/// Bytes kept at each end of a longer message. The end usually has the reason and the remedy.
const KEPT_BYTES: usize = 400;

/// Removes the middle of an overlong message from the headers of a reply.
pub(super) fn shorten(headers: &mut HeaderMap) {
    let is_long = headers.get(Status::GRPC_MESSAGE).is_some_and(|m| m.len() > ENCODED_BYTES_MAX);
    let Some(status) = is_long.then(|| Status::from_header_map(headers)).flatten() else { return };
    let message = status.message();
    let head = message.floor_char_boundary(KEPT_BYTES);
    let tail = message.ceil_char_boundary(message.len().saturating_sub(KEPT_BYTES)).max(head);
    let short = format!("{}[{} bytes omitted]{}", &message[..head], tail - head, &message[tail..]);
    if let Err(error) = Status::new(status.code(), short).add_header(headers) {
        tracing::warn!(%error, "cannot shorten a refusal");
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        meta_client::{MetaCode, MetaError},
        reason::Reason,
    };
    use tonic::body::Body;

    use super::*;

    #[test]
    fn a_long_refusal_keeps_its_code_its_reason_and_both_ends() {
        for (letter, count) in [("x", 10), ("x", 20_000), ("\u{20ac}", 1_000), (" ", 3_000)] {
            let message = format!("volume \"{}\" is attached", letter.repeat(count));
            let refusal = Reason::Attached.attach_to(Status::failed_precondition(&message));
            let mut reply = refusal.into_http::<Body>();
            shorten(reply.headers_mut());
            assert!(reply.headers()[Status::GRPC_MESSAGE].len() <= ENCODED_BYTES_MAX);
            let got = MetaError::from(&Status::from_header_map(reply.headers()).expect("a status"));
            assert_eq!((got.code, got.reason), (MetaCode::Conflict, Reason::Attached));
            assert!(
                got.message.starts_with("volume \"") && got.message.ends_with("\" is attached")
            );
            assert_eq!(got.message == message, count == 10);
        }
    }
}
