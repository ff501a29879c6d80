//! Chooses the cluster and the certificate of a command that names neither.

use tidewater_client::{
    Cluster,
    tls::{self, Credentials, Mode},
};
use tidewater_join::HostDefaults;
use tidewater_proto::tls::DIR_VARIABLE;

use crate::failure::{Code, Failure};

/// Default port of a meta node, on this machine.
pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// Which of the host's certificates a command uses by default.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Admin,
    Server,
}

/// Returns the endpoints, and installs the host's certificate unless the user has chosen one. A command without a
/// `caller` needs no cluster, or has a configuration file of its own.
pub(crate) fn choose(given: &[String], has_tls_flag: bool, caller: Option<Caller>) -> Vec<String> {
    // An empty variable selects plaintext.
    let is_tls_chosen = has_tls_flag || std::env::var_os(DIR_VARIABLE).is_some();
    let is_open = given.is_empty() || !is_tls_chosen;
    let host = caller.filter(|_| is_open).and_then(|_| HostDefaults::load());
    let Some(host) = host else {
        return if given.is_empty() { vec![DEFAULT_ENDPOINT.to_owned()] } else { given.to_vec() };
    };
    let endpoints = if given.is_empty() { host.endpoints.clone() } else { given.to_vec() };
    // Other endpoints may belong to another cluster, such as one without TLS from `tidewater up`.
    if !is_tls_chosen && endpoints.iter().any(|endpoint| is_member(&host, endpoint)) {
        let directory =
            if caller == Some(Caller::Server) { host.server_tls } else { host.command_tls() };
        match Credentials::load(directory, Mode::Require) {
            Ok(credentials) => tls::install(Some(credentials)),
            // Some commands work without the cluster, such as those that issue a new certificate.
            Err(error) => eprintln!("warning: cannot use this host's certificate: {error}"),
        }
    }
    endpoints
}

/// Whether this host is a server of the cluster at `endpoints`, and this user can read its configuration.
pub(crate) fn is_own_cluster(endpoints: &[String]) -> bool {
    HostDefaults::load_server()
        .is_some_and(|host| endpoints.iter().any(|endpoint| is_member(&host, endpoint)))
}

/// The files name only the meta nodes that existed when the host joined, so the remembered ones count too.
fn is_member(host: &HostDefaults, endpoint: &String) -> bool {
    if host.endpoints.contains(endpoint) {
        return true;
    }
    let cluster = Cluster::builder().endpoints(&host.endpoints).build();
    cluster.is_ok_and(|cluster| cluster.known_endpoints().contains(endpoint))
}

/// Describes this host's removal from the cluster at `endpoints`, if it has been removed.
pub(crate) async fn removal(endpoints: &[String]) -> Option<Failure> {
    let host = HostDefaults::load()?;
    if !endpoints.iter().any(|endpoint| is_member(&host, endpoint)) {
        return None;
    }
    Box::pin(tidewater_join::find_removal(&host)).await
}

/// Explains a failure to reach the cluster. The exit code stays the same.
pub(crate) async fn explain(failure: Failure, endpoints: &[String]) -> Failure {
    if matches!(failure.code, Code::Unreachable | Code::TimedOut)
        && let Some(removal) = removal(endpoints).await
    {
        // The original message states whether the request may have taken effect.
        let message = format!("{removal} (the request failed with: {failure})");
        return Failure { message, hint: removal.hint, ..failure };
    }
    name_endpoints(failure, endpoints)
}

/// Adds the endpoints to a failure to reach the cluster, because the user may never have typed them.
fn name_endpoints(mut failure: Failure, endpoints: &[String]) -> Failure {
    if matches!(failure.code, Code::Unreachable | Code::TimedOut) {
        failure.message = format!("{} (cluster at {})", failure.message, endpoints.join(","));
    }
    if failure.code == Code::Unreachable
        && endpoints == [DEFAULT_ENDPOINT]
        && std::env::var_os("TIDEWATER_ENDPOINT").is_none()
        && !rustix::process::geteuid().is_root()
    {
        failure.hint =
            failure.hint.map(|hint| format!("{hint}; on a host of a cluster, run this as root"));
    }
    failure
}
