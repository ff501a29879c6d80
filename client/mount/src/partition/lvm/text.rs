//! Parses the text in which LVM describes a volume group: nested sections of `key = value` pairs.

use std::collections::BTreeMap;

/// A segment of a logical volume is at depth 4.
const DEPTH_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    /// A number, which is parsed on use.
    Word(&'a str),
    /// A quoted string, with its escapes.
    Text(&'a str),
    List(Vec<Value<'a>>),
    Section(Section<'a>),
}

impl<'a> Value<'a> {
    pub(super) fn number(&self) -> Option<u64> {
        if let Self::Word(word) = self { word.parse().ok() } else { None }
    }

    pub(super) fn text(&self) -> Option<&'a str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

/// Keys consist of the characters that LVM allows in names, and so are safe to print.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Section<'a>(BTreeMap<&'a str, Value<'a>>);

impl<'a> Section<'a> {
    /// Returns `None` if `text` is malformed.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        Parser { rest: text }.section(0)
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.0.get(key)?.number()
    }

    pub(super) fn text(&self, key: &str) -> Option<&'a str> {
        self.0.get(key)?.text()
    }

    /// Empty if there is no such list.
    pub(super) fn list(&self, key: &str) -> &[Value<'a>] {
        if let Some(Value::List(items)) = self.0.get(key) { items } else { &[] }
    }

    pub(super) fn section(&self, key: &str) -> Option<&Self> {
        if let Value::Section(section) = self.0.get(key)? { Some(section) } else { None }
    }

    pub(super) fn sections(&self) -> impl Iterator<Item = (&'a str, &Self)> {
        self.0.keys().filter_map(|&key| Some((key, self.section(key)?)))
    }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn skip_blanks_and_comments(&mut self) {
        loop {
            self.rest = self.rest.trim_ascii_start();
            let Some(comment) = self.rest.strip_prefix('#') else { return };
            self.rest = comment.split_once('\n').map_or("", |(_, rest)| rest);
        }
    }

    /// Consumes `symbol` if it comes next.
    fn accept(&mut self, symbol: char) -> bool {
        self.skip_blanks_and_comments();
        self.rest.strip_prefix(symbol).map(|rest| self.rest = rest).is_some()
    }

    fn word(&mut self) -> Option<&'a str> {
        /// LVM's limit for names.
        const BYTES_MAX: usize = 127;
        self.skip_blanks_and_comments();
        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(byte);
        let (word, rest) = self.rest.split_at(self.rest.bytes().take_while(is_part).count());
        self.rest = rest;
        (1..=BYTES_MAX).contains(&word.len()).then_some(word)
    }

    fn scalar(&mut self) -> Option<Value<'a>> {
        if !self.accept('"') {
            return self.word().map(Value::Word);
        }
        let mut is_escaped = false;
        let end = self.rest.bytes().position(|byte| {
            let is_end = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            is_end
        })?;
        let text = &self.rest[..end];
        self.rest = &self.rest[end + 1..];
        Some(Value::Text(text))
    }

    fn value(&mut self) -> Option<Value<'a>> {
        if !self.accept('[') {
            return self.scalar();
        }
        let mut items = Vec::new();
        while !self.accept(']') {
            items.push(self.scalar()?);
            self.accept(',');
        }
        Some(Value::List(items))
    }

    fn section(&mut self, depth: usize) -> Option<Section<'a>> {
        let mut section = Section::default();
        loop {
            self.skip_blanks_and_comments();
            let is_end = if depth == 0 { self.rest.is_empty() } else { self.accept('}') };
            if is_end {
                return Some(section);
            }
            let key = self.word()?;
            let value = if self.accept('=') {
                self.value()?
            } else if depth < DEPTH_MAX && self.accept('{') {
                Value::Section(self.section(depth + 1)?)
            } else {
                return None;
            };
            section.0.insert(key, value);
        }
    }
}
