//! Sets of certificate revocation lists, which only grow.
//!
//! Every list counts, whatever its number or date, so a stale list cannot withdraw a revocation. A list applies only
//! to certificates that were signed with the same key as itself, so holding a list requires no trust in its source.
//! For this purpose, a CA and the cluster issuers that it has delegated to count as one.

use std::{collections::BTreeSet, sync::Arc};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{extensions::ParsedExtension, parse_x509_crl, x509::ReasonCode};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    certificate::{Certificate, pem, printable, serial_number},
    lineage::{Line, is_replacement_entry},
};

/// Maximum total size of the revocation lists that a cluster stores, in PEM.
pub const PUBLISHED_BYTES_MAX: usize = 512 << 10;

/// One revocation list.
#[derive(Debug)]
pub struct List {
    der: Vec<u8>,
    name: String,
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    serials: BTreeSet<Vec<u8>>,
    /// The lines of renewals to which `serials` belong.
    lines: BTreeSet<Line>,
}

impl List {
    fn parse(der: &[u8]) -> Result<Self, String> {
        let (_, list) =
            parse_x509_crl(der).map_err(|error| format!("malformed revocation list: {error}"))?;
        let key_id = list.extensions().iter().find_map(|e| match e.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                id.key_identifier.as_ref().map(|id| id.0.to_vec())
            }
            _ => None,
        });
        let entries = list.iter_revoked_certificates().filter(|entry| {
            entry.reason_code().is_none_or(|(_, reason)| reason != ReasonCode::RemoveFromCRL)
        });
        let serials: BTreeSet<_> = entries.map(|entry| serial_number(entry.raw_serial())).collect();
        Ok(Self {
            der: der.to_vec(),
            name: printable(list.issuer()),
            issuer: list.issuer().as_raw().to_vec(),
            key_id,
            lines: serials.iter().map(|serial| Line::of(list.issuer().as_raw(), serial)).collect(),
            serials,
        })
    }

    /// The list in DER.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Whether the list names `issuer` and is signed with its key.
    pub fn is_issued_by(&self, issuer: &Certificate) -> bool {
        self.issuer == issuer.subject
            && parse_x509_crl(&self.der)
                .is_ok_and(|(_, list)| list.verify_signature(issuer.x509().public_key()).is_ok())
    }

    /// Whether the list has this serial number, given without leading zeros.
    pub fn revokes(&self, serial: &[u8]) -> bool {
        self.serials.contains(serial)
    }

    /// The serial numbers, without leading zeros.
    pub fn serials(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.serials.iter()
    }

    fn names(&self, certificate: &Certificate) -> bool {
        self.issuer == certificate.issuer && self.revokes(&certificate.serial)
    }
}

/// A list, and the key that signed it if the issuer's certificate is known.
#[derive(Clone, Debug)]
struct Entry {
    list: Arc<List>,
    signer: Option<Vec<u8>>,
}

impl Entry {
    fn has_same_issuer(&self, other: &Self) -> bool {
        self.signer.is_some()
            && self.signer == other.signer
            && self.list.issuer == other.list.issuer
    }
}

/// Revocation lists, with the CA certificates that came with them.
#[derive(Clone, Debug, Default)]
pub struct Revocations {
    entries: Vec<Entry>,
    authorities: Vec<Certificate>,
}

