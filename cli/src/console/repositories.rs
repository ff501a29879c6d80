//! The backup repositories among which a browser may choose. A browser can never supply any other path or server.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tidewater_client::Cluster;
use tidewater_proto::rpc;

use crate::failure::{Code, Failure};

pub(super) const VARIABLE: &str = "TIDEWATER_BACKUP_REPO";

/// Why the console offers a repository.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Origin {
    FormerPolicy,
    Policy,
    Console,
}

/// The addresses of the repositories that the console was started with.
pub(super) struct Repositories(BTreeSet<String>);

impl Repositories {
    pub(super) fn new(locations: &[String]) -> Result<Self, Failure> {
        let address = |location: &String| tidewater_backup::Location::new(location, None).address();
        let mut addresses = locations.iter().map(address).collect::<Result<BTreeSet<_>, _>>()?;
        // The variable may be meant for other commands, so an invalid one does not stop the console.
        addresses.extend(std::env::var(VARIABLE).ok().and_then(|location| address(&location).ok()));
        Ok(Self(addresses))
    }

    /// Includes the present and former repositories of policies, which only an admin's CLI can introduce. The locations
    /// that backup services report are left out, because a program could name a server that must not get credentials.
    pub(super) async fn all(&self, cluster: &Cluster) -> Result<BTreeMap<String, Origin>, Failure> {
        let listed = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?;
        let named =
            listed.policies.into_iter().filter_map(|policy| Some(policy.settings?.repository));
        let mut all = BTreeMap::new();
        all.extend(
            listed.former_repositories.into_iter().map(|address| (address, Origin::FormerPolicy)),
        );
        all.extend(
            named.filter(|address| !address.is_empty()).map(|address| (address, Origin::Policy)),
        );
        all.extend(self.0.iter().map(|address| (address.clone(), Origin::Console)));
        Ok(all)
    }

    pub(super) async fn check(&self, cluster: &Cluster, address: &str) -> Result<(), Failure> {
        if self.0.contains(address) || self.all(cluster).await?.contains_key(address) {
            return Ok(());
        }
        Err(Failure::new(Code::Usage, format!("the console may not use repository {address:?}"))
            .hint(
                "start it with --repo LOCATION, or run `tidewater policy set NAME --repo LOCATION`",
            ))
    }
}

/// The options, with their values, that select the repository at `address`.
pub(super) fn options(address: &str) -> Vec<(&'static str, &str)> {
    match address.rsplit_once(" at ") {
        Some((bucket, server)) if bucket.starts_with("s3://") && server.contains("://") => {
            vec![("repo", bucket), ("s3-endpoint", server)]
        }
        _ => vec![("repo", address)],
    }
}
