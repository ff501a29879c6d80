//! Validates the labels and other free text of every command that a client causes.

use serde_json::Value;

use crate::state::{command::Command, outcome::Rejected};

/// The fields that hold a client's text, wherever they occur in a command. Names are checked when they are applied.
const FIELDS: [&str; 8] =
    ["actor", "host", "instance", "program", "rack", "reason", "region", "zone"];
/// An instance may be named after a path.
const BYTES_MAX: usize = 4_096;

/// Runs before a command is proposed, because the log of an earlier release may hold text that fails it.
pub(super) fn check(command: &Command) -> Result<(), Rejected> {
    let value = serde_json::to_value(command).unwrap_or_default();
    invalid_field(&value).map_or(Ok(()), |field| {
        let rule = format!("must have at most {BYTES_MAX} bytes, and no control characters");
        Err(Rejected::invalid(format!("the {field} {rule}")))
    })
}

fn invalid_field(value: &Value) -> Option<&str> {
    match value {
        Value::Array(items) => items.iter().find_map(invalid_field),
        Value::Object(fields) => fields.iter().find_map(|(name, value)| match value.as_str() {
            Some(text) if text.len() > BYTES_MAX || text.contains(char::is_control) => {
                FIELDS.contains(&name.as_str()).then_some(name.as_str())
            }
            _ => invalid_field(value),
        }),
        _ => None,
    }
}
