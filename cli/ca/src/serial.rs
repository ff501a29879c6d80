//! Serial numbers as text.

use tidewater_base::failure::{Code, Failure};
use tidewater_proto::tls::pki::serial_number;

/// RFC 5280 allows 20 bytes, and some CAs exceed that.
const BYTES_MAX: usize = 64;

/// Reads a serial number as `cert list`, openssl or certtool prints it.
pub fn parse(text: &str) -> Result<Vec<u8>, Failure> {
    let lower = text.to_ascii_lowercase().replace(|c: char| c == ':' || c.is_whitespace(), "");
    let number = lower.strip_prefix("serial=").unwrap_or(&lower);
    // `openssl x509 -text` prints a small number as `4096 (0x1000)`.
    let number = number.strip_suffix(')').and_then(|n| n.split_once('(')).map_or(number, |n| n.1);
    let digits = number.strip_prefix("0x").unwrap_or(number);
    let padding = "0".repeat(digits.len() % 2);
    let bytes = hex::decode(padding + digits).ok();
    let bytes = bytes.filter(|bytes| (1..=BYTES_MAX).contains(&bytes.len())).ok_or_else(|| {
        Failure::new(Code::Usage, format!("invalid serial number {text:?}")).hint(
            "give hexadecimal digits, as `openssl x509 -noout -serial` prints them, or use --cert",
        )
    })?;
    Ok(serial_number(&bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn serial_is_read_in_every_printed_form() {
        for text in ["a0f", "0A0F", "00:0a:0f", " serial=0A0F\n", "0xA0F", "2575 (0xa0f)", "0a 0f"]
        {
            assert_eq!(parse(text).ok(), Some(vec![0x0a, 0x0f]), "{text}");
        }
        assert_eq!(parse("00").ok(), Some(vec![0]));
        for text in ["", ":", "0x", "bob", "-1", "é", &"1".repeat(129)] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn printed_serial_round_trips(bytes in prop::collection::vec(any::<u8>(), 1..24)) {
            prop_assert_eq!(parse(&hex::encode(&bytes)).ok(), Some(serial_number(&bytes)));
        }
    }
}
