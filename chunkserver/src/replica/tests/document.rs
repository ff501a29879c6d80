//! The state table of docs/internals/protocol.md has a row for every event.

use std::collections::BTreeSet;

const DOCUMENT: &str = include_str!("../../../../docs/internals/protocol.md");
const EVENTS: &str = include_str!("../event.rs");

fn between<'a>(text: &'a str, begin: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(begin).expect("start marker");
    rest.split_once(end).expect("end marker").0
}

/// Event names in the first column of the state table.
fn in_the_table() -> BTreeSet<&'static str> {
    let rows = between(DOCUMENT, "| event | Idle |", "\n\n").lines().skip(2);
    let events = rows.filter_map(|row| row.split('|').nth(1));
    let code = events.flat_map(|event| event.split('`').skip(1).step_by(2));
    code.filter_map(|code| code.split_whitespace().next()).collect()
}

fn in_the_code() -> BTreeSet<&'static str> {
    let lines = between(EVENTS, "pub enum Event<P> {", "\n}").lines();
    let variants = lines.filter_map(|line| line.strip_prefix("    "));
    let names = variants.map(|line| line.split(|c: char| !c.is_alphanumeric()).next());
    names.flatten().filter(|name| name.starts_with(char::is_uppercase)).collect()
}

#[test]
fn the_state_table_has_a_row_for_every_event_and_for_nothing_else() {
    assert!(in_the_code().len() > 10, "{:?}", in_the_code());
    assert_eq!(in_the_table(), in_the_code());
}
