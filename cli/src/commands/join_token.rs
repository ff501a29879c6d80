//! `tidewater join-token`: the administrator's side of [adding a machine](tidewater_join).

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde::Serialize;
use tidewater_client::{MetaCode, MetaError};
use tidewater_join::{Invite, Token, create_host_token, new_secret, sha256};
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
    /// Print a token with which `tidewater join` gets a machine its certificates
    Create(CreateArgs),
    /// List the open tokens, and those that ended within the last day
    List,
    /// Withdraw a token that has not been used
    #[command(alias = "revoke")]
    Delete {
        /// Id from `join-token list`, or the token itself
        id: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    subject: Subject,
    /// Servers that the machine runs (default chunkserver, and without --ca a meta node that votes when needed)
    #[arg(long, value_enum, value_name = "SERVERS", value_delimiter = ',')]
    run: Vec<ServerName>,
    /// How long the token can be used; at most 7d
    #[arg(long, default_value = "1h")]
    ttl: Span,
    /// Number of hosts that may join
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    count: u32,
    /// Give the hosts no certificates for an admin and a console
    #[arg(long)]
    no_admin: bool,
    /// Only replace the certificates of the existing host NAME, for example after they have expired
    #[arg(long, requires = "name", conflicts_with = "run")]
    rejoin: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ServerName {
    /// Store replicas
    Chunkserver,
    /// Become a voting meta node
    Meta,
    /// Only vote, beside two hosts that store the data
    Witness,
    /// Only receive the certificate, for example for a gateway
    None,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => create(context, &args).await,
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

fn usage(message: &str) -> Failure {
    Failure::new(Code::Usage, message)
}

async fn create(context: &Context, args: &CreateArgs) -> Result<(), Failure> {
    let is_alone = |server: &ServerName| matches!(server, ServerName::Witness | ServerName::None);
    if args.run.iter().any(is_alone) && args.run.iter().any(|server| *server != args.run[0]) {
        return Err(usage("--run witness and --run none exclude the other servers"));
    }
    if !(Duration::from_secs(1)..=TTL_MAX).contains(&args.ttl.0) {
        return Err(usage("--ttl must be from 1s to 7d"));
    }
    if tls::current()?.is_none() {
        return Err(usage("join tokens need a cluster that uses TLS")
            .hint("give --tls-dir (or TIDEWATER_TLS_DIR) an admin's certificate"));
    }
    let (token, created) = match args.subject.invite()? {
        Some(invite) => create_for_hosts(context, args, invite).await?,
        None => create_sealed(context, args).await?,
    };
    let created = TokenView::from(created);
    if context.output.format.is_json() {
        return context.output.one(&TokenView { token: Some(token.text()), ..created });
    }
    if context.output.format == Format::Table {
        eprintln!(
            "created join token {}; before {}, run `tidewater join` on {}, and enter this token:",
            created.id,
            created.expires,
            created.admits()
        );
    }
    output::line(&token.text())
}

async fn create_for_hosts(
    context: &Context,
    args: &CreateArgs,
    subject: Invite,
) -> Result<(Token, rpc::JoinToken), Failure> {
    let runs_all = args.run.is_empty() && !args.rejoin;
    let is_witness = args.run.contains(&ServerName::Witness);
    let always_votes = is_witness || args.run.contains(&ServerName::Meta);
    let invite = Invite {
        count: args.count,
        ttl: args.ttl.0,
        runs_meta: runs_all || always_votes,
        runs_chunkserver: runs_all || args.run.contains(&ServerName::Chunkserver),
        server_only: args.no_admin || is_witness,
        rejoins: args.rejoin,
        ..subject
    };
    let (token, created) = create_host_token(&context.cluster, &invite).await?;
    Ok((Token { is_witness, always_votes, ..token }, created))
}

/// Issues one certificate now, and stores it in the cluster under the token's secret.
async fn create_sealed(
    context: &Context,
    args: &CreateArgs,
) -> Result<(Token, rpc::JoinToken), Failure> {
    let CreateArgs { subject, run, ttl, .. } = args;
    if args.count > 1 || args.rejoin {
        return Err(usage("--count and --rejoin exclude --ca, --role and --host"));
    }
    let identity = subject.identity()?;
    let is_server = identity.role == Role::Server;
    let is_witness = run.contains(&ServerName::Witness);
    let runs_meta = is_witness || run.contains(&ServerName::Meta);
    let runs_chunkserver = run.contains(&ServerName::Chunkserver) || is_server && run.is_empty();
    if (runs_meta || runs_chunkserver) && !is_server {
        return Err(usage("--run meta, --run chunkserver and --run witness need --role server"));
    }
    // This call fails if the cluster does not support tokens or the caller may not create them, before any certificate is issued.
    context.cluster.list_join_tokens(rpc::Empty {}).await?;
    let status = cluster::status(context).await?;
    let issued = subject.issue(&context.cluster).await?;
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
        is_witness,
        ..Token::default()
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
        hosts: None,
    };
    Ok((token, context.cluster.create_join_token(request).await?))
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
    /// The number of further machines that the token admits.
    remaining: u32,
    /// Known only to the command that creates the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

impl TokenView {
    fn admits(&self) -> String {
        if self.name.is_empty() {
            tidewater_proto::units::counted(self.remaining, "host")
        } else {
            self.name.clone()
        }
    }
}

impl From<rpc::JoinToken> for TokenView {
    fn from(token: rpc::JoinToken) -> Self {
        let rpc::JoinToken {
            id,
            name,
            role,
            serial,
            state,
            expires_ms,
            claimed_from,
            meta_id,
            remaining,
        } = token;
        Self {
            id,
            name,
            role,
            state,
            expires: output::time(expires_ms / 1_000 * 1_000),
            claimed_from: Some(claimed_from).filter(|from| !from.is_empty()),
            meta_id: Some(meta_id).filter(|&id| id != 0),
            serial,
            remaining,
            token: None,
        }
    }
}

item! {
    "JoinToken" for TokenView, |self, _|
    name: self.id;
    "ID" => self.id,
    "NAME" => self.admits(),
    "ROLE" => self.role,
    "STATE" => self.state,
    "EXPIRES" => self.expires,
    "FROM" => self.claimed_from.as_deref().unwrap_or("-"),
    "SERIAL" => if self.serial.is_empty() { "-" } else { self.serial.as_str() },
}
