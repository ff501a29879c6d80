//! `tidewater join-token`: the administrator's side of [adding a machine](tidewater_join).

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde::Serialize;
use tidewater_client::{MetaCode, MetaError};
use tidewater_join::{Token, new_secret, sha256};
use tidewater_proto::{
    meta_client::endpoint,
    rpc::{self, meta_client::MetaClient},
    tls::{self, CA_FILE, Credentials, Role, join::SEALED_BYTES_MAX},
};

use super::{Context, cert::in_memory::Subject, cluster};
use crate::{
    failure::{Code, Failure},
    output::{self, Format, item},
    units::Span,
};

const TTL_MAX: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Issue a certificate, and print a single-use token with which `tidewater join` fetches it
    Create {
        #[command(flatten)]
        subject: Subject,
        /// Servers that the machine runs (default chunkserver for the server role)
        #[arg(long, value_enum, value_name = "SERVERS", value_delimiter = ',')]
        run: Vec<ServerName>,
        /// How long the token can be used; at most 7d
        #[arg(long, default_value = "1h")]
        ttl: Span,
    },
    /// List the open tokens, and those that ended within the last day
    List,
    /// Withdraw a token that has not been used
    #[command(alias = "revoke")]
    Delete {
        /// Id from `join-token list`, or the token itself
        id: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ServerName {
    /// Store replicas
    Chunkserver,
    /// Become a voting meta node
    Meta,
    /// Only receive the certificate, for example for a gateway
    None,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create { subject, run, ttl } => create(context, &subject, &run, ttl).await,
        Verb::List => {
            let list = context.cluster.list_join_tokens(rpc::Empty {}).await?;
            context.output.list(&list.tokens.into_iter().map(TokenView::from).collect::<Vec<_>>())
        }
        Verb::Delete { id } => {
            let id =
                Token::parse(&id).map_or_else(|_| id.trim().to_lowercase(), |token| token.id());
            let deleted = context.cluster.delete_join_token(rpc::JoinTokenRequest { id }).await;
            let deleted = deleted.map_err(|error| match error.code {
                MetaCode::NotFound | MetaCode::Conflict => {
                    Failure::from(error).hint("`tidewater join-token list` shows the tokens")
                }
                _ => Failure::from(error),
            })?;
            if !deleted.claimed_from.is_empty() {
                eprintln!(
                    "{} may already have the certificate; revoke it with `tidewater cert revoke --serial {}`",
                    deleted.claimed_from, deleted.serial
                );
            }
            context.output.one(&TokenView::from(deleted))
        }
    }
}

async fn create(
    context: &Context,
    subject: &Subject,
    run: &[ServerName],
    ttl: Span,
) -> Result<(), Failure> {
    let usage = |message: &str| Failure::new(Code::Usage, message);
    let identity = subject.identity()?;
    let is_server = identity.role == Role::Server;
    let runs_meta = run.contains(&ServerName::Meta);
    let runs_chunkserver = run.contains(&ServerName::Chunkserver) || is_server && run.is_empty();
    if (runs_meta || runs_chunkserver) && (!is_server || run.contains(&ServerName::None)) {
        return Err(usage(
            "--run meta and --run chunkserver need --role server, and exclude --run none",
        ));
    }
    if !(Duration::from_secs(1)..=TTL_MAX).contains(&ttl.0) {
        return Err(usage("--ttl must be from 1s to 7d"));
    }
    if tls::current()?.is_none() {
        return Err(usage("join tokens need a cluster that uses TLS")
            .hint("give --tls-dir (or TIDEWATER_TLS_DIR) an admin's certificate"));
    }
    // Issues no certificate unless the cluster supports tokens and the caller may create them.
    context.cluster.list_join_tokens(rpc::Empty {}).await?;
    let status = cluster::status(context).await?;
    let issued = subject.issue()?;
    check_accepted(context, &status, &issued.credentials).await?;
    let authorities = issued.files.get(CA_FILE).map_or("", String::as_str);
    let token = Token {
        secret: new_secret(),
        pins: CertificateDer::pem_slice_iter(authorities.as_bytes())
            .flatten()
            .map(|der| sha256(&der))
            .collect(),
        endpoints: status.nodes.into_iter().map(|node| node.address).collect(),
        name: identity.name,
        role: identity.role.name().to_owned(),
        runs_meta,
        runs_chunkserver,
    };
    let sealed = token.seal(&issued.files);
    if sealed.len() > SEALED_BYTES_MAX {
        return Err(usage("the CA's certificates and revocation lists exceed the 1.4 MiB that a token can deliver")
            .hint("use `tidewater cert issue`, and copy the directory"));
    }
    let request = rpc::CreateJoinTokenRequest {
        id: token.id(),
        name: token.name.clone(),
        role: token.role.clone(),
        serial: issued.serial,
        adds_meta_node: runs_meta,
        ttl_ms: ttl.0.as_millis() as u64,
        verifier: sha256(&token.proof()).into(),
        sealed,
    };
    let created = TokenView::from(context.cluster.create_join_token(request).await?);
    if context.output.format.is_json() {
        return context.output.one(&TokenView { token: Some(token.text()), ..created });
    }
    if context.output.format == Format::Table {
        eprintln!(
            "created join token {}; before {}, give this word to `tidewater join` on {}:",
            created.id, created.expires, created.name
        );
    }
    output::line(&token.text())
}

/// Connects with the new certificate, so that the wrong CA is noticed here and not on the new machine.
async fn check_accepted(
    context: &Context,
    status: &rpc::StatusReply,
    credentials: &Credentials,
) -> Result<(), Failure> {
    let mut reason = String::new();
    let leader = Some(&status.leader_address).filter(|address| !address.is_empty());
    for address in context.cluster.endpoints().iter().chain(leader) {
        let channel =
            tls::grpc::channel(&endpoint(address)?.timeout(context.timeout), Some(credentials));
        match MetaClient::new(channel).status(rpc::StatusRequest {}).await {
            Ok(_) => return Ok(()),
            Err(status) => reason = MetaError::from(&status).message,
        }
    }
    Err(Failure::new(
        Code::Usage,
        format!("the new certificate does not work with this cluster: {reason}"),
    )
    .hint("--ca must be a CA that the cluster trusts"))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TokenView {
    id: String,
    name: String,
    role: String,
    state: String,
    expires: String,
    claimed_from: Option<String>,
    meta_id: Option<u64>,
    serial: String,
    /// Known only to the command that creates the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

impl From<rpc::JoinToken> for TokenView {
    fn from(token: rpc::JoinToken) -> Self {
        let rpc::JoinToken { id, name, role, serial, state, expires_ms, claimed_from, meta_id } =
            token;
        Self {
            id,
            name,
            role,
            state,
            expires: output::time(expires_ms / 1_000 * 1_000),
            claimed_from: Some(claimed_from).filter(|from| !from.is_empty()),
            meta_id: Some(meta_id).filter(|&id| id != 0),
            serial,
            token: None,
        }
    }
}

item! {
    "JoinToken" for TokenView, |self, _|
    name: self.id;
    "ID" => self.id,
    "NAME" => self.name,
    "ROLE" => self.role,
    "STATE" => self.state,
    "EXPIRES" => self.expires,
    "FROM" => self.claimed_from.as_deref().unwrap_or("-"),
    "SERIAL" => self.serial,
}
