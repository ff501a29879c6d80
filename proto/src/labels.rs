//! The labels of a volume: their limits, their syntax on the command line, and the filters of a listing.

use std::{collections::BTreeMap, str::FromStr};

use crate::rpc::LabelFilter;

/// Values by key.
pub type Labels = BTreeMap<String, String>;

/// The most labels of one volume, and the most filters of one listing.
pub const COUNT_MAX: usize = 64;
/// The longest key.
pub const KEY_BYTES_MAX: usize = 128;
/// The maximum length of a label's value.
pub const VALUE_BYTES_MAX: usize = 1024;
/// The limit on the combined length of one volume's keys and values.
pub const TOTAL_BYTES_MAX: usize = 4096;

/// A label, or a set of labels, that a volume cannot have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// Holds the start of the key.
    #[error(
        "invalid label key {0:?}: use 1 to {KEY_BYTES_MAX} ASCII letters, digits or the characters . _ - / :, \
         starting with a letter or a digit"
    )]
    Key(String),
    /// Holds the key.
    #[error(
        "invalid value for label {0:?}: use at most {VALUE_BYTES_MAX} bytes, without control characters"
    )]
    Value(String),
    /// The text has no `=`.
    #[error("expected KEY=VALUE")]
    NoValue,
    /// Holds the number of labels.
    #[error("a volume can have at most {COUNT_MAX} labels, not {0}")]
    Count(usize),
    /// Holds the combined length.
    #[error("a volume's label keys and values can total at most {TOTAL_BYTES_MAX} bytes, not {0}")]
    Total(usize),
}

/// Checks the syntax of a key.
///
/// # Errors
///
/// Fails if the key is empty or too long, or has a character that a filter could not name.
pub fn check_key(key: &str) -> Result<(), LabelError> {
    let is_valid = key.len() <= KEY_BYTES_MAX
        && key.starts_with(|c: char| c.is_ascii_alphanumeric())
        && key.chars().all(|c| c.is_ascii_alphanumeric() || "._-/:".contains(c));
    if is_valid { Ok(()) } else { Err(LabelError::Key(key.chars().take(KEY_BYTES_MAX).collect())) }
}

fn check_label(key: &str, value: &str) -> Result<(), LabelError> {
    check_key(key)?;
    if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
        return Err(LabelError::Value(key.to_owned()));
    }
    Ok(())
}

/// The combined length of the keys and values.
pub fn total_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Checks that one volume may have these labels. The meta nodes' `apply` calls this, so other limits need a new feature
/// level.
///
/// # Errors
///
/// Fails if a label is malformed, or the labels exceed a limit.
pub fn check(labels: &Labels) -> Result<(), LabelError> {
    if labels.len() > COUNT_MAX {
        return Err(LabelError::Count(labels.len()));
    }
    labels.iter().try_for_each(|(key, value)| check_label(key, value))?;
    match total_bytes(labels) {
        ..=TOTAL_BYTES_MAX => Ok(()),
        bytes => Err(LabelError::Total(bytes)),
    }
}

/// Parses `KEY=VALUE`. The value may be empty, and may contain `=`.
///
/// # Errors
///
/// Fails if the text has no `=`, or the label is malformed.
pub fn parse(text: &str) -> Result<(String, String), LabelError> {
    let (key, value) = text.split_once('=').ok_or(LabelError::NoValue)?;
    check_label(key, value)?;
    Ok((key.to_owned(), value.to_owned()))
}

impl LabelFilter {
    /// Checks that a volume could have the label. A misspelt filter would otherwise match nothing, or everything.
    ///
    /// # Errors
    ///
    /// Fails if the key or the value is malformed.
    pub fn check(&self) -> Result<(), LabelError> {
        check_label(&self.key, self.value())
    }

    /// Returns whether a volume with these labels passes the filter.
    pub fn matches(&self, labels: &Labels) -> bool {
        let is_wanted = |value| self.value.as_ref().is_none_or(|wanted| wanted == value);
        labels.get(&self.key).is_some_and(is_wanted) != self.is_negated
    }
}

/// Parses `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`.
impl FromStr for LabelFilter {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<Self, LabelError> {
        let (key, value, negated_key) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned()), key.strip_suffix('!')),
            None => (text, None, text.strip_prefix('!')),
        };
        let key = negated_key.unwrap_or(key).to_owned();
        let filter = Self { key, value, is_negated: negated_key.is_some() };
        filter.check().map(|()| filter)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn numbered(count: usize, value_bytes: usize) -> Labels {
        (0..count).map(|number| (format!("k{number:03}"), "v".repeat(value_bytes))).collect()
    }

    #[test]
    fn each_limit_is_exact() {
        assert_eq!(check(&numbered(COUNT_MAX, 60)), Ok(()));
        assert_eq!(check(&numbered(COUNT_MAX + 1, 0)), Err(LabelError::Count(65)));
        assert_eq!(check(&numbered(17, 237)), Err(LabelError::Total(4097)));
        assert_eq!(check(&numbered(1, VALUE_BYTES_MAX)), Ok(()));
        assert_eq!(check(&numbered(1, 1025)), Err(LabelError::Value("k000".into())));
        assert_eq!(check_key(&"k".repeat(KEY_BYTES_MAX)), Ok(()));
        assert!(check_key(&"k".repeat(KEY_BYTES_MAX + 1)).is_err());
    }

    #[test]
    fn malformed_labels_and_filters_are_refused() {
        for text in ["", "=v", "-k=v", "a b=v", "é=v", "k=a\nb", "!k=v", "k==\u{1b}", "k!", "!"] {
            assert!(parse(text).is_err(), "{text:?}");
            assert!(text.parse::<LabelFilter>().is_err(), "{text:?}");
        }
        assert_eq!(parse("key"), Err(LabelError::NoValue));
    }

    proptest! {
        #[test]
        fn a_filter_matches_the_label_that_has_its_text(
            key in "[a-zA-Z0-9][a-z0-9._/:-]{0,20}",
            value in "[ -~é日]{0,20}",
        ) {
            let text = format!("{key}={value}");
            let label = parse(&text).unwrap();
            prop_assert_eq!(&label, &(key.clone(), value.clone()));
            let other = (key.clone(), format!("{value}x"));
            let volumes = [Labels::from([label]), Labels::from([other]), Labels::new()];
            let matches = |text: &str| {
                let filter: LabelFilter = text.parse().unwrap();
                volumes.each_ref().map(|labels| filter.matches(labels))
            };
            prop_assert_eq!(matches(&text), [true, false, false]);
            prop_assert_eq!(matches(&format!("{key}!={value}")), [false, true, true]);
            prop_assert_eq!(matches(&key), [true, true, false]);
            prop_assert_eq!(matches(&format!("!{key}")), [false, false, true]);
        }
    }
}
