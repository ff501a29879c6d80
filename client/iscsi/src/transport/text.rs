//! The `key=value` pairs of login and text PDUs.

use std::{collections::BTreeMap, fmt::Display, net::SocketAddr};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;

use super::{PORTAL_GROUP, Violation};

/// The pairs that an initiator has sent.
pub(crate) type Keys<'a> = BTreeMap<&'a str, &'a str>;

pub(crate) fn parse(data: &[u8]) -> Result<Keys<'_>, Violation> {
    let text = str::from_utf8(data).map_err(|_| Violation("text that is not UTF-8"))?;
    let mut keys = Keys::new();
    for pair in text.split('\0').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').ok_or(Violation("a key without a value"))?;
        if keys.insert(key, value).is_some_and(|earlier| earlier != value) {
            return Err(Violation("two values for one key"));
        }
    }
    Ok(keys)
}

fn strip_prefix<'a>(value: &'a str, prefix: &str) -> Option<&'a str> {
    value
        .split_at_checked(prefix.len())
        .filter(|(head, _)| head.eq_ignore_ascii_case(prefix))
        .map(|(_, rest)| rest)
}

pub(super) fn parse_number(value: &str) -> Option<usize> {
    strip_prefix(value, "0x")
        .map_or_else(|| value.parse(), |digits| usize::from_str_radix(digits, 16))
        .ok()
}

pub(super) fn parse_binary(value: &str) -> Option<Vec<u8>> {
    match strip_prefix(value, "0x") {
        // A leading zero may be left out.
        Some(digits) => hex::decode("0".repeat(digits.len() % 2) + digits).ok(),
        None => BASE64_STANDARD.decode(strip_prefix(value, "0b")?).ok(),
    }
}

/// The pairs that the target sends.
#[derive(Default)]
pub(crate) struct Answers(String);

impl Answers {
    pub(crate) fn put(&mut self, key: &str, value: impl Display) {
        self.0.extend([key, "=", &value.to_string(), "\0"]);
    }

    pub(super) fn put_binary(&mut self, key: &str, value: &[u8]) {
        self.put(key, format_args!("0x{}", hex::encode(value)));
    }

    pub(crate) fn put_portal(&mut self, portal: SocketAddr) {
        // An initiator cannot use this host's IPv6 scope, or an IPv4 address in IPv6 form.
        let portal = SocketAddr::new(portal.ip().to_canonical(), portal.port());
        self.put("TargetAddress", format_args!("{portal},{PORTAL_GROUP}"));
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        self.0.into()
    }
}
