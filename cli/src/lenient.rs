//! Accepts common variations of the command line. The rules apply to the whole command tree, so a new command
//! needs no code for them.

use std::ffi::OsString;

use clap::{Arg, Command, FromArgMatches};

/// Short forms of verbs. A command's own name or alias takes precedence.
const ALIASES: [(&str, &[&str]); 2] = [("ls", &["list"]), ("rm", &["remove", "delete"])];

/// Parses `words`, which start with the program name.
pub(crate) fn parse<T: FromArgMatches>(
    command: Command,
    words: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<T, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut command = relax(command, &|name| words.iter().any(|word| word == name));
    let words = join_lists(&command, words.into_iter());
    let mut matches = command.try_get_matches_from_mut(words)?;
    T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Adds the aliases, and makes enumerated values case-insensitive. To keep start-up cheap, skips the subcommands
/// that the command line does not name.
fn relax(command: Command, is_named: &dyn Fn(&str) -> bool) -> Command {
    let any_case = |arg: Arg| {
        let is_enumerated =
            arg.get_action().takes_values() && !arg.get_possible_values().is_empty();
        if is_enumerated { arg.ignore_case(true) } else { arg }
    };
    let mut command = command.mut_args(any_case);
    for (alias, verbs) in ALIASES {
        let verb = verbs.iter().find(|verb| command.find_subcommand(verb).is_some());
        if let Some(verb) = verb.filter(|_| command.find_subcommand(alias).is_none()) {
            command = command.mut_subcommands(|below| {
                if below.get_name() == *verb { below.alias(alias) } else { below }
            });
        }
    }
    command.mut_subcommands(|below| {
        let is_used = is_named(below.get_name()) || below.get_all_aliases().any(is_named);
        if is_used { relax(below, is_named) } else { below }
    })
}

/// Removes spaces around the commas in the values of list flags, also if the shell has split the list there.
fn join_lists(root: &Command, words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut path = vec![root];
    let mut joined = Vec::new();
    let mut words = words.peekable();
    joined.extend(words.next());
    while let Some(word) = words.next() {
        let text = word.to_str().unwrap_or_default().to_owned();
        joined.push(word);
        if text == "--" {
            joined.extend(words.by_ref());
        } else if let Some(below) = path.last().and_then(|last| last.find_subcommand(&text)) {
            path.push(below);
        } else if let Some(flag) = text.strip_prefix("--") {
            let (name, inline) = flag.split_once('=').map_or((flag, None), |(n, v)| (n, Some(v)));
            let mut args = path.iter().rev().flat_map(|command| command.get_arguments());
            let arg = args.find(|arg| arg.get_long() == Some(name));
            if arg.and_then(Arg::get_value_delimiter) != Some(',') {
                continue;
            }
            let mut next_value = || {
                let is_value = |word: &OsString| word.to_str().is_some_and(|w| !w.starts_with('-'));
                words.next_if(is_value).and_then(|word| word.into_string().ok())
            };
            let Some(mut list) = inline.map(str::to_owned).or_else(&mut next_value) else {
                continue;
            };
            while list.ends_with(',')
                && let Some(more) = next_value()
            {
                list += &more;
            }
            let items: Vec<_> = list.split(',').map(str::trim).collect();
            joined.pop();
            joined.push(format!("--{name}={}", items.join(",")).into());
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Args;

    fn parsed(words: &[&str]) -> String {
        let args = parse::<Args>(Args::command(), ["tidewater"].iter().chain(words));
        format!("{:?}", args.unwrap_or_else(|error| panic!("{words:?}: {error}")))
    }

    #[test]
    fn variations_mean_the_same_as_the_documented_form() {
        let same = |typed: &[&str], documented: &str| {
            assert_eq!(parsed(typed), parsed(&documented.split(' ').collect::<Vec<_>>()));
        };
        same(&["volume", "trash", "ls", "-o", "JSON"], "volume trash list -o json");
        same(&["volume", "rm", "v"], "volume delete v");
        same(&["token", "ls"], "join-token list");
        same(&["node", "rm", "S3"], "node remove s3");
        same(&["status", "--endpoint", "a:1, b:1"], "status --endpoint a:1,b:1");
        same(&["--endpoint=a:1,", "b:1", "status"], "status --endpoint a:1,b:1");
        same(&["volume", "migrate", "--to", "s1,", "s2", "v"], "volume migrate v --to s1,s2");
        same(
            &["volume", "create", "v", "--size", "10g", "--durability", "Flush"],
            "volume create v --size 10GiB --durability flush",
        );
        same(
            &["gateway", "run", "--export", "v, mode=Shared"],
            "gateway run --export v,mode=shared",
        );
        assert!(parsed(&["volume", "show", "A, b"]).contains("\"A, b\""), "names stay as typed");
    }

    #[test]
    fn every_command_gets_the_aliases_and_any_letter_case() {
        fn check(command: &Command) {
            let has = |name| command.find_subcommand(name).is_some();
            assert!(!has("list") || has("ls"), "{command}");
            assert!(!(has("remove") || has("delete")) || has("rm"), "{command}");
            for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
                assert!(
                    arg.get_possible_values().is_empty() || arg.is_ignore_case_set(),
                    "{arg:?}"
                );
            }
            command.get_subcommands().for_each(check);
        }
        let command = relax(Args::command(), &|_| true);
        check(&command);
        command.debug_assert();
    }
}
