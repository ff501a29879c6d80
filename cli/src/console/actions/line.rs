//! Turns the values of a form into a command line. The console shows, logs and runs the same words.

use std::fmt;

use super::{Action, Field, Kind, Values};
use crate::{
    console::repositories,
    failure::{Code, Failure},
};

#[derive(Default)]
pub(in crate::console) struct CommandLine {
    command: &'static str,
    operands: Vec<String>,
    options: Vec<String>,
    pub(super) subject: String,
    /// The ids that the form's names had when it was opened, by field.
    pub(in crate::console) ids: Values,
    /// The caller must check that the console may use this address.
    pub(in crate::console) repository: Option<String>,
}

impl CommandLine {
    /// The text of the command for an unfinished form, with capitals in place of missing values.
    pub(in crate::console) fn preview(
        action: &Action,
        values: &Values,
        endpoint: Option<&str>,
    ) -> String {
        let mut line = Self::build(action, values);
        if let Some(endpoint) = endpoint {
            line.add_option("endpoint", endpoint);
        }
        line.to_string()
    }

    /// The CLI checks the values themselves.
    pub(in crate::console) fn checked(action: &Action, values: &Values) -> Result<Self, Failure> {
        let invalid = |message: String| Err(Failure::new(Code::Usage, message));
        let is_known = |name: &str| action.fields.iter().any(|field| field.name == name);
        if let Some(name) = values.keys().find(|name| !is_known(name)) {
            return invalid(format!("action {} has no field {name:?}", action.id));
        }
        let line = Self::build(action, values);
        for field in applicable(action, values) {
            let value = values.get(field.name).map_or("", String::as_str);
            let is_confirming =
                field.kind == Kind::Confirmation && (field.required || !value.is_empty());
            if is_confirming && value != line.subject {
                return invalid(format!(
                    "type the name {} to confirm; nothing was changed",
                    line.subject
                ));
            }
            // A schedule may stay unchanged, but cannot be cleared.
            let is_needed =
                field.required || (field.kind == Kind::Schedule && values.contains_key(field.name));
            if is_needed && value.is_empty() {
                return invalid(format!("field {:?} needs a value", field.label));
            }
            // The command would take the first part of the name for part of the volume's.
            if field.kind == Kind::Snapshot && value.contains('@') {
                return invalid("the name of a snapshot cannot contain \"@\"".to_owned());
            }
            if field.kind == Kind::Switch && !matches!(value, "" | "on") {
                return invalid(format!("field {:?} must be \"on\" or empty", field.label));
            }
            if value.contains(|c: char| c.is_control() && (c != '\n' || field.kind != Kind::Lines))
            {
                return invalid(format!("field {:?} has a control character", field.label));
            }
        }
        Ok(line)
    }

    fn build(action: &Action, values: &Values) -> Self {
        let subject = values.get(action.fields[0].name).cloned().unwrap_or_default();
        let mut line = Self { command: action.command, subject, ..Self::default() };
        for field in applicable(action, values) {
            match values.get(field.name) {
                Some(value) if !value.is_empty() => line.add(field, value),
                // A copy of the unconfirmed command then asks at the terminal.
                _ if field.kind == Kind::Confirmation => {}
                _ if field.required => line.add(field, &field.name.to_uppercase()),
                Some(_) => line.options.extend(field.if_cleared.clone()),
                None => {}
            }
        }
        line
    }

    fn add(&mut self, field: &Field, value: &str) {
        match field.kind {
            Kind::Subject => {}
            Kind::Operand => self.operands.push(value.to_owned()),
            Kind::Snapshot => {
                self.operands
                    .last_mut()
                    .expect("a volume precedes its snapshot")
                    .extend(["@", value]);
            }
            Kind::Switch => self.options.push(format!("--{}", field.name)),
            Kind::Confirmation if field.name == "yes" => self.options.push("--yes".to_owned()),
            Kind::Option | Kind::Confirmation => self.add_option(field.name, value),
            Kind::Lines => {
                for item in value.lines().filter(|item| !item.is_empty()) {
                    self.add_option(field.name, item);
                }
            }
            Kind::Schedule if value.contains(':') => {
                for time in value.split(',').map(str::trim).filter(|time| !time.is_empty()) {
                    self.add_option("at", time);
                }
            }
            Kind::Schedule => self.add_option("every", value),
            Kind::Repository => {
                self.repository = Some(value.to_owned());
                for (name, part) in repositories::options(value) {
                    self.add_option(name, part);
                }
            }
        }
    }

