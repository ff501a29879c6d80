//! Texts with `{name}` placeholders, which serve both to parse a stored text and to write a sentence.

/// The name and the value of each placeholder.
pub(super) type Captures<'a> = Vec<(&'static str, &'a str)>;

/// Splits at the first placeholder, into the text before it, its name and the text after it.
fn split(pattern: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = pattern.split_once('{')?;
    let (name, after) = rest.split_once('}')?;
    Some((before, name, after))
}

/// Matches all of `text`. A placeholder ends at the first occurrence of the literal text that follows it.
pub(super) fn parse<'a>(mut pattern: &'static str, mut text: &'a str) -> Option<Captures<'a>> {
    let mut captures = Vec::new();
    while let Some((before, name, after)) = split(pattern) {
        text = text.strip_prefix(before)?;
        let end = match split(after) {
            Some((literal, ..)) => text.find(literal)?,
            None => text.strip_suffix(after)?.len(),
        };
        captures.push((name, &text[..end]));
        text = &text[end..];
        pattern = after;
    }
    (text == pattern).then_some(captures)
}

/// Replaces each placeholder. Braces within a value stay text.
pub(super) fn fill(mut pattern: &str, value_of: impl Fn(&str) -> String) -> String {
    let mut text = String::new();
    while let Some((before, name, after)) = split(pattern) {
        text.push_str(before);
        text.push_str(&value_of(name));
        pattern = after;
    }
    text + pattern
}
