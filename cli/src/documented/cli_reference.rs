//! Generates the command tables of docs/reference/cli.md from the clap definitions.

use std::{env, ffi::OsStr, fs};

use clap::{Arg, Command, CommandFactory as _, builder::StyledStr};

use super::markdown;
use crate::args::Args;

const PAGE: &str = "docs/reference/cli.md";
/// Text above this line is maintained manually.
const MARKER: &str =
    "<!-- The rest of this page is generated from the clap definitions; see CONTRIBUTING.md. -->\n";
const WRITE_VARIABLE: &str = "TIDEWATER_WRITE_GOLDEN";

/// Joins help text into one line that ends with a full stop.
fn sentence(help: Option<&StyledStr>) -> Option<String> {
    let text = help?.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    Some(format!("{}.", text.trim_end_matches('.')))
}

fn row(arg: &Arg) -> String {
    let mut notes = Vec::from_iter(sentence(arg.get_long_help().or_else(|| arg.get_help())));
    if arg.is_required_set() && !arg.is_positional() {
        notes.push("Required.".to_owned());
    }
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() {
            notes.push(format!("Values: `{}`.", values.join("`, `")));
        }
        let defaults = arg.get_default_values().join(OsStr::new(","));
        if !defaults.is_empty() {
            notes.push(format!("Default: `{}`.", defaults.display()));
        }
    }
    notes.extend(arg.get_env().map(|name| format!("Environment: `{}`.", name.display())));
    let short = arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
    let cells = [format!("`{short}{arg}`"), notes.join(" ")].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String =
        args.filter(|arg| !arg.is_hide_set() && arg.get_id() != "help").map(row).collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| argument | description |\n| --- | --- |\n{rows}")
}

/// Appends a section for each visible command below `parent`, whose full name is `path`.
fn describe(parent: &Command, path: &str, heading: &str, parts: &mut Vec<String>) {
    for command in parent.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help") {
        let path = format!("{path} {}", command.get_name());
        let about = sentence(command.get_long_about().or_else(|| command.get_about()));
        let about = about.unwrap_or_else(|| panic!("`{path}` has no help text"));
        parts.push(format!("\n{heading} {path}\n\n{about}\n"));
        parts.extend(command.get_visible_aliases().map(|alias| format!("Alias: `{alias}`.\n")));
        parts.push(table(command.get_arguments().filter(|arg| !arg.is_global_set())));
        describe(command, &path, "###", parts);
    }
}

#[test]
fn the_cli_reference_matches_the_clap_definitions() {
    let page = markdown::page(PAGE);
    let (introduction, _) = page.split_once(MARKER).expect("the page contains the marker");
    let mut root = Args::command();
    root.build();
    let mut parts =
        vec![format!("{introduction}{MARKER}\n## Global options\n"), table(root.get_arguments())];
    describe(&root, root.get_name(), "##", &mut parts);
    let expected = parts.concat();
    if env::var_os(WRITE_VARIABLE).is_some() {
        fs::write(markdown::root().join(PAGE), expected).expect("the page is writable");
        return;
    }
    let difference = page.lines().zip(expected.lines()).find(|(old, new)| old != new);
    assert!(page == expected, "{PAGE} is stale; rerun with {WRITE_VARIABLE}=1: {difference:#?}");
}
