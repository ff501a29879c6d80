//! Adds host names to the ids of chunkservers and meta nodes in a text.

use std::{collections::BTreeSet, fmt::Write as _};

/// Adds its host to the first mention of each id, as in "s3 (node3) is down".
pub fn with_hosts<'a>(text: &str, host_of: impl Fn(&str) -> Option<&'a str>) -> String {
    let mut annotated = String::new();
    let mut copied = 0;
    for (end, host) in mentioned_hosts(text, host_of) {
        let _ = write!(annotated, "{} ({host})", &text[copied..end]);
        copied = end;
    }
    annotated + &text[copied..]
}

/// For the first mention of each id, or of one of that server's devices, returns the offset at which the mention ends,
/// and the host. Text in double quotes is a name and text in backticks is a command, so both are skipped.
pub fn mentioned_hosts<'a>(
    text: &str,
    host_of: impl Fn(&str) -> Option<&'a str>,
) -> Vec<(usize, &'a str)> {
    const SEPARATORS: [char; 7] = [' ', ',', ';', '(', ')', '"', '`'];
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut open_quote = None;
    let mut start = 0;
    for piece in text.split_inclusive(SEPARATORS) {
        let word = piece.trim_end_matches(SEPARATORS).trim_end_matches([':', '.']);
        let id = word.split_once('/').map_or(word, |(server, _)| server);
        if let Some(host) = host_of(id).filter(|_| open_quote.is_none() && seen.insert(id)) {
            found.push((start + word.len(), host));
        }
        let quote = piece.chars().next_back().filter(|last| matches!(last, '"' | '`'));
        open_quote = if quote == open_quote { None } else { open_quote.or(quote) };
        start += piece.len();
    }
    found
}
