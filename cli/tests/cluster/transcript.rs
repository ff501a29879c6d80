//! Checks that the output shown in the manual still has the shape of the real output.
//!
//! Figures, ids and the rows of tables differ from run to run, so they are not compared. A table must have the same
//! columns, a record the same fields in the same order, and a sentence the same words.

use crate::markdown::{page, pages};

/// Marks lines that a page leaves out.
const ELISION: &str = "...";

fn cells(line: &str) -> Vec<&str> {
    line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()
}

fn is_header(line: &str) -> bool {
    let is_title =
        |cell: &&str| cell.starts_with(char::is_uppercase) && cell.to_uppercase() == **cell;
    cells(line).len() > 1 && cells(line).iter().all(is_title)
}

/// The part of a line that is the same in every run.
fn shape(line: &str) -> String {
    if is_header(line) {
        return cells(line).join(" | ");
    }
    let has_digit = |word: &str| word.contains(|c: char| c.is_ascii_digit());
    // Servers share the test's log, and start their lines with the time.
    if line.starts_with(|c: char| c.is_ascii_digit()) {
        return String::new();
    }
    let words = cells(line).first().copied().unwrap_or_default().split(' ');
    let is_fixed = |word: &&str| word.contains(char::is_alphabetic) && !has_digit(word);
    words.filter(is_fixed).collect::<Vec<_>>().join(" ")
}

/// The output of the `tidewater` commands in `text`, as runs of shapes that must be printed without a gap.
fn shown_shapes(text: &str) -> Vec<Vec<String>> {
    let mut runs = Vec::new();
    let mut run = Vec::new();
    let mut is_console = false;
    let mut is_output = false;
    let mut is_in_table = false;
    for line in text.lines() {
        let command = line.strip_prefix("$ ").or_else(|| line.strip_prefix("# "));
        if line.starts_with("```") {
            is_console = line == "```console";
            is_output = false;
        } else if let Some(command) = command {
            is_output = is_console && command.starts_with("tidewater ");
        } else if is_output && !line.is_empty() && !line.ends_with(ELISION) {
            if !is_in_table && !shape(line).is_empty() {
                run.push(shape(line));
            }
            is_in_table |= is_header(line);
            continue;
        }
        is_in_table &= !line.is_empty() && command.is_none() && is_output;
        runs.push(std::mem::take(&mut run));
    }
    runs.retain(|run| !run.is_empty());
    runs
}

/// The runs of [`shown_shapes`] that `printed` lacks.
fn stale(text: &str, printed: &str) -> Vec<Vec<String>> {
    let real: Vec<_> = printed.lines().map(shape).filter(|shape| !shape.is_empty()).collect();
    let mut runs = shown_shapes(text);
    runs.retain(|run| !real.windows(run.len()).any(|window| window == run));
    runs
}

/// Panics unless `printed` has the shape of all the output that the sections with these titles show.
pub(crate) fn assert_current(titles: &[&str], printed: &str) {
    let texts: Vec<_> = pages().iter().map(|name| page(name)).collect();
    for title in titles {
        let heading = format!("{title}\n");
        let parts = texts.iter().flat_map(|text| text.split("\n## "));
        let section: String = parts.filter(|part| part.starts_with(&heading)).collect();
        assert!(!section.is_empty(), "no page has the section {title:?}");
        let stale = stale(&section, printed);
        assert!(
            stale.is_empty(),
            "{title:?} shows output unlike the real one: {stale:#?}\n{printed}"
        );
    }
}

#[test]
fn shown_output_is_stale_if_a_column_a_field_or_a_word_has_changed() {
    let text = "```console\n$ tidewater list\nID  P99 NOW\ns1  up\n...\ns9  down\n$ tidewater show\nname  db\nsize  1GiB\n\n\
                sent 5MiB in all\n$ df\nUsed  Free\n```\n";
    let printed = "ID   P99 NOW\ns22  slow\nname  web\nsize  2TiB\n\nsent 0B in all\n";
    assert_eq!(stale(text, printed), Vec::<Vec<String>>::new());
    for (old, new) in [("NOW", "NOW  STATE"), ("size", "id  v1\nsize"), ("in all", "so far")] {
        assert_eq!(stale(text, &printed.replace(old, new)).len(), 1, "{new}");
    }
}
