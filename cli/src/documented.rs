//! Checks the manual against the command-line and configuration parsers.

use std::{collections::BTreeSet, fs, path::Path};

use clap::{Command, CommandFactory as _};
use tidewater_base::config::ChunkserverFile;

use crate::args::Args;

#[expect(dead_code, reason = "the cluster tests use the rest")]
#[path = "../tests/cluster/markdown.rs"]
mod markdown;

#[test]
fn every_command_of_the_pages_is_understood() {
    let mut parsed = 0;
    for name in markdown::pages() {
        let page = markdown::page(&name);
        let shown = markdown::commands(&page).into_iter().map(|shown| shown.text);
        let ours: Vec<_> = shown.filter(|text| text.starts_with("tidewater ")).collect();
        parsed += ours.len();
        for text in ours {
            assert!(
                !text.contains(['"', '\\']),
                "{name}: this test parses only single quotes: {text}"
            );
            let words = text.split('\'').enumerate().flat_map(|(index, part)| {
                if index % 2 == 1 { vec![part] } else { part.split_whitespace().collect() }
            });
            let words = words.take_while(|&word| word != "|" && word != "#");
            if let Err(error) = crate::lenient::parse::<Args>(Args::command(), words) {
                panic!("{name}: {text}\n{error}");
            }
        }
    }
    assert!(parsed > 50, "found only {parsed} commands in the manual");
}

#[test]
fn the_readme_is_at_most_250_lines_and_keeps_its_order() {
    let page = markdown::page("README.md");
    assert!(page.lines().count() <= 250, "{} lines", page.lines().count());
    let titles: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let order = [
        "Quick start",
        "From an empty directory to a file system",
        "Three hosts in three commands",
        "How it works",
        "Performance",
        "Limits",
        "Documentation",
        "Licence",
    ];
    assert_eq!(titles, order);
}

/// The help text, and the manual pages generated from it, are the only reference of the commands.
#[test]
fn every_visible_command_has_help_text() {
    fn check(parent: &Command, path: &str) {
        let below = parent.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help");
        for command in below {
            let path = format!("{path} {}", command.get_name());
            let about = command.get_long_about().or_else(|| command.get_about());
            assert!(about.is_some(), "`{path}` has no help text");
            check(command, &path);
        }
    }
    let mut root = Args::command();
    root.build();
    check(&root, root.get_name());
}

/// Collects the hyphenated names of all leaf commands.
fn leaves(command: &Command, name: &str, found: &mut BTreeSet<String>) {
    let below: Vec<_> = command.get_subcommands().filter(|c| c.get_name() != "help").collect();
    if below.is_empty() {
        found.insert(name.to_owned());
    }
    for command in below {
        let name = format!("{name}-{}", command.get_name());
        leaves(command, name.trim_start_matches('-'), found);
    }
}

#[test]
fn the_fields_of_every_command_are_pinned() {
    // These commands have no JSON output.
    const WITHOUT: &[&str] = &[
        "agent-profile",
        "agent-run",
        "backup-schedule",
        "redirector-run",
        "chunkserver-check-disks",
        "chunkserver-run",
        "completion",
        "demo",
        "gateway-run",
        "iscsi-run",
        "meta-restore",
        "meta-run",
        "up",
        "man",
        "console-run",
        "vm-hook",
    ];
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let list = |path: &Path| fs::read_dir(path).expect("readable").flatten().map(|e| e.path());
    let pinned = list(&directory)
        .flat_map(|path| if path.is_dir() { list(&path).collect() } else { vec![path] });
    let pinned: BTreeSet<_> =
        pinned.map(|p| p.file_stem().expect("a name").to_string_lossy().into_owned()).collect();
    let mut commands = BTreeSet::new();
    leaves(&Args::command(), "", &mut commands);
    commands.retain(|name| !WITHOUT.contains(&&**name));
    // This flag selects another document.
    commands.insert("backup-restore-all".to_owned());
    assert_eq!(pinned, commands, "left: golden files, right: commands");
}

/// Contents of each fenced code block in the `wanted` language.
fn blocks(page: &str, wanted: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut open: Option<(bool, String)> = None;
    for line in page.lines() {
        match (line.strip_prefix("```"), &mut open) {
            (Some(language), None) => open = Some((language == wanted, String::new())),
            (Some(_), Some(_)) => {
                found.extend(open.take().filter(|(is_wanted, _)| *is_wanted).map(|(_, text)| text));
            }
            (None, Some((_, text))) => {
                text.push_str(line);
                text.push('\n');
            }
            (None, None) => {}
        }
    }
    found
}

#[test]
fn the_example_chunkserver_configuration_parses() {
    let shown = blocks(&markdown::page("docs/reference/configuration.md"), "toml");
    assert!(!shown.is_empty(), "the page has no TOML example");
    for text in shown {
        let file = toml::from_str::<ChunkserverFile>(&text);
        let file = file.unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(file.data_dir.is_some() && file.device.len() == 2, "{file:?}");
    }
}
