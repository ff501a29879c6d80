//! Creates the intermediate CA with which a cluster issues and renews certificates by itself.

use std::{path::Path, time::Duration};

use rcgen::SubjectPublicKeyInfo;
use tidewater_base::failure::{Code, Failure};
use tidewater_proto::tls::{
    CA_FILE,
    pki::{self, ISSUER_NAME},
};

use super::{
    Authority, CA_NAME, LIFETIME_MAX, PRIVATE, PUBLIC, Revoked, ca_parameters, describe,
    generate_key, now, read, unusable, write,
};
use crate::{Certificate, chain};

/// A cluster's issuer, before it is sent to the meta nodes.
#[non_exhaustive]
pub struct Delegation {
    /// The issuing key, in PEM.
    pub key: String,
    /// The issuer's certificate, followed by the CAs above it. Never empty.
    pub chain: Vec<pki::Certificate>,
}

impl Delegation {
    /// Reads a file with a key and then a chain, as [`Self::store`] writes it.
    pub fn load(path: &Path) -> Result<Self, Failure> {
        let text = read(path)?;
        let key = rcgen::KeyPair::from_pem(&text).map_err(|error| unusable(path, error))?;
        let chain = pki::Certificate::parse_chain(text.as_bytes());
        let chain = chain.filter(|chain| chain[0].key == rcgen::PublicKeyData::der_bytes(&key));
        let chain = chain.ok_or_else(|| unusable(path, "it holds no certificate for its key"))?;
        Ok(Self { key: key.serialize_pem(), chain })
    }

    /// Writes a new private file.
    pub fn store(&self, path: &Path) -> Result<(), Failure> {
        if path.symlink_metadata().is_ok() {
            return Err(Failure::new(Code::Conflict, format!("{} exists", path.display()))
                .hint("choose another file"));
        }
        let path = std::path::absolute(path).map_err(|error| unusable(path, error))?;
        write(&path, &(self.key.clone() + &self.chain_pem()), PRIVATE)
    }

    /// The certificates in PEM.
    pub fn chain_pem(&self) -> String {
        self.chain.iter().map(pki::Certificate::pem).collect()
    }

    /// The issuer's certificate, as printed.
    pub fn describe(&self) -> Certificate {
        describe(&self.chain[0], &Revoked::default())
    }
}

impl Authority {
    /// Re-signs a root certificate that an earlier release created, with the same name, key and expiry, so that it permits
    /// an intermediate CA. Returns whether that was necessary.
    pub fn permit_delegation(&mut self) -> Result<bool, Failure> {
        let root = &self.chain[0];
        let name = root.name.strip_prefix("CN=").filter(|name| name.starts_with(CA_NAME));
        let Some(name) =
            name.filter(|_| root.issuer == root.subject && chain::path_length(root) == Some(0))
        else {
            return Ok(false);
        };
        let mut parameters = ca_parameters(name, LIFETIME_MAX, root.until, 1)?;
        parameters.key_identifier_method = self.signer.key_id.clone();
        let key = SubjectPublicKeyInfo::from_der(root.x509().public_key().raw)
            .map_err(anyhow::Error::from)?;
        let permissive = self.signer.certificate(&parameters, &key)?;
        // Append the new root, because QEMU and libnbd use the last certificate with a matching name. The old root stays,
        // because join tokens pin it.
        self.trusted.push(permissive.clone());
        self.chain[0] = permissive;
        write(&self.directory.join(CA_FILE), &self.trusted_pem(), PUBLIC)?;
        Ok(true)
    }

    /// Creates and records an issuer, by default for the rest of the CA's life.
    pub fn delegate(&self, lifetime: Option<Duration>) -> Result<Delegation, Failure> {
        let lifetime = if lifetime.is_some() { self.lifetime(lifetime)? } else { LIFETIME_MAX };
        let name = format!("{ISSUER_NAME} {}", hex::encode(rand::random::<[u8; 6]>()));
        let mut parameters = ca_parameters(&name, lifetime, self.expires(), 0)?;
        parameters.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let mut links = vec![self.signer.certificate(&parameters, &key)?];
        links.extend(self.chain.iter().cloned());
        chain::check(&links, &self.trusted, now()).map_err(|reason| self.cannot_issue(reason))?;
        self.record(&links[0])?;
        Ok(Delegation { key: key.serialize_pem(), chain: links })
    }

    /// Whether a cluster may have issued certificates of which this directory has no record.
    pub fn has_delegated(&self) -> Result<bool, Failure> {
        Ok(self.issued()?.iter().any(pki::Certificate::is_delegate))
    }
}
