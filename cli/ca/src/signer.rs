//! Signs certificates and revocation lists in a CA's exact name.
//!
//! Verifiers compare names byte by byte, and rcgen cannot represent every name: it keeps one value per attribute type.
//! So rcgen encodes the object with a placeholder issuer, and this module substitutes the real one and signs again.

use anyhow::{Context as _, anyhow};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair,
    PublicKeyData, SigningKey as _,
};
use tidewater_proto::tls::pki::{Certificate, Revocations};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The position of the issuer among the fields of a `TBSCertificate` and of a `TBSCertList` (RFC 5280).
const CERTIFICATE_ISSUER: usize = 3;
const LIST_ISSUER: usize = 2;

/// A CA's key and name.
pub(super) struct Signer {
    issuer: Issuer<'static, KeyPair>,
    subject: Vec<u8>,
    pub(super) key_id: KeyIdMethod,
}

impl Signer {
    pub(super) fn new(authority: &Certificate, key: KeyPair) -> Self {
        let key_id =
            authority.key_id.clone().map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified);
        let mut placeholder = CertificateParams::default();
        placeholder.key_identifier_method = key_id.clone();
        Self { issuer: Issuer::new(placeholder, key), subject: authority.subject.clone(), key_id }
    }

    pub(super) fn certificate(
        &self,
        parameters: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> anyhow::Result<Certificate> {
        let der =
            self.reissue(parameters.signed_by(key, &self.issuer)?.der(), CERTIFICATE_ISSUER)?;
        Certificate::parse(&der).context("the new certificate is malformed")
    }

    pub(super) fn list(
        &self,
        list: &CertificateRevocationListParams,
    ) -> anyhow::Result<Revocations> {
        let der = self.reissue(list.signed_by(&self.issuer)?.der(), LIST_ISSUER)?;
        Revocations::parse(&der).map_err(|reason| anyhow!(reason))
    }

    fn reissue(&self, der: &[u8], position: usize) -> anyhow::Result<Vec<u8>> {
        const MALFORMED: &str = "rcgen produced malformed DER";
        let outer = fields(der).context(MALFORMED)?;
        let [body, algorithm, _] = outer[..] else { anyhow::bail!(MALFORMED) };
        let mut body = fields(body).context(MALFORMED)?;
        *body.get_mut(position).context(MALFORMED)? = &self.subject;
        let body = element(SEQUENCE, &body.concat());
        // A bit string starts with its number of unused bits.
        let signature = element(BIT_STRING, &[vec![0], self.issuer.key().sign(&body)?].concat());
        Ok(element(SEQUENCE, &[&body[..], algorithm, &signature[..]].concat()))
    }
}

/// The sizes of the header and of the contents of the DER element at the start of `der`.
fn sizes(der: &[u8]) -> Option<(usize, usize)> {
    let first = usize::from(*der.get(1)?);
    let Some(count) = first.checked_sub(0x80) else { return Some((2, first)) };
    let length = der.get(2..2 + count)?.iter().fold(0, |sum, &byte| sum << 8 | usize::from(byte));
    Some((2 + count, length))
}

/// The encoded elements of a DER sequence.
fn fields(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = sequence.get(sizes(sequence)?.0..)?;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (header, contents) = sizes(rest)?;
        let (field, after) = rest.split_at_checked(header + contents)?;
        fields.push(field);
        rest = after;
    }
    Some(fields)
}

fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length: Vec<_> = contents.len().to_be_bytes().into_iter().skip_while(|&b| b == 0).collect();
    let header = match contents.len() {
        short @ ..0x80 => vec![tag, short as u8],
        _ => [vec![tag, 0x80 | length.len() as u8], length].concat(),
    };
    [&header[..], contents].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sequence_splits_into_its_elements(lengths in prop::collection::vec(0..300_usize, 0..5)) {
            let elements: Vec<_> = lengths.iter().map(|&n| element(BIT_STRING, &vec![7; n])).collect();
            let sequence = element(SEQUENCE, &elements.concat());
            prop_assert_eq!(fields(&sequence).expect("well formed"), elements);
        }
    }
}