impl Revocations {
    /// Reads any number of lists and certificates in PEM, or one of either in DER.
    ///
    /// # Errors
    ///
    /// Returns the reason if one of them is malformed.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        let mut parsed = Self::default();
        // These bytes start a DER sequence of 128 bytes or more. No PEM text starts with them.
        if let [0x30, 0x81..=0x84, ..] = bytes {
            match Certificate::parse(bytes) {
                Some(certificate) => parsed.authorities.push(certificate),
                None => parsed.insert(List::parse(bytes)?.into()),
            }
            return Ok(parsed);
        }
        for der in CertificateDer::pem_slice_iter(bytes) {
            let der = der.map_err(|error| error.to_string())?;
            parsed.authorities.push(Certificate::parse(&der).ok_or("malformed certificate")?);
        }
        for der in CertificateRevocationListDer::pem_slice_iter(bytes) {
            parsed.insert(List::parse(&der.map_err(|error| error.to_string())?)?.into());
        }
        Ok(parsed)
    }

    /// The lists.
    pub fn lists(&self) -> impl Iterator<Item = &List> {
        self.entries.iter().map(|entry| &*entry.list)
    }

    /// The certificates, in the order in which they were read.
    pub fn authorities(&self) -> &[Certificate] {
        &self.authorities
    }

    /// Whether there is no list.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds the certificates of possible issuers. A list can be dropped as redundant only once its signer is known.
    #[must_use]
    pub fn with_authorities(self, authorities: &[Certificate]) -> Self {
        let mut known = Self { entries: Vec::new(), authorities: authorities.to_vec() };
        known.merge(&self);
        known
    }

    /// Adds the lists and certificates of `other`.
    pub fn merge(&mut self, other: &Self) {
        for authority in &other.authorities {
            if !self.authorities.contains(authority) {
                self.authorities.push(authority.clone());
            }
        }
        for entry in &other.entries {
            self.insert(Arc::clone(&entry.list));
        }
    }

    /// Adds a list unless it is redundant, and drops the lists that it makes redundant.
    fn insert(&mut self, list: Arc<List>) {
        let signer = self.authorities.iter().find(|authority| list.is_issued_by(authority));
        let new = Entry { signer: signer.map(|signer| signer.key.clone()), list };
        if !self.covers(&new) {
            self.entries.retain(|old| {
                !(old.has_same_issuer(&new) && old.list.serials.is_subset(&new.list.serials))
            });
            self.entries.push(new);
        }
    }

    fn covers(&self, entry: &Entry) -> bool {
        let own: Vec<_> = self.entries.iter().filter(|own| own.has_same_issuer(entry)).collect();
        let has = |serial: &Vec<u8>| own.iter().any(|own| own.list.serials.contains(serial));
        !own.is_empty() && entry.list.serials.iter().all(has)
            || self.entries.iter().any(|own| own.list.der == entry.list.der)
    }

    /// The lists that `other` does not already cover.
    #[must_use]
    pub fn missing_from(&self, other: &Self) -> Self {
        let mut missing = self.clone();
        missing.entries.retain(|entry| !other.covers(entry));
        missing
    }

    /// Splits the lists into those that `issuer` signed and the others.
    pub fn partition(&self, issuer: &Certificate) -> (Self, Self) {
        let (own, others) =
            self.entries.iter().cloned().partition(|entry| entry.list.is_issued_by(issuer));
        let with = |entries| Self { entries, authorities: self.authorities.clone() };
        (with(own), with(others))
    }

    /// Keeps the lists whose issuer is one of `roots` or descends from one, and the certificates that prove it.
    /// Also returns the issuers of the other lists.
    pub(super) fn trusted_by(&self, roots: &[Certificate]) -> (Self, Vec<String>) {
        let candidates = self.authorities.iter().filter(|authority| authority.is_ca);
        let candidates: Vec<_> = roots.iter().chain(candidates).collect();
        let mut trusted = Self::default();
        let mut ignored = Vec::new();
        for Entry { list, .. } in &self.entries {
            let signers = candidates.iter().filter(|signer| list.is_issued_by(signer));
            let mut paths = signers.map(|signer| signer.with_ancestors(&candidates));
            match paths.find(|path| path.iter().any(|&authority| roots.contains(authority))) {
                Some(path) => trusted.merge(&Self {
                    entries: vec![Entry { list: Arc::clone(list), signer: None }],
                    authorities: path.into_iter().cloned().collect(),
                }),
                None => ignored.push(list.name.clone()),
            }
        }
        (trusted, ignored)
    }

    /// Checks the lists that claim to be from a known CA. A list of an earlier CA with the same name has another key
    /// identifier.
    ///
    /// # Errors
    ///
    /// Names the issuer of a list whose signature is invalid.
    pub fn check_signatures(&self) -> Result<(), String> {
        let claims = |list: &List, authority: &Certificate| {
            list.issuer == authority.subject
                && (list.key_id.is_none() || list.key_id == authority.key_id)
        };
        let unsigned = self.entries.iter().filter(|entry| entry.signer.is_none());
        let mut lists = unsigned.map(|entry| &*entry.list);
        let wrong = lists.find(|list| self.authorities.iter().any(|ca| claims(list, ca)));
        wrong.map_or(Ok(()), |list| {
            Err(format!("the list of {} has an invalid signature", list.name))
        })
    }

    /// Whether the first certificate of `chain` is revoked, or a CA between it and a root.
    pub fn revokes(&self, chain: &[Certificate]) -> bool {
        let known: Vec<_> = chain.iter().chain(&self.authorities).collect();
        if self.revokes_line(chain, &known) {
            return true;
        }
        // Most handshakes end here, without checking a signature.
        if !known.iter().any(|certificate| self.lists().any(|list| list.names(certificate))) {
            return false;
        }
        let path = chain.first().map(|leaf| leaf.with_ancestors(&known)).unwrap_or_default();
        path.iter().any(|certificate| {
            // A root cannot revoke itself.
            let issuers = path.iter().filter(|issuer| issuer.key != certificate.key);
            issuers.filter(|issuer| certificate.is_issued_by(issuer)).any(|issuer| {
                self.lists().any(|list| list.names(certificate) && list.is_issued_by(issuer))
            })
        })
    }

    /// Whether a list revokes any certificate in the leaf's line of renewals, or in the host's or admin's line that the
    /// leaf's terms name.
    fn revokes_line(&self, chain: &[Certificate], known: &[&Certificate]) -> bool {
        let Some(leaf) = chain.first().filter(|leaf| !leaf.is_ca) else { return false };
        let terms = leaf.terms();
        let lines = [Some(leaf.line()), terms.host, terms.login_of];
        let mut naming = self
            .lists()
            .filter(|list| lines.iter().flatten().any(|line| list.lines.contains(line)));
        naming.any(|list| {
            let path: Vec<_> = leaf.with_ancestors(known).into_iter().cloned().collect();
            let mut responsible = path[1..].iter().filter(|ca| ca.answers_for(&path));
            responsible.any(|ca| {
                let mut delegates =
                    known.iter().filter(|link| link.is_delegate() && link.is_issued_by(ca));
                list.is_issued_by(ca) || delegates.any(|delegate| list.is_issued_by(delegate))
            })
        })
    }

    /// Whether a list revokes a member of `line`. Signatures are not checked, so the lists must be trusted.
    pub fn names_line(&self, line: Line) -> bool {
        self.lists().any(|list| list.lines.contains(&line))
    }

    /// Like [`Self::names_line`], for a line that a reissued certificate has replaced.
    pub fn names_replaced(&self, line: Line) -> bool {
        self.lists().any(|list| list.revokes(&line.replacement_entry()))
    }

    /// The number of revoked certificates, and a hash of them that ignores order and dates of issue.
    pub fn digest(&self) -> (u32, u64) {
        let mut hashes = BTreeSet::new();
        for list in self.lists() {
            let issuer = xxh3_64(&list.issuer);
            let revoked = list.serials.iter().filter(|serial| !is_replacement_entry(serial));
            hashes.extend(revoked.map(|serial| xxh3_64_with_seed(serial, issuer)));
        }
        (hashes.len() as u32, hashes.into_iter().fold(0, u64::wrapping_add))
    }

    /// The lists alone in PEM, as `ca-crl.pem` holds them.
    pub fn lists_pem(&self) -> String {
        self.lists().map(|list| pem("X509 CRL", &list.der)).collect()
    }

    /// The lists and the CA certificates in PEM.
    pub fn pem(&self) -> String {
        self.lists_pem() + &self.authorities.iter().map(Certificate::pem).collect::<String>()
    }
}

/// Identifies a version of a cluster's lists. It is 0 if nothing was published.
pub fn published_hash(pem: &str) -> u64 {
    if pem.is_empty() { 0 } else { xxh3_64(pem.as_bytes()).max(1) }
}