    fn add_option(&mut self, name: &str, value: &str) {
        if value.starts_with('-') {
            self.options.push(format!("--{name}={value}"));
        } else {
            self.options.extend([format!("--{name}"), value.to_owned()]);
        }
    }

    /// The arguments of `tidewater`. No value can be taken for an option.
    pub(super) fn words(&self) -> Vec<&str> {
        let command = self.command.split(' ');
        let operands = self.operands.iter().map(String::as_str);
        let options = self.options.iter().map(String::as_str);
        if self.operands.iter().any(|operand| operand.starts_with('-')) {
            command.chain(options).chain(["--"]).chain(operands).collect()
        } else {
            command.chain(operands).chain(options).collect()
        }
    }
}

/// A dry run needs no confirmation.
fn applicable<'a>(action: &'a Action, values: &Values) -> impl Iterator<Item = &'a Field> {
    let is_dry_run = values.get("dry-run").is_some_and(|value| !value.is_empty());
    action.fields.iter().filter(move |field| !is_dry_run || field.kind != Kind::Confirmation)
}

/// Quotes the words for a POSIX shell.
impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tidewater")?;
        for word in self.words() {
            if word.chars().all(|c| c.is_ascii_alphanumeric() || "_@+:,./=-".contains(c)) {
                write!(f, " {word}")?;
            } else {
                write!(f, " '{}'", word.replace('\'', r"'\''"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use proptest::prelude::*;

    use super::*;
    use crate::{args::Args, console::actions::ACTIONS};

    fn sample(field: &Field) -> &'static str {
        match (field.kind, field.name) {
            (Kind::Switch, _) | (_, "follow-program") => "on",
            (Kind::Repository, _) => "s3://bucket/prefix at https://s3.example",
            (Kind::Schedule, _) => "02:00, 14:00",
            (_, "size" | "bandwidth-limit") => "1GiB",
            (_, "burst" | "rebuild-after") => "10m",
            (_, "time-zone") => "UTC",
            _ => "3",
        }
    }

    fn filled<'a>(action: &Action, value: impl Fn(&Field) -> &'a str) -> Values {
        action.fields.iter().map(|field| (field.name.to_owned(), value(field).to_owned())).collect()
    }

    #[test]
    fn the_cli_accepts_every_action_with_full_and_with_cleared_fields() {
        for action in ACTIONS.iter() {
            let is_needed = |field: &Field| field.required || field.kind == Kind::Schedule;
            let cleared = filled(action, |field| if is_needed(field) { sample(field) } else { "" });
            for values in [filled(action, sample), cleared] {
                let line = CommandLine::checked(action, &values).unwrap();
                let parsed = Args::try_parse_from(["tidewater"].into_iter().chain(line.words()));
                parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
            }
        }
    }

    proptest! {
        #[test]
        fn no_value_becomes_an_option_and_a_shell_reads_the_same_words(
            index in 0..ACTIONS.len(),
            value in "(--key-file|--|-|[ ',=:$*\"\\\\é]|x){1,6}",
        ) {
            let action = &ACTIONS[index];
            let values = filled(action, |field| if field.kind == Kind::Switch { "" } else { &value });
            let line = CommandLine::checked(action, &values).unwrap();
            let before_operands = line.words().into_iter().take_while(|word| *word != "--");
            for option in before_operands.filter(|word| word.starts_with('-')) {
                let name = option.trim_start_matches('-').split('=').next().unwrap();
                prop_assert!(values.contains_key(name) || ["at", "every"].contains(&name), "{line}");
            }
            let script = line.to_string().replacen("tidewater", r"printf '%s\n'", 1);
            let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            let printed = String::from_utf8(printed.stdout).unwrap();
            prop_assert_eq!(printed.lines().collect::<Vec<_>>(), line.words());
        }
    }
}
