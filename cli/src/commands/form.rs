//! Binds a command that the console runs to the objects that its form was opened for.

use std::collections::BTreeMap;

use crate::failure::{Code, Failure};

/// Holds a JSON object with the ids that the form's names had, by field.
pub(crate) const VARIABLE: &str = "TIDEWATER_FORM_IDS";
/// Among the ids, the revision of the policy whose settings the form shows.
pub(crate) const REVISION: &str = "revision";

/// Whether the console runs this command for a form.
pub(crate) fn is_caller() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Fails if the command belongs to a form in which `name` had another id. The caller must put `id` into its request.
pub(super) fn check(field: &str, name: &str, id: u64) -> Result<(), Failure> {
    let Ok(text) = std::env::var(VARIABLE) else { return Ok(()) };
    let ids: BTreeMap<String, String> = serde_json::from_str(&text)
        .map_err(|error| Failure::new(Code::Usage, format!("invalid {VARIABLE}: {error}")))?;
    if ids.get(field).is_none_or(|expected| *expected == id.to_string()) {
        return Ok(());
    }
    Err(outdated(field, name))
}

pub(crate) fn outdated(field: &str, name: &str) -> Failure {
    let message = match field {
        REVISION => format!("policy {name:?} has been changed since this form was opened"),
        _ => format!("{name:?} no longer names the {field} that this form was opened for"),
    };
    Failure::new(Code::Conflict, message).hint("nothing was changed; open the form again")
}
