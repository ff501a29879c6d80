//! A certificate that has yet to be signed, by a CA directory or by the cluster.

use std::{path::Path, time::Duration};

use rcgen::{KeyPair, PublicKeyData as _, SanType};
use tidewater_base::failure::Failure;
use tidewater_proto::{
    rpc,
    tls::{CA_FILE, Identity, key_pair_files, pki::Terms},
};

use super::{
    LIFETIME_DEFAULT, PRIVATE, PUBLIC, check_lifetime, check_replaceable, generate_key, host_name,
    read_certificates, write,
};

/// The contents of a certificate, with its new key.
pub struct Draft {
    /// The terms of renewal.
    pub terms: Terms,
    pub(super) identity: Identity,
    pub(super) hosts: Vec<String>,
    pub(super) lifetime: Duration,
    pub(super) key: KeyPair,
}

impl Draft {
    /// Checks the values and generates a key. The default lifetime is a year.
    pub fn new(
        identity: Identity,
        hosts: &[String],
        lifetime: Option<Duration>,
    ) -> Result<Self, Failure> {
        let lifetime = lifetime.unwrap_or(LIFETIME_DEFAULT);
        check_lifetime(lifetime)?;
        let mut bare = Vec::new();
        for host in hosts {
            bare.push(match host_name(host)? {
                SanType::DnsName(name) => name.as_str().to_owned(),
                _ => host.trim_matches(['[', ']', '.']).to_owned(),
            });
        }
        Ok(Self { terms: Terms::default(), identity, hosts: bare, lifetime, key: generate_key()? })
    }

    /// Makes this the successor of any certificate in `out`. Refuses a directory of another subject.
    pub fn succeed(&mut self, out: &Path) -> Result<(), Failure> {
        check_replaceable(out, &self.identity)?;
        if let Ok(chain) = read_certificates(&out.join(key_pair_files(self.identity.role)[0])) {
            let earlier = chain[0].terms();
            self.terms.host = self.terms.host.or(earlier.host);
            // The cluster may never have seen the earlier certificate, nor the lines that it replaced.
            self.terms.replaces = [vec![chain[0].line()], earlier.replaces].concat();
        }
        Ok(())
    }

    /// The private key in PEM.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The request to the cluster's issuer, which has only the public key.
    pub fn request(&self) -> rpc::IssueCertificateRequest {
        rpc::IssueCertificateRequest {
            name: self.identity.name.clone(),
            uris: self.terms.uris(&self.identity),
            hosts: self.hosts.clone(),
            public_key: self.key.subject_public_key_info().into(),
            lifetime_seconds: self.lifetime.as_secs().cast_signed(),
        }
    }

    /// Writes a TLS directory, given the PEM of the trusted CAs and of the signed chain.
    pub fn write(&self, out: &Path, trusted: &str, chain: &str) -> Result<(), Failure> {
        write(&out.join(CA_FILE), trusted, PUBLIC)?;
        // A concurrent renewal of the old certificate must not end up beside the new key.
        let _renewals = super::lock(out)?;
        let [certificate_file, key_file] = key_pair_files(self.identity.role);
        write(&out.join(key_file), &self.key_pem(), PRIVATE)?;
        write(&out.join(certificate_file), chain, PUBLIC)
    }
}
