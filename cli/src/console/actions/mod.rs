//! Actions. Each is a row of the [`table`], which defines both its form and its CLI command.

mod line;
mod runs;
mod table;
pub(super) mod targets;

use std::collections::BTreeMap;

use serde::Serialize;

pub(super) use self::{line::CommandLine, runs::Runs, table::ACTIONS};
use crate::failure::{Code, Failure};

/// The contents of a form, by field. An absent field leaves its setting unchanged, and an empty one clears it.
pub(super) type Values = BTreeMap<String, String>;

#[derive(Debug, Serialize)]
pub(super) struct Action {
    /// The command with hyphens, such as `volume-create`.
    id: String,
    #[serde(skip)]
    command: &'static str,
    title: &'static str,
    /// Explains the consequences.
    note: &'static str,
    /// The first field names the subject, for the audit log and for a confirmation.
    fields: Vec<Field>,
}

#[derive(Debug, Serialize)]
struct Field {
    /// The field's name. For a CLI option, this is the flag without its leading `--`.
    name: &'static str,
    label: &'static str,
    kind: Kind,
    hint: &'static str,
    required: bool,
    /// The title of the collapsed part of the form that holds the field, if any.
    section: &'static str,
    /// The argument for an empty value.
    #[serde(skip)]
    if_cleared: Option<String>,
}

/// How a field's value enters the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    /// Only names the subject of a command that takes an id.
    Subject,
    Operand,
    /// Follows the previous operand after an `@`.
    Snapshot,
    Option,
    /// An option that is repeated for each line.
    Lines,
    /// An option without a value.
    Switch,
    /// `--every` for an interval, or `--at` for each time of day.
    Schedule,
    /// The address of one of the [repositories](super::repositories).
    Repository,
    /// Must repeat the subject. It becomes `--confirm NAME`, or `--yes` in a field of that name. Unless the field is
    /// required, the form shows it only after the command has asked for a confirmation.
    Confirmation,
}

impl Field {
    fn new(kind: Kind, name: &'static str, label: &'static str) -> Self {
        let required =
            matches!(kind, Kind::Subject | Kind::Operand | Kind::Snapshot | Kind::Confirmation);
        Self { name, label, kind, hint: "", required, section: "", if_cleared: None }
    }

    fn hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    fn required(self) -> Self {
        Self { required: true, ..self }
    }

    fn section(self, section: &'static str) -> Self {
        Self { section, ..self }
    }

    fn if_cleared(self, argument: impl Into<String>) -> Self {
        Self { if_cleared: Some(argument.into()), ..self }
    }
}

pub(super) fn named(id: &str) -> Result<&'static Action, Failure> {
    let found = ACTIONS.iter().find(|action| action.id == id);
    found.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no action {id:?}")))
}
