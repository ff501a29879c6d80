//! Checks of the source text that the compiler and clippy cannot make.

mod module_order;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use crate::{
    markdown::{page, root},
    testing::sources,
};

fn texts() -> impl Iterator<Item = (PathBuf, String)> {
    sources().into_iter().filter(|path| !path.ends_with(file!())).map(|path| {
        let text = fs::read_to_string(&path).expect("UTF-8");
        (path, text)
    })
}

/// A failure message starts with the id and a colon. Comments do not count.
#[test]
fn every_invariant_is_named_by_an_assertion_or_a_checker() {
    let page = page("docs/internals/invariants.md");
    let cells = page.lines().filter_map(|line| line.strip_prefix("| INV-")?.split(' ').next());
    let documented: BTreeSet<_> = cells.map(str::to_owned).collect();
    assert!(documented.len() >= 20, "too few table rows were parsed");
    let mut checked = BTreeSet::new();
    for (_, text) in texts() {
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let messages = code.flat_map(|line| line.split("\"INV-").skip(1));
        let ids = messages.filter_map(|message| Some(message.split_once(':')?.0));
        checked.extend(ids.filter(|id| id.chars().all(char::is_uppercase)).map(str::to_owned));
    }
    assert_eq!(checked, documented);
}

/// Words that identifiers and file names must not contain, with their replacements.
const RETIRED: &[(&str, &str)] = &[
    ("crew crews station", "executor or worker pool"),
    ("finale", "final checks"),
    ("folder folders", "directory"),
    ("ground grounds", "backends or explanation"),
    ("liaison", "control loop"),
    ("mend mends mended mending", "repair"),
    ("patience impatient", "timeout"),
    ("reign reigns", "tenure"),
    // In lower case, `rest` is the usual name for the remainder of a slice.
    ("Rest REST rests rested resting", "idle, cooldown or remainder"),
    ("rot rots rotted rotten rotting", "corrupt"),
    ("seat seats", "daemon"),
    ("strewn", "scattered"),
    ("tell tells telling told untold say says said", "report, return or log"),
    ("vitals", "heartbeat statistics"),
];

/// Fields, variants and frame kinds that still have a retired word. Each entry is a path prefix and the text that is
/// allowed below it.
const EXCEPTIONS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "Frame::Mend",
            ".crew",
            "crew: Execution",
            ".folders",
            "folders:",
            "::Folder",
            "::Rotten",
        ],
    ),
    ("", &["rotten_reads", "rotten_given_up", "mended_blocks", "loss_untold", "rested_seconds"]),
    ("benches/", &["seat:", ".seat"]),
    (
        "chunkserver/",
        &["Folder {", "Folder,", "::Mended", "Mended {", "TellCopies", "TellFragments"],
    ),
    ("cli/launcher/", &["seat:", "{ seat,", "folder:", ".folder"]),
    (
        "jepsen/",
        &[
            "folder:",
            "spec.folder",
            "Seat(",
            "::Reign",
            "Reign,",
            "Rot(",
            "::Rot",
            " Rot",
            "EndAtRot",
        ],
    ),
    ("meta/src/raft/", &["Rotten("]),
    ("proto/src/wire/", &["Mend(", "MEND_"]),
];

/// Returns `source` without comments and string literals, which may quote stored and metric names.
fn code(source: &str) -> String {
    let mut code = String::new();
    let mut rest = source;
    loop {
        // Copy up to the next byte that may start a comment or a literal.
        let bytes = rest.as_bytes();
        let mut plain = 0;
        while plain < bytes.len() && !matches!(bytes[plain], b'/' | b'#' | b'\'' | b'"') {
            plain += 1;
        }
        code.push_str(&rest[..plain]);
        rest = &rest[plain..];
        let Some(first) = rest.chars().next() else { return code };
        let after =
            |from: usize, end: &str| rest[from..].split_once(end).map_or("", |(_, after)| after);
        let (kept, next) = if rest.starts_with("//") {
            (' ', after(2, "\n"))
        } else if code.ends_with('r') && rest.starts_with("#\"") {
            code.pop();
            (' ', after(2, "\"#"))
        } else if let Some(next) = rest.strip_prefix("'\"'").or(rest.strip_prefix("'\\\"'")) {
            (' ', next)
        } else if first == '"' {
            let mut chars = rest[1..].chars();
            while let Some(c) = chars.next().filter(|&c| c != '"') {
                if c == '\\' {
                    chars.next();
                }
            }
            (' ', chars.as_str())
        } else {
            (first, &rest[first.len_utf8()..])
        };
        code.push(kept);
        rest = next;
    }
}

/// Returns a complaint for each retired word in the snake-case and camel-case names of `code`.
fn complaints(code: &str) -> BTreeSet<String> {
    let mut spaced = String::new();
    for c in code.chars() {
        if c.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(c);
    }
    let words = spaced.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty());
    let retired: BTreeMap<_, _> = RETIRED
        .iter()
        .flat_map(|(words, better)| words.split(' ').map(move |word| (word, better)))
        .collect();
    let complaint = |word: &str| {
        let better = retired.get(word).or_else(|| retired.get(word.to_lowercase().as_str()))?;
        Some(format!("{word}: use {better}"))
    };
    words.filter_map(complaint).collect()
}

#[test]
fn retired_words_are_found_in_names_but_not_in_comments_or_strings() {
    let source =
        r#"fn keep_seat(_: DataFolder) { f('"', "\" rot", rest, background, MEND) } // crew"#;
    let found = Vec::from_iter(complaints(&code(source)));
    assert_eq!(found, ["Folder: use directory", "MEND: use repair", "seat: use daemon"]);
}

#[test]
fn no_identifier_or_file_name_has_a_retired_word() {
    let mut found = Vec::new();
    for (path, text) in texts() {
        let path = path.strip_prefix(root()).expect("in the workspace").display().to_string();
        let mut code = code(&text);
        let allowed = EXCEPTIONS.iter().filter(|(prefix, _)| path.starts_with(prefix));
        for exception in allowed.flat_map(|(_, exceptions)| *exceptions) {
            if code.contains(exception) {
                code = code.replace(exception, " ");
            }
        }
        let complaints = complaints(&format!("{path} {code}"));
        found.extend(complaints.iter().map(|complaint| format!("{path}: {complaint}")));
    }
    assert!(found.is_empty(), "{found:#?}");
}
