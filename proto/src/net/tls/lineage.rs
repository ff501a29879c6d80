//! Lines of renewals. A *line* consists of a certificate and all its renewals.
//!
//! A renewed certificate's serial number contains the id of its line. An ordinary revocation list can therefore revoke
//! the whole line by naming any one of its serial numbers.

use std::{fmt, net::IpAddr};

use x509_parser::extensions::GeneralName;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::{Identity, Role, certificate::Certificate};
use crate::rpc;

/// The common name of a cluster's issuer starts with this.
pub const ISSUER_NAME: &str = "Tidewater issuer";

const LINE_BYTES: usize = 12;
/// Fills the 20 bytes that RFC 5280 allows a serial number.
const SUFFIX_BYTES: usize = 5;
const MEMBER_PREFIX: &[u8] = b"tw\x01";
/// The prefix of a revocation list entry that stops a line's renewals but revokes nothing. No certificate's serial
/// number has this prefix.
const REPLACED_PREFIX: &[u8] = b"tw\x02";

const HOST_URI: &str = "urn:tidewater:host:";
const LOGIN_URI: &str = "urn:tidewater:login-of:";
const REPLACES_URI: &str = "urn:tidewater:replaces:";
const NO_RENEWAL_URI: &str = "urn:tidewater:no-renewal";
const REPLACES_MAX: usize = 16;

/// A certificate and all its renewals. Displays in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line([u8; LINE_BYTES]);

impl Line {
    /// The line of the certificate with this issuer, in DER, and this serial number.
    pub fn of(issuer: &[u8], serial: &[u8]) -> Self {
        Self::embedded(serial)
            .unwrap_or_else(|| Self::truncated(xxh3_128_with_seed(serial, xxh3_64(issuer))))
    }

    /// Extracts the line from a serial number that [`Self::serial`] built. Returns `None` for any other serial number.
    pub fn embedded(serial: &[u8]) -> Option<Self> {
        let (line, suffix) = serial.strip_prefix(MEMBER_PREFIX)?.split_first_chunk()?;
        (suffix.len() == SUFFIX_BYTES).then_some(Self(*line))
    }

    /// Reads the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        let number = u128::from_str_radix(text, 16).ok()?;
        (text.len() == 2 * LINE_BYTES).then(|| Self::truncated(number))
    }

    fn truncated(number: u128) -> Self {
        Self(*number.to_be_bytes().last_chunk().expect("a line is shorter than 16 bytes"))
    }

    /// The serial number of a member of the line.
    pub fn serial(self, suffix: [u8; SUFFIX_BYTES]) -> Vec<u8> {
        [MEMBER_PREFIX, &self.0[..], &suffix[..]].concat()
    }

    /// The entry of a revocation list that stops the line's renewals.
    pub fn replacement_entry(self) -> Vec<u8> {
        [REPLACED_PREFIX, &self.0[..], &[0; SUFFIX_BYTES][..]].concat()
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl rpc::PresentedCertificate {
    /// Maximum number of clients' certificates in a gateway's report.
    pub const PER_REPORT_MAX: usize = 256;

    /// Describes the `chain` of the identity `name`. The chain is empty in plaintext.
    pub fn of(name: String, chain: &[Certificate]) -> Self {
        let Some(leaf) = chain.first() else { return Self::default() };
        let terms = leaf.terms();
        let lines = chain.iter().map(Certificate::line).chain(terms.host).chain(terms.login_of);
        let lines = lines.map(|line| line.to_string()).collect();
        Self { name, serial: leaf.serial.clone().into(), lines }
    }
}

pub(super) fn is_replacement_entry(serial: &[u8]) -> bool {
    serial.strip_prefix(REPLACED_PREFIX).is_some_and(|rest| rest.len() == LINE_BYTES + SUFFIX_BYTES)
}

/// The terms of renewal that a certificate carries as URI names. Renewals inherit them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Terms {
    /// The line of the host's server certificate. Revoking that line also revokes this certificate.
    pub host: Option<Line>,
    /// For a console login, the line of the admin's certificate. Revoking that line also revokes the login.
    pub login_of: Option<Line>,
    /// Lines that stop renewing once this certificate is in use, the newest first.
    pub replaces: Vec<Line>,
    /// Whether the certificate must not be renewed.
    pub is_final: bool,
}

