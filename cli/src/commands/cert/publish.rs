//! Sends revocation lists to the cluster.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Serialize;
use tidewater_base::process::runtime;
use tidewater_ca::{Authority, read_lists};
use tidewater_client::{Cluster, Reason};
use tidewater_proto::{
    rpc::{self, revocations_client::RevocationsClient},
    tls::{
        self, Role,
        pki::{PUBLISHED_BYTES_MAX, Revocations},
    },
};

use crate::{
    args::check_endpoint,
    failure::{Code, Failure},
    output::item,
};

/// The cluster to publish to.
pub(super) struct Publisher<'a> {
    pub(super) endpoints: &'a [String],
    pub(super) timeout: Duration,
}

/// The cluster's lists after a publication, as printed.
#[derive(Debug, Serialize)]
pub(super) struct Publication {
    revoked: u32,
    added: u32,
}

/// Why lists were not published.
pub(super) struct Unpublished {
    pub(super) failure: Failure,
    pub(super) reason: Reason,
}

impl<E: Into<Failure>> From<E> for Unpublished {
    fn from(error: E) -> Self {
        Self { failure: error.into(), reason: Reason::Other }
    }
}

/// Whether this process has an admin's certificate.
pub(super) fn is_admin() -> Result<bool, Failure> {
    Ok(tls::current()?.is_some_and(|own| own.identity().role == Role::Admin))
}

impl Publisher<'_> {
    /// Publishes the lists in `paths`. Fails if the cluster leaves one out.
    pub(super) fn files(&self, paths: &[PathBuf]) -> Result<Publication, Failure> {
        let mut lists = Revocations::default();
        for path in paths {
            lists.merge(&read_lists(path)?);
        }
        self.send_all(&lists).map_err(|error| error.failure)
    }

    /// Publishes the revocation lists of a CA directory. The cluster may ignore the lists of other CAs, which may have been
    /// retired.
    pub(super) fn authority(&self, directory: &Path) -> Result<Publication, Failure> {
        self.send_authority(directory).map_err(|error| error.failure)
    }

    fn send_authority(&self, directory: &Path) -> Result<Publication, Unpublished> {
        let (own, others) = Authority::open(directory)?.own_and_other_lists()?;
        if own.is_empty() || others.is_empty() {
            return self.send_all(if own.is_empty() { &others } else { &own });
        }
        let first = self.send_all(&own)?;
        let second = self.send(&others)?;
        for issuer in second.ignored {
            eprintln!("warning: left out the list of {issuer}, which the cluster does not trust");
        }
        Ok(Publication { revoked: second.revoked, added: first.added + second.added })
    }

    /// Publishes a CA's new revocation list. Fails at once without an admin's certificate, because the CA's machine may be
    /// offline.
    pub(super) fn after_revoking(&self, directory: &Path) -> Result<(), Unpublished> {
        if !is_admin()? {
            let message = "publishing needs an admin's certificate in --tls-dir; an offline CA needs --no-publish";
            return Err(Failure::new(Code::Other, message).into());
        }
        self.send_authority(directory).map(drop)
    }

    pub(super) fn cluster(&self) -> Result<Cluster, Failure> {
        for endpoint in self.endpoints {
            check_endpoint(endpoint)?;
        }
        tls::current()?;
        Ok(Cluster::builder().endpoints(self.endpoints).timeout(self.timeout).build()?)
    }

    fn send_all(&self, lists: &Revocations) -> Result<Publication, Unpublished> {
        let rpc::PublishRevocationsReply { revoked, added, ignored } = self.send(lists)?;
        if ignored.is_empty() {
            return Ok(Publication { revoked, added });
        }
        let message = format!(
            "the list of {} was not published: it is not signed by a CA that the cluster trusts",
            ignored.join(" and of ")
        );
        Err(Failure::new(Code::Usage, message)
            .hint(
                "for the list of an intermediate CA, also give the file with that CA's certificate",
            )
            .into())
    }

    fn send(&self, lists: &Revocations) -> Result<rpc::PublishRevocationsReply, Unpublished> {
        let pem = lists.pem();
        if lists.is_empty() {
            return Err(Failure::new(Code::Usage, "found no revocation list to publish")
                .hint("`tidewater cert revoke` and `openssl ca -gencrl` create lists")
                .into());
        }
        if pem.len() > PUBLISHED_BYTES_MAX {
            let limit = PUBLISHED_BYTES_MAX >> 10;
            let message = format!("the lists exceed the {limit} KiB that a cluster stores");
            return Err(Failure::new(Code::Usage, message)
                .hint("copy them to each TLS directory as ca-crl.pem instead")
                .into());
        }
        let cluster = self.cluster()?;
        let request = rpc::PublishRevocationsRequest { pem };
        let sent = cluster.call_service(request, |channel, request| async move {
            RevocationsClient::new(channel).publish_revocations(request).await
        });
        runtime()?.block_on(sent).map_err(|error| {
            let reason = error.reason;
            Unpublished { failure: tidewater_join::refusal(error), reason }
        })
    }
}

item! {
    "Publication" for Publication, |self, _|
    name: self.revoked;
    "REVOKED" => self.revoked,
    "ADDED" => self.added,
}
