//! State and confirmation prompts shared by the commands.

use std::{io::IsTerminal, time::Duration};

use tidewater_client::Cluster;

use crate::{
    failure::{Code, Failure, reason},
    output::Output,
};

/// Cluster client and global options passed to each command.
pub(crate) struct Context {
    /// Client of the metadata cluster.
    pub(crate) cluster: Cluster,
    pub(crate) output: Output,
    /// Timeout for each request to the cluster.
    pub(crate) timeout: Duration,
    /// Whether `--yes` was given.
    pub(crate) yes: bool,
}

/// Confirmation flag shared by commands that destroy data.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Confirm without a prompt by repeating the volume name
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

impl ConfirmArgs {
    /// Whether the command line confirms `object`, so that no question will be shown.
    pub(crate) fn names(&self, object: &str) -> bool {
        self.confirm.as_deref() == Some(object)
    }

    /// Requires the volume name, either from `--confirm` or typed at a terminal.
    pub(crate) fn confirm(&self, question: &str, volume: &str) -> Result<(), Failure> {
        self.confirm_as(question, "volume", volume)
    }

    /// Like [`Self::confirm`], for the name of another `kind` of object.
    pub(crate) fn confirm_as(
        &self,
        question: &str,
        kind: &str,
        object: &str,
    ) -> Result<(), Failure> {
        let hint = format!("--confirm {object} confirms without a terminal; --yes is not enough");
        let named = match &self.confirm {
            Some(name) => Some(name.clone()),
            None => ask(&format!("{question} Type the {kind} name to confirm: "))?,
        };
        match named {
            Some(name) if name == object => Ok(()),
            Some(_) => Err(declined(
                question,
                &format!("the name does not match {object}; nothing was changed"),
            )),
            None => Err(declined(question, &hint)),
        }
    }
}

impl Context {
    /// Confirms an action that is hard to undo, either by `--yes` or at a terminal.
    pub(crate) fn confirm(&self, question: &str) -> Result<(), Failure> {
        confirm(question, self.yes)
    }
}

/// Like [`Context::confirm`], for a command that may run without a cluster.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    let hint = "--yes confirms without a terminal";
    match ask(&format!("{question} [y/N] "))?.as_deref() {
        Some("y" | "Y" | "yes") => Ok(()),
        Some(_) => Err(declined(question, "nothing was changed")),
        None => Err(declined(question, hint)),
    }
}

fn declined(question: &str, hint: &str) -> Failure {
    Failure::new(Code::Other, format!("not confirmed: {question}"))
        .because(reason::NOT_CONFIRMED)
        .hint(hint)
}

/// Prompts for one line of input. Returns `None` if stdin is not a terminal.
fn ask(question: &str) -> Result<Option<String>, Failure> {
    if !std::io::stdin().is_terminal() {
        return Ok(None);
    }
    eprint!("{question}");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(anyhow::Error::from)?;
    Ok(Some(answer.trim().to_owned()))
}
