//! The table of per-volume settings, from which meta nodes, the CLI and the CSI driver take their names, ranges and help.
//!
//! Every setting is sent and stored as an optional `u64`. Its [`Kind`] gives that number a meaning.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod number;
mod table;

use std::fmt;

use serde::Serialize;

pub use self::number::{Number, Unit};
use crate::rpc::{LimitSetting, VolumeLimits};

/// One row of the table.
#[derive(Debug)]
#[non_exhaustive]
pub struct Definition {
    /// The name in error messages.
    pub name: &'static str,
    /// The flag of `volume create` and `volume set`, without its leading hyphens.
    pub flag: &'static str,
    /// The placeholder for the flag's value.
    pub value_name: &'static str,
    /// The storage class parameter. For a setting other than the rate limits and their burst, it is also the JSON
    /// field, from which the console derives its label.
    pub parameter: &'static str,
    /// The flag's help.
    pub help: &'static str,
    /// The feature level that introduced the setting. Changing the setting requires this level. The level also decides
    /// whether a stored row includes the field while it is unset, so the level must not change after a release.
    pub level: u32,
    /// The text in events and in `volume show`, with `{}` for the value. Events are replicated state, so a released
    /// text must not change.
    summary: &'static str,
    /// The values that the setting can have.
    pub kind: Kind,
}

impl Definition {
    /// Describes the setting with this value, such as "weight 100".
    pub fn summarize(&self, value: Value) -> String {
        self.summary.replace("{}", &value.to_string())
    }
}

/// The type of a setting.
#[derive(Debug)]
#[non_exhaustive]
pub enum Kind {
    /// A quantity in a range.
    Number(Number),
    /// On or off, stored as 1 or 0.
    Flag {
        /// The value of a volume that has none set.
        default: bool,
    },
    /// One of these words, stored as its index. The first is the default.
    Choice(&'static [&'static str]),
}

impl Kind {
    /// Returns the number to store, or `None` to remove the setting. The error explains which values are valid.
    pub(crate) fn parse(&self, text: &str) -> Result<Option<u64>, String> {
        let text = text.trim();
        let is_any = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
        let stored = match self {
            _ if is_any(&["default"]) => return Ok(None),
            // For a flag or a choice, these words may be values that differ from the default.
            Self::Number(_) if is_any(&["none", "unlimited", "off"]) => return Ok(None),
            Self::Number(number) => number.unit.parse(text),
            Self::Flag { .. } if is_any(&["on", "true", "yes"]) => Some(1),
            Self::Flag { .. } => is_any(&["off", "false", "no"]).then_some(0),
            Self::Choice(words) => {
                words.iter().position(|word| is_any(&[word])).map(|index| index as u64)
            }
        };
        let stored = stored.ok_or_else(|| self.expectation())?;
        self.check(stored).map(|()| Some(stored))
    }

    pub(crate) fn check(&self, stored: u64) -> Result<(), String> {
        let is_valid = match self {
            Self::Number(number) => return number.check(stored).map_err(str::to_owned),
            Self::Flag { .. } => stored <= 1,
            Self::Choice(words) => stored < words.len() as u64,
        };
        if is_valid { Ok(()) } else { Err(self.expectation()) }
    }

    fn expectation(&self) -> String {
        match self {
            Self::Number(number) => number.if_malformed.to_owned(),
            Self::Flag { .. } => "expected on, off or default".to_owned(),
            Self::Choice(words) => format!("expected {} or default", words.join(", ")),
        }
    }

    /// Interprets a stored number. A choice that this release does not know stays a number.
    pub fn decode(&self, stored: u64) -> Value {
        match self {
            Self::Number(_) => Value::Number(stored),
            Self::Flag { .. } => Value::Flag(stored != 0),
            Self::Choice(words) => {
                words.get(stored as usize).copied().map_or(Value::Number(stored), Value::Choice)
            }
        }
    }

    fn default_value(&self) -> Option<Value> {
        match self {
            Self::Number(number) => number.default.map(Value::Number),
            Self::Flag { default } => Some(Value::Flag(*default)),
            Self::Choice(words) => words.first().copied().map(Value::Choice),
        }
    }
}

/// The value of a setting. In JSON, it is a number, a boolean or a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Value {
    /// A quantity in the setting's [`Unit`].
    Number(u64),
    /// Whether the flag is on.
    Flag(bool),
    /// The chosen word.
    Choice(&'static str),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Flag(true) => f.write_str("on"),
            Self::Flag(false) => f.write_str("off"),
            Self::Choice(word) => f.write_str(word),
        }
    }
}

impl VolumeLimits {
    /// The value of `setting`, or else its default if it has one.
    pub fn effective(&self, setting: LimitSetting) -> Option<Value> {
        let kind = &setting.definition().kind;
        self.get(setting).map(|stored| kind.decode(stored)).or_else(|| kind.default_value())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::feature_level::{SEGMENT_PLANNING, SUPPORTED};

    #[test]
    fn turning_a_flag_off_differs_from_restoring_its_default() {
        let flag = Kind::Flag { default: true };
        assert_eq!(flag.parse(" True "), Ok(Some(1)));
        assert_eq!(flag.parse("off"), Ok(Some(0)));
        assert_eq!(flag.parse("default"), Ok(None));
        assert_eq!(flag.parse("none").unwrap_err(), "expected on, off or default");
        assert!(flag.check(2).is_err());
        assert_eq!(flag.decode(0).to_string(), "off");
        assert_eq!(flag.default_value(), Some(Value::Flag(true)));
    }

    #[test]
    fn a_choice_is_stored_as_its_index() {
        let choice = Kind::Choice(&["lz4", "none"]);
        assert_eq!(choice.parse("NONE"), Ok(Some(1)));
        assert_eq!(choice.parse("default"), Ok(None));
        assert_eq!(choice.parse("1").unwrap_err(), "expected lz4, none or default");
        assert!(choice.check(2).is_err());
        assert_eq!(choice.decode(1), Value::Choice("none"));
        assert_eq!(choice.decode(2), Value::Number(2));
        assert_eq!(choice.default_value(), Some(Value::Choice("lz4")));
    }

    #[test]
    fn every_setting_has_unique_names_a_valid_default_and_a_supported_level() {
        let mut flags = BTreeSet::new();
        for setting in LimitSetting::ALL {
            let Definition { flag, parameter, summary, level, kind, .. } = setting.definition();
            assert!(flags.insert(flag), "{flag}");
            assert!(flag.replace('-', "").eq_ignore_ascii_case(parameter), "{flag}");
            assert!(summary.contains("{}"), "{flag}");
            assert!((SEGMENT_PLANNING..=SUPPORTED).contains(level), "{flag}");
            if let Some(Value::Number(default)) = kind.default_value() {
                assert_eq!(kind.check(default), Ok(()), "{flag}");
            }
        }
    }
}
