//! `tidewater program install`: runs a program's agent and redirector on this host, as its definition describes them.

use clap::{Args, Command, ValueEnum};
use serde::Serialize;
use tidewater_join::{HostService, Unit, unit_words};
use tidewater_proto::{
    rpc,
    tls::{Identity, Role},
};

use super::{RedirectorArgs, agent::RunArgs};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::item,
};

/// A process that a host runs for a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Runs the program, or stands by
    Agent,
    /// Forwards the traffic of this host's clients
    Redirector,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Redirector => "redirector",
        }
    }

    fn options(self, spec: &rpc::ProgramSpec) -> &[String] {
        match self {
            Self::Agent => &spec.agent_arguments,
            Self::Redirector => &spec.redirector_arguments,
        }
    }

    /// Splits this part's value in a definition as a shell would, and checks the words as its `run` command will.
    pub(super) fn parse(self, program: &str, text: Option<&str>) -> Result<Vec<String>, Failure> {
        let Some(text) = text else { return Ok(Vec::new()) };
        let invalid = |reason: &str| {
            let part = self.name();
            Failure::new(Code::Usage, format!("invalid key `{part}` in the definition: {reason}"))
                .hint(format!("it holds the arguments after `tidewater {part} run {program}`"))
        };
        let words = shlex::split(text).ok_or_else(|| invalid("a quote is not closed"))?;
        let command = Command::new(self.name()).no_binary_name(true).disable_help_flag(true);
        let command = match self {
            Self::Agent => RunArgs::augment_args(command),
            Self::Redirector => RedirectorArgs::augment_args(command),
        };
        let line = std::iter::once("program").chain(words.iter().map(String::as_str));
        if let Err(error) = command.try_get_matches_from(line) {
            let text = error.to_string();
            let reason = text.trim_start_matches("error: ").split("\n\n").next();
            return Err(invalid(reason.unwrap_or_default()));
        }
        Ok(words)
    }
}

pub(super) async fn run(
    context: &Context,
    spec: &rpc::ProgramSpec,
    only: Option<Part>,
) -> Result<(), Failure> {
    let name = &spec.name;
    let instance = unit_instance(name)?;
    let mut parts = only.map_or(vec![Part::Agent, Part::Redirector], |part| vec![part]);
    parts.retain(|part| !part.options(spec).is_empty());
    if parts.is_empty() {
        let key = only.map_or("agent", Part::name);
        let message = format!("the definition of program {name:?} has no key `{key}`");
        return Err(Failure::new(Code::Conflict, message)
            .hint("add the key to the program's file, and repeat `tidewater program apply`"));
    }
    if !rustix::process::geteuid().is_root() && parts.contains(&Part::Agent) {
        return Err(Failure::new(Code::Usage, "installing an agent needs root"));
    }
    let variable = |part: &Part| {
        (format!("{}_OPTIONS", part.name().to_uppercase()), unit_words(part.options(spec)))
    };
    let unit = |part: &Part| Unit {
        name: format!("tidewater-{}@{instance}.service", part.name()),
        arguments: [
            &[part.name(), "run", name.as_str()].map(str::to_owned)[..],
            part.options(spec),
        ]
        .concat(),
        runs_as_root: *part == Part::Agent,
    };
    let service = HostService {
        identity: Identity::new(name, Role::Program, spec.volumes.clone()),
        environment_file: format!("programs/{name}.env").into(),
        variables: parts.iter().map(variable).collect(),
        secrets: Vec::new(),
        directories: Vec::new(),
        units: parts.iter().map(unit).collect(),
    };
    let installed = service.install(&context.cluster).await?;
    context.output.one(&InstallationView {
        name: name.clone(),
        units: service.units.into_iter().map(|unit| unit.name).collect(),
        started: installed.is_started,
        settings: installed.environment_file.display().to_string(),
        tls_dir: installed.tls_dir.map(|directory| directory.display().to_string()),
    })
}

/// Escapes a program's name as `systemd-escape` does. The name also becomes a path and a command-line argument.
fn unit_instance(name: &str) -> Result<String, Failure> {
    let is_plain = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    if !name.split('/').all(is_plain) {
        return Err(Failure::new(Code::Usage, format!("program {name:?} cannot name a systemd unit"))
            .hint("use letters, digits, '-', '_', '.' and '/', and start each part with a letter or a digit"));
    }
    Ok(name.replace('-', r"\x2d").replace('/', "-"))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct InstallationView {
    name: String,
    units: Vec<String>,
    started: bool,
    settings: String,
    tls_dir: Option<String>,
}

item! {
    "ProgramInstallation" for InstallationView, |self, _|
    name: self.name;
    "NAME" => self.name,
    "UNITS" => self.units.join(","),
    "STARTED" => if self.started { "yes" } else { "no" },
    "SETTINGS" => self.settings,
    "TLS-DIR" => self.tls_dir.as_deref().unwrap_or("-"),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_split_and_checked_like_a_command_line() {
        let words = Part::Agent.parse("p", Some("--check 'a b'\n -- run ''")).unwrap();
        assert_eq!(words, ["--check", "a b", "--", "run", ""]);
        for bad in ["", "--check 'a -- run", "--typo -- run", "--tcp sql -- run", "--help"] {
            assert!(Part::Agent.parse("p", Some(bad)).is_err(), "{bad}");
        }
        assert!(Part::Redirector.parse("p", Some("--tcp sql=127.0.0.1:1")).is_ok());
        assert!(Part::Redirector.parse("p", Some("--wait 1s")).is_err());
    }

    #[test]
    fn a_name_cannot_leave_the_directory_of_programs() {
        assert_eq!(unit_instance("shop/db-1.a").unwrap(), r"shop-db\x2d1.a");
        for bad in ["../meta", "/pg", "a//b", "-pg", "a b", "a%i"] {
            assert!(unit_instance(bad).is_err(), "{bad}");
        }
    }
}
