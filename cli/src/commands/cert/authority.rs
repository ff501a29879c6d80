//! The files of a certificate authority: its certificate and key, its revocation list, and `issued/SERIAL.pem`.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData as _, RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, pem::PemObject as _,
};
use tidewater_proto::tls::{CA_FILE, CRL_FILE, Identity, Role, key_pair_files};
use x509_parser::{extensions::ParsedExtension, parse_x509_certificate, parse_x509_crl};

use super::Certificate;
use crate::failure::{Code, Failure};

const KEY_FILE: &str = "ca-key.pem";
const ISSUED: &str = "issued";
/// Certificates start to be valid this long before they are issued, to allow for clock differences.
const BACKDATE_SECONDS: i64 = 60 * 60;
const LIFETIME_MAX: Duration = Duration::from_hours(100 * 365 * 24);
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

/// Converts Unix seconds to rcgen's time type, which that crate does not export.
macro_rules! time {
    ($seconds:expr) => {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs($seconds.max(0) as u64)
    };
}

/// An open CA directory. The lock keeps concurrent commands from losing each other's revocations.
pub(super) struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    subject: Vec<u8>,
    key_id: KeyIdMethod,
    expires: i64,
    _lock: File,
}

/// The CA's own revocation list.
#[derive(Default)]
struct Revoked {
    number: u64,
    /// Time of revocation by serial number.
    serials: BTreeMap<Vec<u8>, i64>,
    /// The PEM lists of other CAs in the same file.
    others: String,
}

fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::new(Code::Other, format!("cannot use {}: {reason}", path.display()))
}

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

fn lock(directory: &Path) -> Result<File, Failure> {
    let locked = File::open(directory).and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| unusable(directory, error))
}

/// Replaces a file atomically and durably. An existing file keeps its owner and mode, so that a renewal by root does
/// not lock out the service that reads it.
fn write(path: &Path, contents: &str, mode: u32) -> Result<(), Failure> {
    let directory = path.parent().expect("a file in a directory");
    let written = (|| {
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        let old = fs::metadata(path).ok();
        if let Some(old) = &old {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        let mode = old.map_or(mode, |old| old.mode() & 0o770 | mode & 0o007);
        file.as_file().set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(contents.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(directory)?.sync_all()
    })();
    written.map_err(|error| unusable(path, error))
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| unusable(path, error))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writes to a string");
        text
    })
}

/// Parameters with a random serial number, valid for `lifetime` but not after `limit`.
fn parameters(name: &str, lifetime: Duration, limit: i64) -> Result<CertificateParams, Failure> {
    if !(Duration::from_secs(1)..=LIFETIME_MAX).contains(&lifetime) {
        return Err(Failure::new(Code::Usage, "--valid-for must be between 1s and 36500d"));
    }
    let mut serial: [u8; 16] = rand::random();
    // A positive number without leading zeros has the same bytes in DER.
    serial[0] = serial[0] & 0x3f | 0x40;
    let mut parameters = CertificateParams::default();
    parameters.serial_number = Some(SerialNumber::from_slice(&serial));
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = time!(now() - BACKDATE_SECONDS);
    parameters.not_after = time!(limit.min(now() + lifetime.as_secs().cast_signed()));
    Ok(parameters)
}

/// Describes a certificate and returns its serial number. One without a role is a CA.
fn describe(der: &[u8], revoked: &Revoked) -> anyhow::Result<(Certificate, Vec<u8>)> {
    let (_, parsed) = parse_x509_certificate(der)?;
    let (name, role, volumes) = match Identity::of_certificate(der) {
        Ok(identity) => (identity.name, identity.role.name(), identity.volumes),
        Err(_) => (parsed.subject().to_string().escape_debug().to_string(), "ca", Vec::new()),
    };
    let (serial, until) = (parsed.raw_serial(), parsed.validity().not_after.timestamp());
    let state = match until < now() {
        _ if revoked.serials.contains_key(serial) => "revoked",
        true => "expired",
        false => "valid",
    };
    let expires = jiff::Timestamp::from_second(until)?.to_string();
    Ok((Certificate { name, role, volumes, serial: hex(serial), expires, state }, serial.to_vec()))
}