impl Terms {
    /// Ignores the URIs that are not terms.
    pub fn from_uris(uris: &[String]) -> Self {
        let lines = |prefix: &'static str| {
            uris.iter().filter_map(move |uri| Line::parse(uri.strip_prefix(prefix)?))
        };
        Self {
            host: lines(HOST_URI).next(),
            login_of: lines(LOGIN_URI).next(),
            replaces: lines(REPLACES_URI).collect(),
            is_final: uris.iter().any(|uri| uri == NO_RENEWAL_URI),
        }
    }

    /// The URI names of a certificate for `identity` on these terms.
    pub fn uris(&self, identity: &Identity) -> Vec<String> {
        let mut uris = identity.uris();
        uris.extend(self.host.map(|line| format!("{HOST_URI}{line}")));
        uris.extend(self.login_of.map(|line| format!("{LOGIN_URI}{line}")));
        let replaced = self.replaces.iter().take(REPLACES_MAX);
        uris.extend(replaced.map(|line| format!("{REPLACES_URI}{line}")));
        uris.extend(self.is_final.then(|| NO_RENEWAL_URI.to_owned()));
        uris
    }
}

impl Certificate {
    /// The certificate's line of renewals.
    pub fn line(&self) -> Line {
        Line::of(&self.issuer, &self.serial)
    }

    /// The certificate's terms of renewal.
    pub fn terms(&self) -> Terms {
        Terms::from_uris(&self.uris())
    }

    /// Whether this is the certificate of a cluster's issuer, which renews and revokes certificates on behalf of the CA
    /// that signed it.
    pub fn is_delegate(&self) -> bool {
        self.is_ca
            && self.name.strip_prefix("CN=").is_some_and(|name| name.starts_with(ISSUER_NAME))
    }

    /// Whether the certificate may be renewed. A person's admin certificate must expire, unlike a host's.
    pub fn is_renewable(&self) -> bool {
        let terms = self.terms();
        let Ok(identity) = Identity::of_certificate(&self.der) else { return false };
        !terms.is_final && (identity.role != Role::Admin || terms.host.is_some())
    }

    /// The URI subject alternative names.
    pub fn uris(&self) -> Vec<String> {
        self.alternative_names(|name| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        })
    }

    /// The host names and IP addresses among the subject alternative names.
    pub fn hosts(&self) -> Vec<String> {
        self.alternative_names(|name| match *name {
            GeneralName::DNSName(host) => Some(host.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
                v4.or(v6).ok().map(|address| address.to_string())
            }
            _ => None,
        })
    }

    fn alternative_names(&self, select: fn(&GeneralName<'_>) -> Option<String>) -> Vec<String> {
        let parsed = self.x509();
        let names = parsed.subject_alternative_name().ok().flatten();
        names.iter().flat_map(|names| &names.value.general_names).filter_map(select).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn renewal_keeps_its_line_under_any_issuer(
            serial in prop::collection::vec(any::<u8>(), 1..20),
            suffix in any::<[u8; SUFFIX_BYTES]>(),
        ) {
            let line = Line::of(b"root", &serial);
            prop_assert_eq!(Line::of(b"issuer", &line.serial(suffix)), line);
            prop_assert_ne!(Line::of(b"another root", &serial), line);
            prop_assert_ne!(Line::of(b"issuer", &line.replacement_entry()), line);
            prop_assert!(is_replacement_entry(&line.replacement_entry()));
            prop_assert!(!is_replacement_entry(&line.serial(suffix)));
        }

        #[test]
        fn terms_survive_encoding(
            host in prop::option::of(any::<[u8; LINE_BYTES]>().prop_map(Line)),
            replaces in prop::collection::vec(any::<[u8; LINE_BYTES]>().prop_map(Line), 0..REPLACES_MAX),
            is_final in any::<bool>(),
        ) {
            let terms = Terms { host, login_of: replaces.first().copied(), replaces, is_final };
            let uris = terms.uris(&Identity::new("db", Role::Program, vec!["db".into()]));
            prop_assert_eq!(Terms::from_uris(&uris), terms);
        }
    }
}
