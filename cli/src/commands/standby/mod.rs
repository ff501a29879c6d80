//! `tidewater standby`.

mod catch_up;
mod demote;
mod promote;
mod readiness;
mod update;
mod view;

use tidewater_client::rpc::StandbyState;

use self::view::StandbyView;
use crate::{commands::Context, failure::Failure};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Create standbys from the newest backups of another cluster's volumes, and of the rest of their groups
    Create(update::CreateArgs),
    /// Apply the newest backups to standbys, downloading only the chunks that differ
    Update(update::UpdateArgs),
    /// List the standbys, with the backup that each one holds
    List {
        /// Only standbys whose names start with this
        #[arg(long)]
        prefix: Option<String>,
        /// Include the volumes that have been promoted
        #[arg(long)]
        all: bool,
    },
    /// Make standbys and the rest of their groups writable, after applying the newest backups in --repo
    Promote(promote::Args),
    /// Turn volumes into standbys of the other site; refused if they have writes that the other site lacks
    Demote(demote::Args),
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => Box::pin(update::create(context, args)).await,
        Verb::Update(args) => Box::pin(update::update(context, args)).await,
        Verb::List { prefix, all } => {
            let mut standbys = context.cluster.list_standbys(&prefix.unwrap_or_default()).await?;
            standbys.retain(|standby| all || standby.state() != StandbyState::Promoted);
            context.output.list(&standbys.into_iter().map(StandbyView::from).collect::<Vec<_>>())
        }
        Verb::Promote(args) => promote::run(context, args).await,
        Verb::Demote(args) => Box::pin(demote::run(context, args)).await,
    }
}
