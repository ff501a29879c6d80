//! The fields of an X.509 certificate that revocation and expiry depend on.

use ::pem::{EncodeConfig, LineEnding, Pem};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use x509_parser::{
    certificate::X509Certificate, extensions::ParsedExtension, parse_x509_certificate,
    x509::X509Name,
};

/// A parsed certificate, which has not been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// The whole certificate.
    pub der: CertificateDer<'static>,
    /// The subject, for messages.
    pub name: String,
    /// The subject in DER.
    pub subject: Vec<u8>,
    /// The issuer in DER.
    pub issuer: Vec<u8>,
    /// The serial number, without leading zeros.
    pub serial: Vec<u8>,
    /// The bits of the public key.
    pub key: Vec<u8>,
    /// The subject key identifier.
    pub key_id: Option<Vec<u8>>,
    /// Whether the basic constraints say `CA:TRUE`.
    pub is_ca: bool,
    /// The start of the validity period, in Unix seconds.
    pub from: i64,
    /// The end of the validity period, in Unix seconds.
    pub until: i64,
}

impl Certificate {
    /// Returns `None` if `der` is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, parsed) = parse_x509_certificate(der).ok()?;
        let key_id = parsed.iter_extensions().find_map(|e| match e.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        Some(Self {
            der: der.to_vec().into(),
            name: printable(parsed.subject()),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            serial: serial_number(parsed.raw_serial()),
            key: parsed.public_key().subject_public_key.data.to_vec(),
            key_id,
            is_ca: parsed.is_ca(),
            from: parsed.validity().not_before.timestamp(),
            until: parsed.validity().not_after.timestamp(),
        })
    }

    /// Reads the certificates in PEM text. Returns `None` if there is none, or one is malformed.
    pub fn parse_chain(pem: &[u8]) -> Option<Vec<Self>> {
        let links = CertificateDer::pem_slice_iter(pem).map(|der| Self::parse(&der.ok()?));
        links.collect::<Option<Vec<_>>>().filter(|chain| !chain.is_empty())
    }

    /// Every field of the certificate.
    pub fn x509(&self) -> X509Certificate<'_> {
        parse_x509_certificate(&self.der).expect("it was parsed before").1
    }

    /// Whether the certificate names `issuer` and is signed with its key.
    pub fn is_issued_by(&self, issuer: &Self) -> bool {
        self.issuer == issuer.subject
            && self.x509().verify_signature(Some(issuer.x509().public_key())).is_ok()
    }

    /// Whether this CA issued the first certificate of `chain`, directly or through a cluster's issuer.
    pub fn answers_for(&self, chain: &[Self]) -> bool {
        let Some((leaf, rest)) = chain.split_first() else { return false };
        let mut delegates =
            rest.iter().filter(|link| link.is_delegate() && link.is_issued_by(self));
        leaf.is_issued_by(self) || delegates.any(|delegate| leaf.is_issued_by(delegate))
    }

    /// The certificate in PEM.
    pub fn pem(&self) -> String {
        pem("CERTIFICATE", &self.der)
    }

    /// This certificate, and every one of `candidates` on any path from it towards a root.
    pub(super) fn with_ancestors<'a>(&'a self, candidates: &[&'a Self]) -> Vec<&'a Self> {
        let mut found = vec![self];
        let mut next = 0;
        while let Some(&child) = found.get(next) {
            for &candidate in candidates {
                if !found.contains(&candidate) && child.is_issued_by(candidate) {
                    found.push(candidate);
                }
            }
            next += 1;
        }
        found
    }
}

/// Removes the leading zeros of a big-endian serial number, so that all its spellings compare equal.
pub fn serial_number(bytes: &[u8]) -> Vec<u8> {
    let zeros = bytes.iter().take_while(|&&byte| byte == 0).count();
    if zeros == bytes.len() { vec![0] } else { bytes[zeros..].to_vec() }
}

pub(super) fn printable(name: &X509Name<'_>) -> String {
    name.to_string().replace(char::is_control, "?")
}

/// Encodes `der` as PEM. Lines must end in LF, because the text is stored in the replicated state and hashed.
pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    ::pem::encode_config(&Pem::new(label, der), config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_lines_have_64_characters_and_end_in_lf() {
        let expected = format!("-----BEGIN X-----\n{}\nAA==\n-----END X-----\n", "A".repeat(64));
        assert_eq!(pem("X", &[0; 49]), expected);
    }
}
