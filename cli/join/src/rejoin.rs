//! `tidewater join` with a token from `join-token create --rejoin`: replaces a host's certificates, and nothing else.

use std::{fs, path::Path, time::Duration};

use tidewater_base::failure::{Code, Failure};
use tidewater_proto::{
    rpc::join_request::Step,
    tls::{CA_FILE, HOST_ADMIN_DIR, Identity, Role, key_pair_files, pki::Certificate},
};

use super::{
    Joined,
    machine::Machine,
    progress::{Admission, Progress},
    remote::Remote,
    token::{Token, sha256},
};

fn read_chain(path: &Path) -> Vec<Certificate> {
    Certificate::parse_chain(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// Returns the certificate that the token replaces, so that it cannot be used on the wrong host by mistake.
fn previous(token: &Token, directory: &Path) -> Result<Certificate, Failure> {
    let trusted = read_chain(&directory.join(CA_FILE));
    let is_same_cluster = trusted.iter().any(|root| token.pins.contains(&sha256(&root.der)));
    let leaf = read_chain(&directory.join(key_pair_files(Role::Server)[0])).into_iter().next();
    let is_same_host = |leaf: &Certificate| {
        Identity::of_certificate(&leaf.der).is_ok_and(|old| old.name == token.name)
    };
    leaf.filter(|leaf| is_same_cluster && is_same_host(leaf)).ok_or_else(|| {
        let message = format!(
            "{} holds no certificate of server:{} from this cluster",
            directory.display(),
            token.name
        );
        Failure::new(Code::Conflict, message)
            .hint("run this command on that host, or name its directory with --tls-dir")
    })
}

pub(super) async fn run(
    token: &Token,
    machine: &Machine,
    mut progress: Progress,
    timeout: Duration,
) -> Result<Joined, Failure> {
    let hosts = previous(token, &machine.tls)?.hosts();
    progress.store()?;
    let remote =
        Remote { token, claim: progress.claim.clone(), endpoints: token.endpoints.clone() };
    if progress.admission.is_none() {
        let server_only = !machine.tls.with_file_name(HOST_ADMIN_DIR).exists();
        let (reply, address, files) = remote.certify(&hosts, server_only, timeout).await?;
        files.write(&machine.tls, machine.owner.as_ref())?;
        progress.admission = Some(Admission {
            cluster: reply.cluster,
            endpoints: reply.endpoints,
            meta_id: 0,
            address,
            name: token.name.clone(),
            is_witness: false,
            exposes_metrics: false,
        });
        progress.store()?;
    }
    let (reply, _) = remote.send(Step::Finish, timeout).await?;
    eprintln!(
        "replaced the certificates; running servers load them by themselves, and stopped ones can start again"
    );
    Ok(Joined {
        name: token.name.clone(),
        role: token.role.clone(),
        cluster: reply.cluster,
        state: "joined",
        servers: Vec::new(),
        meta_id: None,
        config_dir: machine.config.display().to_string(),
        tls_dir: machine.tls.display().to_string(),
    })
}
