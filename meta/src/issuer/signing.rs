//! Turns the records in the applied state into signed certificates and revocation lists.

use std::time::Duration;

use rcgen::{
    CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, RevokedCertParams, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use tidewater_proto::{
    rpc,
    tls::{
        Role,
        pki::{BACKDATE_SECONDS, Certificate, Line, Revocations},
    },
};

use super::{IssuerChain, custody::KeyFile, now_seconds, published};
use crate::{
    consensus::{Consensus, Reply},
    raft::live::View,
    state::{
        certificates::{LineRow, ListOrder},
        outcome::Rejected,
        table::Single,
    },
};

/// Time for a follower to apply what the leader has just committed.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Keeps a certificate and its intermediates well below the 64 KiB of a TLS handshake message.
const NAMES_BYTES_MAX: usize = 40 << 10;

/// Converts Unix seconds to rcgen's time type, which that crate does not export.
macro_rules! time {
    ($seconds:expr) => {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs($seconds.max(0) as u64)
    };
}

fn unsignable(error: impl std::fmt::Display) -> Rejected {
    Rejected::invalid(format!("cannot sign the request: {error}"))
}

/// Refuses a row that could be recorded, but not signed or presented.
pub(crate) fn check(row: &LineRow) -> Result<(), Rejected> {
    let names = row.uris.iter().chain(&row.hosts).chain([&row.name]);
    if names.map(String::len).sum::<usize>() > NAMES_BYTES_MAX {
        return Err(unsignable("the certificate would not fit in a TLS handshake"));
    }
    certificate(row).map(drop).map_err(unsignable)
}

fn certificate(row: &LineRow) -> Result<(CertificateParams, SubjectPublicKeyInfo), rcgen::Error> {
    let mut parameters = CertificateParams::new(row.hosts.clone())?;
    for uri in &row.uris {
        parameters.subject_alt_names.push(SanType::URI(uri.clone().try_into()?));
    }
    parameters.serial_number = Some(SerialNumber::from_slice(&row.serial));
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, row.name.as_str());
    parameters.not_before = time!(row.from_seconds);
    parameters.not_after = time!(row.until_seconds);
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.use_authority_key_identifier_extension = true;
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if row.role() == Some(Role::Server) || !row.hosts.is_empty() {
        parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok((parameters, SubjectPublicKeyInfo::from_der(&row.public_key)?))
}

fn list(
    issuer: &Certificate,
    mut order: ListOrder,
    published: &Revocations,
    now_seconds: i64,
) -> CertificateRevocationListParams {
    // A superset replaces the earlier lists, which keeps the publication small.
    for earlier in published.lists().filter(|list| list.is_issued_by(issuer)) {
        order.serials.extend(earlier.serials().cloned());
    }
    let backdated = time!(now_seconds - BACKDATE_SECONDS);
    let entries = order.serials.iter().map(|serial| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time: backdated,
        reason_code: None,
        invalidity_date: None,
    });
    CertificateRevocationListParams {
        this_update: backdated,
        next_update: time!(issuer.until.max(now_seconds)),
        crl_number: order.number.into(),
        issuing_distribution_point: None,
        revoked_certs: entries.collect(),
        key_identifier_method: issuer
            .key_id
            .clone()
            .map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
    }
}

/// Signs the requested record once this node has applied it. Returns PEM that ends with the issuer's chain.
pub(crate) async fn sign_recorded(
    consensus: &Consensus,
    key: &KeyFile,
    request: &rpc::SignRecordedRequest,
) -> Reply<String> {
    let chain = IssuerChain::of(&consensus.view().state)?;
    let key = key.read(chain.own()).await;
    let key =
        key.ok_or_else(|| Rejected::conflict("this meta node does not have the issuing key"))?;
    let issuer = Issuer::from_ca_cert_der(&chain.own().der, key).map_err(unsignable)?;
    let mut pem = if let Some(line) = Line::embedded(&request.certificate_serial) {
        let recorded = |view: &View| {
            let row = view.state.security.certificates.lines.get(&line.to_string());
            row.filter(|row| row.serial == request.certificate_serial).cloned()
        };
        let row = consensus.wait_until(APPLY_TIMEOUT, "the certificate's record", recorded).await?;
        let (parameters, public_key) = certificate(&row).map_err(unsignable)?;
        parameters.signed_by(&public_key, &issuer).map_err(unsignable)?.pem()
    } else {
        let recorded = |view: &View| {
            let order = view.state.security.certificates.next_list.get(&Single);
            order.filter(|order| order.number == request.list_number).cloned()
        };
        let order =
            consensus.wait_until(APPLY_TIMEOUT, "the revocation's record", recorded).await?;
        let published = published(&consensus.view().state)?;
        let list = list(chain.own(), order, &published, now_seconds(consensus));
        list.signed_by(&issuer).and_then(|list| list.pem()).map_err(unsignable)?
    };
    // Peers have the root already.
    pem.extend(
        chain.links().iter().filter(|link| link.issuer != link.subject).map(Certificate::pem),
    );
    Ok(pem)
}
