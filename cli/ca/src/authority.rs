//! The files of a certificate authority: its certificate and key, its revocation lists, and `issued/SERIAL.pem`.

mod delegation;
mod draft;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    fs::{self, File},
    io::Read as _,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tidewater_base::failure::{Code, Failure};
use tidewater_proto::{
    atomic_file::{self, Options, Temporary},
    clock::{EARLIEST_SECONDS, now_seconds as now},
    rpc,
    tls::{
        CA_FILE, CRL_FILE, Identity, Role, key_pair_files,
        pki::{self, BACKDATE_SECONDS, Line, Revocations, Terms},
        renewal::CertificateFile,
    },
};
use x509_parser::parse_x509_crl;

pub use self::{delegation::Delegation, draft::Draft};
use super::{Certificate, chain, signer::Signer};

const KEY_FILE: &str = "ca-key.pem";
const ISSUED: &str = "issued";
const CA_NAME: &str = "Tidewater CA";
const LIFETIME_DEFAULT: Duration = Duration::from_hours(365 * 24);
const LIFETIME_MAX: Duration = Duration::from_hours(100 * 365 * 24);
const DAY_SECONDS: i64 = 24 * 60 * 60;
/// Keeps a certificate and its intermediates well below the 64 KiB of a TLS handshake message.
const CHAIN_BYTES_MAX: usize = 48 << 10;
const FILE_BYTES_MAX: u64 = 64 << 20;
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

/// Converts Unix seconds to rcgen's time type, which that crate does not export.
macro_rules! time {
    ($seconds:expr) => {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs($seconds.max(0) as u64)
    };
}

/// An open CA directory. The lock keeps concurrent commands from losing each other's revocations.
pub struct Authority {
    directory: PathBuf,
    signer: Signer,
    /// The certificates in `ca-cert.pem`.
    trusted: Vec<pki::Certificate>,
    /// The CA's certificate, followed by those of its issuers that `ca-cert.pem` holds.
    chain: Vec<pki::Certificate>,
    _lock: File,
}

/// The CA's own revocation list.
#[derive(Default)]
struct Revoked {
    number: u64,
    /// Time of revocation by serial number.
    serials: BTreeMap<Vec<u8>, i64>,
    /// The renewal lines that were revoked when the list was read. A line is a certificate together with all its renewals.
    lines: BTreeSet<Line>,
    /// The lists of other CAs in the same file.
    others: Revocations,
}

/// The certificates to revoke.
pub enum Selection {
    /// All that were issued to this name.
    Name(String),
    /// A serial number without leading zeros, which need not be on record.
    Serial(Vec<u8>),
    /// The first certificate in this file.
    File(PathBuf),
}

fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::new(Code::Other, format!("cannot use {}: {reason}", path.display()))
}

fn lock(directory: &Path) -> Result<File, Failure> {
    let locked = File::open(directory).and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| unusable(directory, error))
}

/// Replaces a file atomically and durably. An existing file keeps its owner and mode, so that a renewal by root does
/// not lock out the service that reads it.
fn write(path: &Path, contents: &str, mode: u32) -> Result<(), Failure> {
    let directory = path.parent().expect("a file in a directory");
    let prepare = &|file: &File| {
        let old = fs::metadata(path).ok();
        if let Some(old) = &old {
            fchown(file, Some(old.uid()), Some(old.gid()))?;
        }
        let mode = old.map_or(mode, |old| old.mode() & 0o770 | mode & 0o007);
        file.set_permissions(fs::Permissions::from_mode(mode))
    };
    let options = Options { temporary: Temporary::Random, mode: PRIVATE, prepare, sync: true };
    fs::create_dir_all(directory)
        .and_then(|()| atomic_file::replace(path, contents, options))
        .map_err(|error| unusable(path, error))
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| unusable(path, error))
}

/// Reads the certificates of a PEM file, or the one of a DER file. There is at least one.
fn read_certificates(path: &Path) -> Result<Vec<pki::Certificate>, Failure> {
    let found = read_lists(path)?.authorities().to_vec();
    if found.is_empty() { Err(unusable(path, "it holds no certificate")) } else { Ok(found) }
}

