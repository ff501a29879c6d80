//! The syntax of environment files that both a shell and systemd can read.

use tidewater_proto::shell::quoted;

/// Joins words into the value of a variable that a unit's command line splits again, such as `$AGENT_OPTIONS`.
pub fn unit_words(words: &[String]) -> String {
    let protected = words.iter().map(|word| {
        if !word.is_empty() && quoted(word) == *word {
            return word.clone();
        }
        format!("\"{}\"", word.replace('\\', r"\\").replace('"', r#"\""#))
    });
    protected.collect::<Vec<_>>().join(" ")
}

/// The last value that the file assigns to `name`, with its quotes.
pub(super) fn variable<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().rev().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The last value that the file assigns to `name`, without its quotes.
pub(super) fn value(text: &str, name: &str) -> Option<String> {
    Some(shlex::split(variable(text, name)?)?.join(" "))
}

/// Returns the file with these assignments in place of any earlier ones.
pub(super) fn with_variables(text: &str, variables: &[(&str, &str)]) -> String {
    let is_replaced = |line: &&str| {
        line.split_once('=').is_some_and(|(old, _)| variables.iter().any(|(name, _)| *name == old))
    };
    let mut lines: Vec<_> =
        text.lines().filter(|line| !is_replaced(line)).map(str::to_owned).collect();
    lines.extend(variables.iter().map(|(name, value)| format!("{name}={}", quoted(value))));
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn words_survive_both_levels_of_quoting(words in vec(r#"[a'"\\ $`#=é]{0,6}"#, 0..5)) {
            let text = with_variables("A=1\nB=2\n", &[("A", &unit_words(&words))]);
            prop_assert_eq!(value(&text, "B"), Some("2".to_owned()));
            prop_assert_eq!(shlex::split(&value(&text, "A").unwrap()), Some(words));
        }
    }
}
