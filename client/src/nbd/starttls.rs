//! The plaintext part of the handshake on a server that offers TLS. The [`Session`](super::Session) takes over after it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::{Bytes, BytesMut};

use super::{
    cursor::Cursor,
    handshake::put_reply,
    wire::{OPTION_BYTES_MAX, OPTION_HEADER_BYTES, OPTION_MAGIC, option, reply},
};

/// The header of an option.
pub(crate) type OptionHeader = [u8; OPTION_HEADER_BYTES];

/// The response to an option that arrives before TLS.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BeforeTls {
    /// Send the reply and start the TLS handshake.
    Start(Bytes),
    /// The client does not want TLS, and need not use it.
    Plaintext,
    /// Discard the option's data, send the reply and read the next option.
    Refuse { data_bytes: usize, reply: Bytes },
    /// Send the reply, which may be empty, and close.
    Close(Bytes),
}

/// Decides on an option from its header.
pub(crate) fn decide(header: &OptionHeader, is_required: bool) -> BeforeTls {
    let mut cursor = Cursor::new(header);
    let (Some(OPTION_MAGIC), Some(code), Some(length)) = (cursor.u64(), cursor.u32(), cursor.u32())
    else {
        return BeforeTls::Close(Bytes::new());
    };
    let data_bytes = length as usize;
    let encode = |kind, text: &str| {
        let mut out = BytesMut::new();
        put_reply(&mut out, code, kind, text.as_bytes());
        out.freeze()
    };
    let refuse = |kind, text| BeforeTls::Refuse { data_bytes, reply: encode(kind, text) };
    match code {
        option::STARTTLS if data_bytes == 0 => BeforeTls::Start(encode(reply::ACK, "")),
        _ if !is_required => BeforeTls::Plaintext,
        _ if code == option::EXPORT_NAME || data_bytes > OPTION_BYTES_MAX => {
            BeforeTls::Close(Bytes::new())
        }
        option::ABORT => BeforeTls::Close(encode(reply::ACK, "")),
        option::STARTTLS => refuse(reply::ERR_INVALID, "STARTTLS takes no data"),
        _ => refuse(reply::ERR_TLS_REQD, "TLS is required"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_starttls_gets_past_a_server_that_requires_tls(
            code in 0..12u32,
            length in prop_oneof![0..2u32, any::<u32>()],
        ) {
            let parts = [&OPTION_MAGIC.to_be_bytes()[..], &code.to_be_bytes(), &length.to_be_bytes()];
            let header = parts.concat().try_into().expect("a header");
            let is_start = code == option::STARTTLS && length == 0;
            match decide(&header, true) {
                BeforeTls::Start(_) => prop_assert!(is_start),
                BeforeTls::Plaintext => prop_assert!(false, "plaintext was accepted"),
                BeforeTls::Refuse { data_bytes, .. } => {
                    prop_assert!(!is_start && data_bytes <= OPTION_BYTES_MAX);
                }
                BeforeTls::Close(_) => prop_assert!(!is_start),
            }
            prop_assert_eq!(decide(&header, false) == BeforeTls::Plaintext, !is_start);
        }
    }
}