/// Reads the revocation lists and certificates in a file.
pub fn read_lists(path: &Path) -> Result<Revocations, Failure> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| unusable(path, error))? as u64 > FILE_BYTES_MAX {
        return Err(unusable(path, format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Revocations::parse(&bytes).map_err(|reason| unusable(path, reason))
}

/// Converts a `--host` value. Brackets and a final dot belong to URLs and DNS queries, not to certificates.
fn host_name(host: &str) -> Result<SanType, Failure> {
    let invalid = || {
        Failure::new(Code::Usage, format!("invalid host {host:?}"))
            .hint("give a host name or an IP address, without a port or a wildcard")
    };
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let bare = bare.or_else(|| host.strip_suffix('.')).unwrap_or(host);
    match ServerName::try_from(bare) {
        Ok(ServerName::IpAddress(address)) => Ok(SanType::IpAddress(address.into())),
        Ok(_) if !bare.ends_with('.') => {
            Ok(SanType::DnsName(bare.try_into().map_err(|_| invalid())?))
        }
        Ok(_) | Err(_) => Err(invalid()),
    }
}

fn check_lifetime(lifetime: Duration) -> Result<(), Failure> {
    if !(Duration::from_secs(1)..=LIFETIME_MAX).contains(&lifetime) {
        return Err(Failure::new(Code::Usage, "--valid-for must be between 1s and 36500d"));
    }
    Ok(())
}

/// Parameters with a random serial number, valid for `lifetime` but not after `limit`.
fn parameters(name: &str, lifetime: Duration, limit: i64) -> Result<CertificateParams, Failure> {
    check_lifetime(lifetime)?;
    let mut serial: [u8; 16] = rand::random();
    // Make the number positive and free of leading zeros, so that DER encodes exactly these bytes.
    serial[0] = serial[0] & 0x3f | 0x40;
    let mut parameters = CertificateParams::default();
    parameters.serial_number = Some(SerialNumber::from_slice(&serial));
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = time!(now() - BACKDATE_SECONDS);
    parameters.not_after = time!(limit.min(now() + lifetime.as_secs().cast_signed()));
    Ok(parameters)
}

/// Like [`parameters`], for a CA that may have `path_length` CAs below it.
///
/// Nothing renews a CA, so its start must not depend on a clock that may be ahead.
fn ca_parameters(
    name: &str,
    lifetime: Duration,
    limit: i64,
    path_length: u8,
) -> Result<CertificateParams, Failure> {
    let mut parameters = parameters(name, lifetime, limit)?;
    parameters.not_before = parameters.not_before.min(time!(EARLIEST_SECONDS));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

/// The granted volumes, as printed.
fn grants(identity: &Identity) -> Vec<String> {
    let read_only = identity.read_only_volumes.iter().map(|name| format!("{name} (read-only)"));
    let settings = identity.reads_settings.then(|| "(settings)".to_owned());
    identity.volumes.iter().cloned().chain(read_only).chain(settings).collect()
}

/// Describes a certificate.
fn describe(certificate: &pki::Certificate, revoked: &Revoked) -> Certificate {
    let identity = Identity::of_certificate(&certificate.der);
    let programs = identity.as_ref().map(|identity| identity.programs.clone()).unwrap_or_default();
    let (name, role, volumes) = match identity {
        Ok(identity) => (identity.name.clone(), identity.role.name(), grants(&identity)),
        Err(_) if certificate.is_ca => (certificate.name.clone(), "ca", Vec::new()),
        Err(_) => (certificate.name.clone(), "unknown", Vec::new()),
    };
    let state = match certificate.until < now() {
        _ if revoked.serials.contains_key(&certificate.serial)
            || revoked.lines.contains(&certificate.line()) =>
        {
            "revoked"
        }
        true => "expired",
        false => "valid",
    };
    let serial = hex::encode(&certificate.serial);
    let expires = chain::date(certificate.until);
    let line = certificate.line().to_string();
    Certificate { name, role, volumes, programs, serial, line, expires, state, published: None }
}

/// Describes a revoked certificate of which only the serial number is known.
fn describe_unrecorded(serial: &[u8]) -> Certificate {
    Certificate {
        name: String::new(),
        role: "unknown",
        volumes: Vec::new(),
        programs: Vec::new(),
        serial: hex::encode(serial),
        line: String::new(),
        expires: String::new(),
        state: "revoked",
        published: None,
    }
}

impl From<&pki::Certificate> for Certificate {
    fn from(certificate: &pki::Certificate) -> Self {
        describe(certificate, &Revoked::default())
    }
}

impl From<rpc::IssuedCertificate> for Certificate {
    fn from(issued: rpc::IssuedCertificate) -> Self {
        let mut described =
            Self { serial: issued.serial, line: issued.line, ..describe_unrecorded(&[]) };
        if let Ok(identity) =
            Identity::from_uris(&issued.name, issued.uris.iter().map(String::as_str))
        {
            let mut states = ["valid", "replaced", "expired", "revoked"].into_iter();
            described.state = states.find(|state| *state == issued.state).unwrap_or("unknown");
            described.expires = chain::date(issued.expires_seconds);
            described.volumes = grants(&identity);
            described.name = identity.name;
            described.role = identity.role.name();
            described.programs = identity.programs;
        }
        described
    }
}

impl Authority {
    /// Creates a CA with an empty revocation list.
    pub fn create(directory: &Path, lifetime: Duration) -> Result<Certificate, Failure> {
        // QEMU and libnbd match revocation lists to CAs by name, so two CAs must never share one.
        let name = format!("{CA_NAME} {}", hex::encode(rand::random::<[u8; 6]>()));
        // Allow one intermediate CA, which the cluster uses to issue certificates.
        let parameters = ca_parameters(&name, lifetime, i64::MAX, 1)?;
        fs::create_dir_all(directory).map_err(|error| unusable(directory, error))?;
        let locked = lock(directory)?;
        let files = [KEY_FILE, CA_FILE].map(|name| directory.join(name));
        if let Some(path) = files.iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(Failure::new(Code::Conflict, format!("{} exists", path.display()))
                .hint("use the existing CA, or choose another directory"));
        }
        let key = generate_key()?;
        let certificate = parameters.self_signed(&key).map_err(anyhow::Error::from)?;
        write(&files[0], &key.serialize_pem(), PRIVATE)?;
        write(&files[1], &certificate.pem(), PUBLIC)?;
        drop(locked);
        let authority = Self::open(directory)?;
        authority.store(&Revoked::default())?;
        authority.certificate()
    }

    /// The CA's own certificate. Fails if its revocation list is damaged.
    pub fn certificate(&self) -> Result<Certificate, Failure> {
        Ok(describe(&self.chain[0], &self.revoked()?))
    }

    /// Opens a CA. The key must belong to one of the certificates in `ca-cert.pem`.
    pub fn open(directory: &Path) -> Result<Self, Failure> {
        let ca_path = directory.join(CA_FILE);
        let key_path = directory.join(KEY_FILE);
        if !ca_path.exists() {
            let message = format!("there is no certificate authority in {}", directory.display());
            return Err(Failure::new(Code::NotFound, message).hint("run `tidewater cert init`"));
        }
        let locked = lock(directory)?;
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| {
            unusable(&key_path, error).hint(
                "the key must be P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits, unencrypted and in PKCS#8 \
                 format; `openssl pkcs8 -topk8 -nocrypt` converts other formats",
            )
        })?;
        let trusted = read_certificates(&ca_path)?;
        let chain = chain::of_key(key.der_bytes(), &trusted, now());
        let Some(own) = chain.first() else {
            let reason = format!("it holds no CA certificate for the key in {KEY_FILE}");
            return Err(unusable(&ca_path, reason));
        };
        if !own.is_ca {
            let reason = format!("{} is not a CA: its basic constraints lack CA:TRUE", own.name);
            return Err(unusable(&ca_path, reason));
        }
        let signer = Signer::new(own, key);
        Ok(Self { directory: directory.to_owned(), signer, trusted, chain, _lock: locked })
    }

    /// The time at which the first certificate of the CA's chain expires.
    fn expires(&self) -> i64 {
        self.chain.iter().map(|link| link.until).min().unwrap_or_default()
    }

    fn cannot_issue(&self, reason: impl Display) -> Failure {
        unusable(&self.directory.join(CA_FILE), reason).hint("no certificate was issued")
    }

    /// Returns `wanted` or the default lifetime. Refuses a lifetime that ends more than a day after the CA expires. In any
    /// case, signing caps a certificate's expiry at the CA's expiry.
    pub fn lifetime(&self, wanted: Option<Duration>) -> Result<Duration, Failure> {
        let Some(lifetime) = wanted else { return Ok(LIFETIME_DEFAULT) };
        chain::check(&self.chain, &self.trusted, now())
            .map_err(|reason| self.cannot_issue(reason))?;
        if lifetime.as_secs() <= (self.expires() - now() + DAY_SECONDS).unsigned_abs() {
            return Ok(lifetime);
        }
        let message = format!(
            "--valid-for outlasts the CA, which expires at {}",
            chain::date(self.expires())
        );
        Err(Failure::new(Code::Usage, message)
            .hint("shorten or omit --valid-for, or replace the CA"))
    }

    /// Issues a certificate with a new key, and writes a credentials directory.
    pub fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        lifetime: Duration,
        out: &Path,
    ) -> Result<Certificate, Failure> {
        self.issue_draft(Draft::new(identity.clone(), hosts, Some(lifetime))?, out)
    }

    /// Signs `draft`, and writes a credentials directory.
    pub fn issue_draft(&self, mut draft: Draft, out: &Path) -> Result<Certificate, Failure> {
        draft.succeed(out)?;
        let Draft { identity, terms, hosts, lifetime, key } = &draft;
        let (described, certificate) = self.sign(identity, terms, hosts, *lifetime, key, None)?;
        // The directory may hold revocations that this CA lacks: those of an earlier CA, or of a copy of this one.
        let mut lists = self.lists()?;
        lists.merge(&read_lists(&out.join(CRL_FILE)).unwrap_or_default());
        if !lists.is_empty() {
            write(&out.join(CRL_FILE), &lists.lists_pem(), PUBLIC)?;
        }
        draft.write(out, &self.trusted_pem(), &certificate)?;
        Ok(described)
    }

    /// Signs `draft` as a cluster's issuer would, and returns the chain in PEM.
    pub fn sign_renewable(&self, draft: &Draft) -> Result<String, Failure> {
        let Draft { identity, terms, hosts, lifetime, key } = draft;
        let line = Line::of(&self.chain[0].subject, key.der_bytes());
        Ok(self.sign(identity, terms, hosts, *lifetime, key, Some(line))?.1)
    }

    /// Renews a certificate in place, even an expired one. The new certificate joins the old one's renewal [`Line`], so
    /// revoking that line revokes both.
    pub fn renew(&self, file: &CertificateFile) -> Result<Certificate, Failure> {
        let leaf = &file.chain[0];
        if !self.chain[0].answers_for(&file.chain) || self.lists()?.revokes(&file.chain) {
            let message =
                format!("{} has been revoked, or is from another CA", file.path.display());
            return Err(Failure::new(Code::Conflict, message).hint("use `tidewater cert issue`"));
        }
        let identity =
            Identity::of_certificate(&leaf.der).map_err(|why| unusable(&file.path, why))?;
        let key = SubjectPublicKeyInfo::from_der(leaf.x509().public_key().raw)
            .map_err(|error| unusable(&file.path, error))?;
        let lifetime = Duration::from_secs(leaf.validity().lifetime.unsigned_abs());
        let (described, pem) =
            self.sign(&identity, &leaf.terms(), &leaf.hosts(), lifetime, &key, Some(leaf.line()))?;
        file.replace(&pem).map_err(|error| unusable(&file.path, error))?;
        Ok(described)
    }

    /// The contents of `ca-cert.pem`.
    pub fn trusted_pem(&self) -> String {
        self.trusted.iter().map(pki::Certificate::pem).collect()
    }

    /// Certifies a public key, verifies the result as a peer would, and records it. Returns its description, and the
    /// PEM of the certificate and its intermediate CAs.
    fn sign(
        &self,
        identity: &Identity,
        terms: &Terms,
        hosts: &[String],
        lifetime: Duration,
        key: &impl PublicKeyData,
        line: Option<Line>,
    ) -> Result<(Certificate, String), Failure> {
        chain::check(&self.chain, &self.trusted, now())
            .map_err(|reason| self.cannot_issue(reason))?;
        let mut parameters = parameters(&identity.name, lifetime, self.expires())?;
        if let Some(line) = line {
            parameters.serial_number = Some(SerialNumber::from_slice(&line.serial(rand::random())));
        }
        for uri in terms.uris(identity) {
            let uri = uri.try_into().map_err(anyhow::Error::from)?;
            parameters.subject_alt_names.push(SanType::URI(uri));
        }
        for host in hosts {
            parameters.subject_alt_names.push(host_name(host)?);
        }
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role == Role::Server || !hosts.is_empty() {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let mut presented = vec![self.signer.certificate(&parameters, key)?];
        presented.extend(self.chain.iter().cloned());
        // Peers have the root already.
        presented.pop_if(|top| top.issuer == top.subject);
        if presented.iter().map(|link| link.der.len()).sum::<usize>() > CHAIN_BYTES_MAX {
            return Err(Failure::new(
                Code::Usage,
                "the certificate would not fit in a TLS handshake",
            )
            .hint("give fewer --host and --volume options"));
        }
        Identity::of_certificate(&presented[0].der)
            .map_err(|why| Failure::new(Code::Usage, why))?;
        let lists = self.lists()?;
        // Verify twice: as the holder, who trusts all of `ca-cert.pem`, and as a peer that trusts only the root, which is
        // stricter.
        for roots in [&self.trusted[..], &self.chain[self.chain.len() - 1..]] {
            chain::verify(&presented, roots, &lists).map_err(|reason| self.cannot_issue(reason))?;
        }
        let described = describe(&presented[0], &self.revoked()?);
        // Record the certificate before releasing it, so that it can always be revoked by name.
        self.record(&presented[0])?;
        Ok((described, presented.iter().map(pki::Certificate::pem).collect()))
    }

    fn record(&self, certificate: &pki::Certificate) -> Result<(), Failure> {
        let name = format!("{}.pem", hex::encode(&certificate.serial));
        write(&self.directory.join(ISSUED).join(name), &certificate.pem(), PUBLIC)
    }

    /// The recorded certificates by name and expiry, followed by the other revoked serial numbers.
    pub fn list(&self) -> Result<Vec<Certificate>, Failure> {
        let revoked = self.revoked()?;
        let issued = self.issued()?;
        let recorded: BTreeSet<_> = issued.iter().map(|issued| &issued.serial).collect();
        let unrecorded = revoked.serials.keys().filter(|serial| !recorded.contains(serial));
        let described = issued.iter().map(|issued| describe(issued, &revoked));
        Ok(described.chain(unrecorded.map(|serial| describe_unrecorded(serial))).collect())
    }

    /// Whether the selection includes a server's certificate that is valid, as far as this CA knows.
    pub fn selects_a_server(&self, selection: &Selection) -> Result<bool, Failure> {
        let mut selected = self.list()?;
        match selection {
            Selection::Name(name) => selected.retain(|listed| listed.name == *name),
            Selection::Serial(serial) => {
                selected.retain(|listed| listed.serial == hex::encode(serial));
            }
            Selection::File(path) => {
                selected = vec![describe(&read_certificates(path)?[0], &self.revoked()?)];
            }
        }
        Ok(selected.iter().any(|own| own.role == Role::Server.name() && own.state == "valid"))
    }

    /// Revokes the selected certificates and returns them.
    pub fn revoke(&self, selection: &Selection) -> Result<Vec<Certificate>, Failure> {
        let own = &self.chain[0];
        chain::check_signs_lists(own)
            .map_err(|why| unusable(&self.directory.join(CA_FILE), why))?;
        let mut revoked = self.revoked()?;
        let mut selected = self.issued()?;
        let mut unrecorded = None;
        match selection {
            Selection::Name(name) => selected.retain(|c| describe(c, &revoked).name == *name),
            Selection::Serial(serial) => {
                selected.retain(|certificate| {
                    certificate.serial == *serial
                        || Some(certificate.line()) == Line::embedded(serial)
                });
                unrecorded = selected.is_empty().then_some(serial);
            }
            Selection::File(path) => {
                let presented = read_certificates(path)?;
                let certificate = presented[0].clone();
                if !own.answers_for(&presented) || certificate.key == own.key {
                    let message = format!("{} was not issued by {}", path.display(), own.name);
                    return Err(Failure::new(Code::NotFound, message)
                        .hint("give the directory of the certificate's direct issuer with --ca"));
                }
                self.record(&certificate)?;
                selected = vec![certificate];
            }
        }
        if selected.is_empty() && unrecorded.is_none() {
            return Err(Failure::new(Code::NotFound, "this CA has no record of such a certificate")
                .hint("`tidewater cert list` shows the names; revoke other certificates with --serial or --cert"));
        }
        for serial in selected.iter().map(|certificate| &certificate.serial).chain(unrecorded) {
            revoked.serials.entry(serial.clone()).or_insert_with(now);
        }
        self.store(&revoked)?;
        let described = selected.iter().map(|certificate| describe(certificate, &revoked));
        Ok(described.chain(unrecorded.map(|serial| describe_unrecorded(serial))).collect())
    }

    /// The contents of `ca-crl.pem`, if it exists.
    pub fn list_file(&self) -> Result<Option<String>, Failure> {
        let exists = self.directory.join(CRL_FILE).exists();
        exists.then(|| self.lists().map(|lists| lists.lists_pem())).transpose()
    }

    /// Undoes a revocation, given what [`Self::list_file`] returned before and after it. A list that has changed
    /// again since is kept, because it has another revocation.
    pub fn restore_list_file(
        &self,
        before: Option<String>,
        after: Option<&str>,
    ) -> Result<(), Failure> {
        if self.list_file()?.as_deref() != after {
            return Ok(());
        }
        let path = self.directory.join(CRL_FILE);
        match before {
            Some(pem) => write(&path, &pem, PUBLIC),
            None => fs::remove_file(&path).map_err(|error| unusable(&path, error)),
        }
    }

    fn issued(&self) -> Result<Vec<pki::Certificate>, Failure> {
        let directory = self.directory.join(ISSUED);
        let mut issued = Vec::new();
        if !directory.exists() {
            return Ok(issued);
        }
        for entry in fs::read_dir(&directory).map_err(|error| unusable(&directory, error))? {
            let path = entry.map_err(|error| unusable(&directory, error))?.path();
            if path.extension().is_some_and(|extension| extension == "pem") {
                issued.push(read_certificates(&path)?.remove(0));
            }
        }
        issued.sort_by_cached_key(|c| (describe(c, &Revoked::default()).name, c.until));
        Ok(issued)
    }

    /// Reads the revocation lists in `ca-crl.pem`, and verifies their signatures against `ca-cert.pem`.
    fn lists(&self) -> Result<Revocations, Failure> {
        let path = self.directory.join(CRL_FILE);
        if !path.exists() {
            return Ok(Revocations::default().with_authorities(&self.trusted));
        }
        let lists = read_lists(&path)?.with_authorities(&self.trusted);
        // Rewriting an empty or damaged file would forget its revocations.
        if lists.is_empty() {
            return Err(unusable(&path, "it holds no revocation list"));
        }
        lists.check_signatures().map_err(|reason| unusable(&path, reason))?;
        Ok(lists)
    }

    /// The CA's own lists, and those of other CAs.
    pub fn own_and_other_lists(&self) -> Result<(Revocations, Revocations), Failure> {
        Ok(self.lists()?.partition(&self.chain[0]))
    }

    fn revoked(&self) -> Result<Revoked, Failure> {
        let (own, others) = self.own_and_other_lists()?;
        let mut revoked = Revoked { others, ..Revoked::default() };
        for list in own.lists() {
            let (_, parsed) = parse_x509_crl(list.der()).map_err(anyhow::Error::from)?;
            let number = parsed.crl_number().and_then(|number| u64::try_from(number).ok());
            revoked.number = revoked.number.max(number.unwrap_or_default());
            for entry in parsed.iter_revoked_certificates() {
                let serial = pki::serial_number(entry.raw_serial());
                if list.revokes(&serial) {
                    revoked.lines.insert(Line::of(&self.chain[0].subject, &serial));
                    revoked.serials.insert(serial, entry.revocation_date.timestamp());
                }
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
            next_update: time!(self.chain[0].until.max(now() + DAY_SECONDS)),
            crl_number: revoked.number.saturating_add(1).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.serials.iter().map(entry).collect(),
            key_identifier_method: self.signer.key_id.clone(),
        };
        let pem = self.signer.list(&list)?.lists_pem() + &revoked.others.lists_pem();
        write(&self.directory.join(CRL_FILE), &pem, PUBLIC)
    }
}

/// Refuses to overwrite a CA, or the key of another subject.
fn check_replaceable(out: &Path, identity: &Identity) -> Result<(), Failure> {
    let conflict = |what: &dyn Display| {
        Err(Failure::new(Code::Conflict, format!("{} holds {what}", out.display()))
            .hint("choose another name, or another directory"))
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

/// Generates a P-256 key, which is as strong as the preferred cipher suite. rcgen's default, P-384, makes a handshake
/// several times as expensive, and every probe needs one.
fn generate_key() -> anyhow::Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}
