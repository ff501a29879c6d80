//! Checks that the certificates of a CA will work, before one is released.

use rustls::{CertificateError, Error};
use tidewater_proto::tls::pki::{Certificate, Revocations, Verifier};
use x509_parser::extensions::KeyUsage;

pub(super) fn date(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// The certificate for `key` among `trusted`, followed by its issuers. Of several certificates for one key, as after a
/// renewal, the one that is usable for longest is taken.
pub(super) fn of_key(key: &[u8], trusted: &[Certificate], now: i64) -> Vec<Certificate> {
    let rank = |link: &&Certificate| {
        (link.is_ca, link.from <= now, link.until, path_length(link) != Some(0))
    };
    let mut next = trusted.iter().filter(|link| link.key == key).max_by_key(rank);
    let mut chain: Vec<Certificate> = Vec::new();
    while let Some(child) = next {
        chain.push(child.clone());
        let unused = trusted.iter().filter(|link| chain.iter().all(|used| used.key != link.key));
        next = unused.filter(|link| child.is_issued_by(link)).max_by_key(rank);
    }
    chain
}

/// The number of intermediate CAs that may follow, if it is limited.
pub(super) fn path_length(authority: &Certificate) -> Option<u32> {
    authority.x509().basic_constraints().ok()??.value.path_len_constraint
}

/// Whether the key usage permits something. Without the extension, everything is permitted.
fn permits(authority: &Certificate, usage: fn(&KeyUsage) -> bool) -> bool {
    authority.x509().key_usage().is_ok_and(|found| found.is_none_or(|found| usage(found.value)))
}

pub(super) fn check_signs_lists(authority: &Certificate) -> Result<(), String> {
    if permits(authority, KeyUsage::crl_sign) {
        return Ok(());
    }
    Err(format!(
        "the key usage of {} lacks cRLSign, so it cannot revoke certificates",
        authority.name
    ))
}

/// Checks what the verifier takes on trust in a root, but QEMU and libnbd do not.
pub(super) fn check(
    chain: &[Certificate],
    trusted: &[Certificate],
    now: i64,
) -> Result<(), String> {
    for (below, link) in (0_u32..).zip(chain) {
        let name = &link.name;
        let parsed = link.x509();
        let purposes = parsed.extended_key_usage().ok().flatten();
        return Err(if link.until <= now {
            format!("the CA has expired: {name} was valid until {}", date(link.until))
        } else if now < link.from {
            format!("{name} is not valid before {}; check the clock", date(link.from))
        } else if !link.is_ca {
            format!("{name} is not a CA: its basic constraints lack CA:TRUE")
        } else if !permits(link, KeyUsage::key_cert_sign) {
            format!("the key usage of {name} lacks keyCertSign")
        } else if path_length(link).is_some_and(|limit| limit < below) {
            format!("the path length constraint of {name} forbids this intermediate CA")
        } else if purposes.is_some_and(|found| !found.value.client_auth && !found.value.any) {
            format!("the extended key usage of {name} lacks clientAuth")
        } else {
            continue;
        });
    }
    // `of_key` ends the chain at a signature that it cannot verify.
    if let Some(top) = chain.last().filter(|top| top.issuer != top.subject)
        && let Some(issuer) = trusted.iter().find(|link| link.subject == top.issuer)
    {
        return Err(format!(
            "peers would reject the signature of {} on {}: it is invalid, or its algorithm is not supported",
            issuer.name, top.name
        ));
    }
    chain.first().map_or(Ok(()), check_signs_lists)
}

/// Verifies a new certificate and its intermediates as a process that trusts `roots` would.
pub(super) fn verify(
    presented: &[Certificate],
    roots: &[Certificate],
    lists: &Revocations,
) -> Result<(), String> {
    let verifier = Verifier::new(roots.to_vec(), lists.clone());
    verifier.and_then(|verifier| verifier.verify(presented)).map_err(|error| {
        let is_constrained =
            |link: &Certificate| link.x509().name_constraints().is_ok_and(|found| found.is_some());
        match (&error, presented.iter().chain(roots).find(|link| is_constrained(link))) {
            (Error::InvalidCertificate(CertificateError::Revoked), _) => {
                "the CA has been revoked by its issuer".to_owned()
            }
            (_, Some(link)) => format!(
                "peers would reject the certificate ({error}); check the name constraints of {}",
                link.name
            ),
            (_, None) => format!("peers would reject the certificate ({error})"),
        }
    })
}
