//! A host's certificates, the tokens with which further hosts get theirs, and the issuer that signs them.

use std::{fs, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::Context as _;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tidewater_base::failure::{Code, Failure};
use tidewater_ca::{Authority, Delegation, Draft};
use tidewater_client::{Cluster, MetaCode, MetaError};
use tidewater_proto::{
    rpc::{self, offer_issuer_key_reply::KeyState},
    tls::{
        self, CA_FILE, HOST_ADMIN_DIR, HOST_CONSOLE_DIR, Identity, Role, issuer_key,
        key_pair_files, pki::Certificate, renewal::COMPANIONS_DIR,
    },
};

use super::{
    files::{self, Account, PRIVATE, PUBLIC},
    token::{Token, new_secret, sha256},
};

const CA_LIFETIME: Duration = Duration::from_hours(3_650 * 24);

/// The keys of a host's servers, admin and console, and their certificates once they are signed.
pub(crate) struct HostFiles {
    server: Draft,
    admin: Draft,
    console: Draft,
    pub(crate) signed: rpc::HostCertificates,
}

impl HostFiles {
    /// Generates the keys. `hosts` are the names and addresses to which NBD clients and browsers connect.
    pub(crate) fn unsigned(
        name: &str,
        hosts: &[String],
        lifetime: Option<Duration>,
    ) -> Result<Self, Failure> {
        let mut hosts = hosts.to_vec();
        hosts.extend(["localhost", "127.0.0.1"].map(str::to_owned));
        hosts.extend(ServerName::try_from(name).is_ok().then(|| name.to_owned()));
        hosts.sort();
        hosts.dedup();
        let identity = |role| Identity::new(name, role, Vec::new());
        Ok(Self {
            server: Draft::new(identity(Role::Server), &hosts, lifetime)?,
            admin: Draft::new(identity(Role::Admin), &[], lifetime)?,
            console: Draft::new(identity(Role::Viewer), &hosts, lifetime)?,
            signed: rpc::HostCertificates::default(),
        })
    }

    /// Issues the certificates of a cluster's first host, and creates the CA in `ca` unless it exists.
    pub(crate) fn first(
        ca: &Path,
        name: &str,
        hosts: &[String],
        lifetime: Option<Duration>,
    ) -> Result<Self, Failure> {
        let mut host = Self::unsigned(name, hosts, lifetime)?;
        if !ca.join(CA_FILE).exists() {
            create_authority(ca)?;
        }
        let mut authority = Authority::open(ca)?;
        authority.permit_delegation()?;
        let server = authority.sign_renewable(&host.server)?;
        let line = Certificate::parse_chain(server.as_bytes())
            .context("the new certificate is malformed")?[0]
            .line();
        host.admin.terms.host = Some(line);
        host.console.terms.host = Some(line);
        host.signed = rpc::HostCertificates {
            trusted: authority.trusted_pem(),
            server,
            admin: authority.sign_renewable(&host.admin)?,
            console: authority.sign_renewable(&host.console)?,
        };
        Ok(host)
    }

    pub(crate) fn enrolment(&self, server_only: bool) -> rpc::Enrolment {
        let rpc::IssueCertificateRequest { name, hosts, public_key, .. } = self.server.request();
        let mut enrolment =
            rpc::Enrolment { name, hosts, server_key: public_key, ..Default::default() };
        if !server_only {
            enrolment.admin_key = self.admin.request().public_key;
            enrolment.console_key = self.console.request().public_key;
        }
        enrolment
    }

    /// Writes the servers' TLS directory and its siblings. The server's certificate comes last, so that a new host
    /// which has it is complete.
    pub(crate) fn write(&self, server: &Path, owner: Option<&Account>) -> Result<(), Failure> {
        let server =
            &std::path::absolute(server).map_err(|error| files::failed("use", server, error))?;
        let [server_certificate, server_key] = key_pair_files(Role::Server);
        let [client_certificate, client_key] = key_pair_files(Role::Admin);
        files::create_private(server, owner)?;
        // A concurrent renewal of the old certificate must not end up beside the new key.
        let locked =
            fs::File::open(server).and_then(|directory| directory.lock().map(|()| directory));
        let _renewals = locked.map_err(|error| files::failed("lock", server, error))?;
        let siblings = [
            (HOST_ADMIN_DIR, &self.admin, &self.signed.admin, None),
            (HOST_CONSOLE_DIR, &self.console, &self.signed.console, owner),
        ];
        for (name, draft, chain, user) in siblings {
            if chain.is_empty() {
                continue;
            }
            let directory = server.with_file_name(name);
            files::create_private(&directory, user)?;
            files::write(&directory.join(CA_FILE), &self.signed.trusted, PUBLIC, user)?;
            files::write(&directory.join(client_key), &draft.key_pem(), PRIVATE, user)?;
            // The servers renew the certificate, so it lives in their directory. They cannot enter the admin's.
            let companions = server.join(COMPANIONS_DIR);
            let target = companions.join(format!("{name}.pem"));
            files::create_private(&companions, owner)?;
            files::write(&target, chain, PUBLIC, owner)?;
            let link = directory.join(client_certificate);
            fs::remove_file(&link).ok();
            let linked =
                symlink(&target, &link).and_then(|()| fs::File::open(&directory)?.sync_all());
            linked.map_err(|error| files::failed("create", &link, error))?;
        }
        files::write(&server.join(CA_FILE), &self.signed.trusted, PUBLIC, owner)?;
        files::write(&server.join(server_key), &self.server.key_pem(), PRIVATE, owner)?;
        files::write(&server.join(server_certificate), &self.signed.server, PUBLIC, owner)
    }
}

/// Builds the CA under another name, so that a kill leaves either a complete one or none.
fn create_authority(ca: &Path) -> Result<(), Failure> {
    let unfinished = ca.with_added_extension("unfinished");
    fs::remove_dir_all(&unfinished).ok();
    files::create_private(&unfinished, None)?;
    Authority::create(&unfinished, CA_LIFETIME)?;
    let renamed =
        fs::rename(&unfinished, ca).and_then(|()| fs::File::open(ca.join(".."))?.sync_all());
    renamed.map_err(|error| files::failed("create", ca, error))
}

/// The cluster's refusals say what to do, so the general hint would mislead.
pub fn refusal(error: MetaError) -> Failure {
    if error.code == MetaCode::Conflict {
        Failure::new(Code::Conflict, error.message)
    } else {
        error.into()
    }
}

/// Has the cluster sign `draft`, and writes a TLS directory.
pub async fn issue_into(
    cluster: &Cluster,
    mut draft: Draft,
    out: &Path,
) -> Result<tidewater_ca::Certificate, Failure> {
    draft.succeed(out)?;
    let rpc::CertificateChain { pem, mut trusted } =
        cluster.issue_certificate(draft.request()).await.map_err(refusal)?;
    let chain =
        Certificate::parse_chain(pem.as_bytes()).context("the new certificate is malformed")?;
    if Identity::of_certificate(&chain[0].der).is_ok_and(|holder| holder.role != Role::Server) {
        // QEMU looks for the issuer of its own certificate only in `ca-cert.pem`.
        trusted.extend(chain.get(1).map(Certificate::pem));
    }
    draft.write(out, &trusted, &pem)?;
    Ok(tidewater_ca::Certificate::from(&chain[0]))
}

/// Delegates from the CA in `ca`, unless the cluster can already issue.
pub(crate) async fn ensure_issuer(cluster: &Cluster, ca: &Path) -> Result<(), Failure> {
    if !cluster.get_issuer(rpc::Empty {}).await?.holders.is_empty() {
        return Ok(());
    }
    let delegation = Authority::open(ca)?.delegate(None)?;
    install_issuer(cluster, &delegation).await
}

/// Records the issuer's certificate in the cluster, and sends its key directly to the meta nodes that want it.
pub async fn install_issuer(cluster: &Cluster, delegation: &Delegation) -> Result<(), Failure> {
    let credentials = tls::current()?.context("delegating needs an admin's certificate")?;
    let nodes = cluster.status(rpc::StatusRequest {}).await?.nodes;
    cluster
        .set_issuer(rpc::CertificateChain { pem: delegation.chain_pem(), trusted: String::new() })
        .await?;
    let mut problems = Vec::new();
    for rpc::MetaNode { address, .. } in &nodes {
        match issuer_key::offer(&credentials, address, &delegation.chain[0], Some(&delegation.key))
            .await
        {
            Ok(KeyState::Held) => {}
            Ok(KeyState::Wanted) => problems.push(format!("{address} cannot store it")),
            Ok(KeyState::Declined) => problems.push(format!("{address} is a witness or a learner")),
            Err(error) => problems.push(format!("{address}: {error}")),
        }
    }
    // One holder is enough, because it passes the key on.
    if problems.len() < nodes.len() {
        return Ok(());
    }
    Err(Failure::new(
        Code::Unreachable,
        format!("no meta node took the issuing key: {}", problems.join("; ")),
    )
    .hint("no certificate is renewed until this command succeeds; run it again"))
}

/// The terms of a host token.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the terms are independent")]
pub struct Invite {
    /// Empty if each host names itself.
    pub name: String,
    /// The number of hosts that may join.
    pub count: u32,
    /// How long the token can be claimed.
    pub ttl: Duration,
    /// The lifetime of the hosts' certificates, by default that of the meta leader's.
    pub lifetime: Option<Duration>,
    /// Whether each host gets the id of a meta node.
    pub runs_meta: bool,
    /// Whether the hosts store replicas.
    pub runs_chunkserver: bool,
    /// Withholds the certificates of the hosts' admins and consoles.
    pub server_only: bool,
    /// Replaces the certificates of the existing host `name`.
    pub rejoins: bool,
}

/// Creates a token with which hosts have their own keys certified by the cluster's issuer.
pub async fn create_host_token(
    cluster: &Cluster,
    invite: &Invite,
) -> Result<(Token, rpc::JoinToken), Failure> {
    let trusted = cluster.get_issuer(rpc::Empty {}).await?.trusted;
    let mut nodes = cluster.status(rpc::StatusRequest {}).await?.nodes;
    nodes.retain(|node| node.voter);
    let token = Token {
        secret: new_secret(),
        pins: CertificateDer::pem_slice_iter(trusted.as_bytes())
            .flatten()
            .map(|der| sha256(&der))
            .collect(),
        endpoints: nodes.into_iter().map(|node| node.address).collect(),
        name: invite.name.clone(),
        role: Role::Server.name().to_owned(),
        runs_meta: invite.runs_meta,
        runs_chunkserver: invite.runs_chunkserver,
        enrols: true,
        rejoins: invite.rejoins,
        ..Token::default()
    };
    let request = rpc::CreateJoinTokenRequest {
        id: token.id(),
        name: token.name.clone(),
        role: token.role.clone(),
        adds_meta_node: invite.runs_meta,
        ttl_ms: invite.ttl.as_millis() as u64,
        verifier: sha256(&token.proof()).into(),
        hosts: Some(rpc::HostTokenTerms {
            count: invite.count,
            lifetime_seconds: invite
                .lifetime
                .map_or(0, |lifetime| lifetime.as_secs().cast_signed()),
            server_only: invite.server_only,
            rejoins: invite.rejoins,
        }),
        ..Default::default()
    };
    Ok((token, cluster.create_join_token(request).await?))
}