impl Authority {
    /// Creates a CA with an empty revocation list.
    pub(super) fn create(directory: &Path, lifetime: Duration) -> Result<Certificate, Failure> {
        // Revocation lists are matched to CAs by name, so two CAs must never share one.
        let name = format!("Tidewater CA {}", hex(&rand::random::<[u8; 6]>()));
        let mut parameters = parameters(&name, lifetime, i64::MAX)?;
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        fs::create_dir_all(directory).map_err(|error| unusable(directory, error))?;
        let locked = lock(directory)?;
        let files = [KEY_FILE, CA_FILE].map(|name| directory.join(name));
        if let Some(path) = files.iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(Failure::new(Code::Conflict, format!("{} exists", path.display()))
                .hint("use the existing CA, or choose another directory"));
        }
        let key = KeyPair::generate().map_err(anyhow::Error::from)?;
        let certificate = parameters.self_signed(&key).map_err(anyhow::Error::from)?;
        write(&files[0], &key.serialize_pem(), PRIVATE)?;
        write(&files[1], &certificate.pem(), PUBLIC)?;
        drop(locked);
        Self::open(directory)?.store(&Revoked::default())?;
        Ok(describe(certificate.der(), &Revoked::default())?.0)
    }

    /// Opens a CA. The key must belong to one of the certificates in `ca-cert.pem`.
    pub(super) fn open(directory: &Path) -> Result<Self, Failure> {
        let (ca_path, key_path) = (directory.join(CA_FILE), directory.join(KEY_FILE));
        if !ca_path.exists() {
            let message = format!("there is no certificate authority in {}", directory.display());
            return Err(Failure::new(Code::NotFound, message).hint("run `tidewater cert init`"));
        }
        let locked = lock(directory)?;
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| {
            unusable(&key_path, error).hint("the key must be unencrypted and in PKCS#8 format")
        })?;
        for der in CertificateDer::pem_slice_iter(read(&ca_path)?.as_bytes()) {
            let der = der.map_err(|error| unusable(&ca_path, error))?;
            let (_, parsed) = parse_x509_certificate(&der).map_err(|e| unusable(&ca_path, e))?;
            if !parsed.is_ca() || *parsed.public_key().subject_public_key.data != *key.der_bytes() {
                continue;
            }
            let key_id = parsed.iter_extensions().find_map(|e| match e.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            });
            return Ok(Self {
                directory: directory.to_owned(),
                issuer: Issuer::from_ca_cert_der(&der, key).map_err(|e| unusable(&ca_path, e))?,
                subject: parsed.subject().as_raw().to_vec(),
                key_id: key_id.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
                expires: parsed.validity().not_after.timestamp(),
                _lock: locked,
            });
        }
        Err(unusable(&ca_path, format!("it holds no CA certificate for the key in {KEY_FILE}")))
    }

    /// Issues a certificate with a new key, and writes a credentials directory.
    pub(super) fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        lifetime: Duration,
        out: &Path,
    ) -> Result<Certificate, Failure> {
        if self.expires <= now() {
            return Err(unusable(&self.directory.join(CA_FILE), "the CA has expired"));
        }
        check_replaceable(out, identity)?;
        let mut parameters = parameters(&identity.name, lifetime, self.expires)?;
        for uri in identity.uris() {
            let uri = uri.try_into().map_err(anyhow::Error::from)?;
            parameters.subject_alt_names.push(SanType::URI(uri));
        }
        for host in hosts {
            let invalid = || Failure::new(Code::Usage, format!("invalid host {host:?}"));
            parameters.subject_alt_names.push(match ServerName::try_from(host.as_str()) {
                Ok(ServerName::IpAddress(address)) => SanType::IpAddress(address.into()),
                Ok(_) => SanType::DnsName(host.as_str().try_into().map_err(|_| invalid())?),
                Err(_) => return Err(invalid()),
            });
        }
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role == Role::Server || !hosts.is_empty() {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate().map_err(anyhow::Error::from)?;
        let certificate = parameters.signed_by(&key, &self.issuer).map_err(anyhow::Error::from)?;
        let (described, _) = describe(certificate.der(), &self.revoked()?)?;
        // Record the certificate before releasing it, so that it can always be revoked.
        let record = self.directory.join(ISSUED).join(format!("{}.pem", described.serial));
        write(&record, &certificate.pem(), PUBLIC)?;
        for name in [CA_FILE, CRL_FILE] {
            if self.directory.join(name).exists() {
                write(&out.join(name), &read(&self.directory.join(name))?, PUBLIC)?;
            }
        }
        let [certificate_file, key_file] = key_pair_files(identity.role);
        write(&out.join(key_file), &key.serialize_pem(), PRIVATE)?;
        write(&out.join(certificate_file), &certificate.pem(), PUBLIC)?;
        Ok(described)
    }

    /// The issued certificates, by name and expiry.
    pub(super) fn list(&self) -> Result<Vec<Certificate>, Failure> {
        Ok(self.issued(&self.revoked()?)?.into_iter().map(|(described, _)| described).collect())
    }

    /// Revokes the selected certificates and returns them.
    pub(super) fn revoke(
        &self,
        is_selected: impl Fn(&Certificate) -> bool,
    ) -> Result<Vec<Certificate>, Failure> {
        let (mut revoked, mut selected) = (self.revoked()?, Vec::new());
        for (certificate, serial) in self.issued(&revoked)? {
            if is_selected(&certificate) {
                revoked.serials.entry(serial).or_insert_with(now);
                selected.push(Certificate { state: "revoked", ..certificate });
            }
        }
        if selected.is_empty() {
            return Err(Failure::new(Code::NotFound, "this CA has issued no such certificate")
                .hint("`tidewater cert list` shows names and serial numbers"));
        }
        self.store(&revoked)?;
        Ok(selected)
    }

    fn issued(&self, revoked: &Revoked) -> Result<Vec<(Certificate, Vec<u8>)>, Failure> {
        let (directory, mut issued) = (self.directory.join(ISSUED), Vec::new());
        if !directory.exists() {
            return Ok(issued);
        }
        for entry in fs::read_dir(&directory).map_err(|error| unusable(&directory, error))? {
            let path = entry.map_err(|error| unusable(&directory, error))?.path();
            if path.extension().is_some_and(|extension| extension == "pem") {
                let der = CertificateDer::from_pem_file(&path).map_err(|e| unusable(&path, e))?;
                issued.push(describe(&der, revoked).map_err(|error| unusable(&path, error))?);
            }
        }
        issued.sort_by(|(a, _), (b, _)| (&a.name, &a.expires).cmp(&(&b.name, &b.expires)));
        Ok(issued)
    }

    fn revoked(&self) -> Result<Revoked, Failure> {
        let (path, mut revoked) = (self.directory.join(CRL_FILE), Revoked::default());
        if !path.exists() {
            return Ok(revoked);
        }
        let text = read(&path)?;
        // Rewriting an empty or truncated file would forget its revocations.
        if text.trim().is_empty() {
            return Err(unusable(&path, "the file is empty"));
        }
        for block in text.trim().split_inclusive("-----END X509 CRL-----") {
            let der = CertificateRevocationListDer::from_pem_slice(block.as_bytes());
            let der = der.map_err(|error| unusable(&path, error))?;
            let (_, list) = parse_x509_crl(&der).map_err(|error| unusable(&path, error))?;
            if list.issuer().as_raw() != self.subject {
                revoked.others += block.trim();
                revoked.others.push('\n');
                continue;
            }
            let number = list.crl_number().and_then(|number| u64::try_from(number).ok());
            revoked.number = revoked.number.max(number.unwrap_or_default());
            for entry in list.iter_revoked_certificates() {
                revoked
                    .serials
                    .insert(entry.raw_serial().to_vec(), entry.revocation_date.timestamp());
            }
        }
        Ok(revoked)
    }

    /// Signs the next revocation list. It stays current for the life of the CA, so it needs no periodic renewal.
    fn store(&self, revoked: &Revoked) -> Result<(), Failure> {
        let entry = |(serial, &at): (&Vec<u8>, &i64)| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: time!(at),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: time!(now() - BACKDATE_SECONDS),
            next_update: time!(self.expires),
            crl_number: revoked.number.saturating_add(1).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.serials.iter().map(entry).collect(),
            key_identifier_method: self.key_id.clone(),
        };
        let pem = list.signed_by(&self.issuer).and_then(|list| list.pem());
        let pem = pem.map_err(|error| unusable(&self.directory.join(CA_FILE), error))?;
        write(&self.directory.join(CRL_FILE), &(pem + &revoked.others), PUBLIC)
    }
}

/// Refuses to overwrite a CA, or the key of another subject.
fn check_replaceable(out: &Path, identity: &Identity) -> Result<(), Failure> {
    let conflict = |what: &dyn Display| {
        Err(Failure::new(Code::Conflict, format!("{} holds {what}", out.display()))
            .hint("choose another --out directory"))
    };
    if out.join(KEY_FILE).exists() {
        return conflict(&"a certificate authority");
    }
    for role in [Role::Server, Role::Program] {
        let Ok(der) = CertificateDer::from_pem_file(out.join(key_pair_files(role)[0])) else {
            continue;
        };
        match Identity::of_certificate(&der) {
            Ok(old) if (&old.name, old.role) == (&identity.name, identity.role) => {}
            Ok(old) => return conflict(&format!("the certificate of {old}")),
            Err(_) => return conflict(&"another certificate"),
        }
    }
    Ok(())
}
