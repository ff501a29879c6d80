//! Command groups and examples for `--help` and the manual.

use std::fmt::Write as _;

use clap::Command;

/// The headings of `tidewater --help` and their commands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    ("First steps", &["demo", "up", "setup", "join", "status", "volume"]),
    ("Data protection", &["policy", "snapshot", "backup", "standby"]),
    (
        "Clients and programs",
        &["gateway", "attach", "vm", "iscsi", "program", "agent", "redirector"],
    ),
    ("Monitoring", &["health", "webhook", "top", "metrics", "slo", "event", "job", "console"]),
    (
        "Prediction and placement",
        &["predict", "decision", "explain", "migration", "tier", "segment"],
    ),
    (
        "Cluster administration",
        &[
            "cluster",
            "host",
            "node",
            "device",
            "quota",
            "join-token",
            "cert",
            "meta",
            "chunkserver",
        ],
    ),
    ("Tools", &["debug", "completion", "man", "version"]),
];

/// Commands and their example arguments. A parent command also shows the examples of its subcommands.
const EXAMPLES: &[(&str, &str)] = &[
    ("demo", "--scenario faults"),
    ("up", "--dir tidewater-data"),
    ("setup", "--disk /dev/nvme0n1 --disk /dev/sdb"),
    ("join", "--disk /dev/nvme0n1"),
    ("device add", "/dev/sdc --replace d1"),
    ("policy create", "standard --prefix prod/ --every 15m"),
    ("policy set", "standard --keep-daily 7 --dry-run"),
    ("status", "--endpoint node1:7400,node2:7400"),
    ("volume create", "disk --size 10GiB"),
    ("volume list", "-o json"),
    ("volume mount", "disk /mnt/disk --format"),
    ("volume resize", "disk 20GiB"),
    ("volume import", "debian.qcow2 debian"),
    ("volume delete", "disk --keep 24h"),
    ("snapshot create", "disk@monday"),
    ("snapshot mount", "disk@monday /mnt/old"),
    ("snapshot clone", "disk@monday disk-clone"),
    ("snapshot rollback", "disk@monday"),
    ("backup create", "disk --repo /mnt/backups"),
    ("backup mount", "disk /mnt/old --repo /mnt/backups"),
    ("backup restore", "disk disk-restored --repo /mnt/backups"),
    ("gateway run", "--export disk --listen 127.0.0.1:10809"),
    ("iscsi create", "win1 disk"),
    ("iscsi allow", "win1 iqn.1991-05.com.microsoft:win1"),
    ("iscsi run", "--listen 10.0.1.11 --floating 10.0.1.10"),
    ("program install", "pg"),
    ("host maintenance start", "node2"),
    ("host remove", "node3"),
    ("webhook set", "--url-file slack.url"),
    ("webhook set", "--ping --every 5m --url-file ping.url"),
    ("node drain", "s3"),
    ("predict replay", "load.csv --html report.html"),
];

/// Adds the groups and the examples to the command tree.
pub(crate) fn extend(root: Command) -> Command {
    let template = grouped_template(&root);
    root.help_template(template).mut_subcommands(|command| add_examples(command, ""))
}

/// clap lists all subcommands under one heading, and hiding them would also remove their manual pages.
fn grouped_template(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for name in *names {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("a grouped command exists and has a description");
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    // Only this tag keeps the headings of options, but on `root` it would list the commands again.
    let options = Command::new("tidewater")
        .help_template("{all-args}")
        .version(crate::version::text())
        .args(root.get_arguments())
        .render_help();
    format!(
        "{text}\n{}\nRun `tidewater help COMMAND` for the details of a command.",
        options.ansi()
    )
}

/// `parents` holds the names between the root and `command`, each followed by a space.
fn add_examples(command: Command, parents: &str) -> Command {
    let path = format!("{parents}{} ", command.get_name());
    let lines = EXAMPLES.iter().map(|(name, args)| format!("{name} {args}"));
    let lines: Vec<_> = lines.filter(|line| line.starts_with(&path)).collect();
    if lines.is_empty() {
        return command;
    }
    let header = command.get_styles().get_header();
    let text = format!("{header}Examples:{header:#}\n  tidewater {}", lines.join("\n  tidewater "));
    command.after_help(text).mut_subcommands(|below| add_examples(below, &path))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::args::Args;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Args::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_example_parses_and_appears_in_the_help_of_its_command() {
        for (name, args) in EXAMPLES {
            let line = format!("tidewater {name} {args}");
            Args::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
            let request = format!("tidewater {name} -h");
            let help = extend(Args::command()).try_get_matches_from(request.split(' '));
            let help = help.expect_err("help is returned as an error").to_string();
            assert!(help.contains(&line), "{help}");
        }
    }

    #[test]
    fn every_command_has_exactly_its_global_options_under_the_global_heading() {
        fn check(command: &Command) {
            assert!(command.get_arguments().any(clap::Arg::is_global_set), "{command}");
            for arg in command.get_arguments() {
                let is_under_heading = arg.get_help_heading() == Some("Global options");
                assert_eq!(is_under_heading, arg.is_global_set(), "{command} {arg}");
            }
            command.get_subcommands().filter(|below| below.get_name() != "help").for_each(check);
        }
        let mut root = extend(Args::command());
        root.build();
        check(&root);
    }
}
