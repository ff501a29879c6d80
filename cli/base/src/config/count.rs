//! A number of shards or threads, which may be left to the server.

use std::{fmt, num::NonZeroUsize, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Largest count that a configuration may name.
const COUNT_MAX: usize = 256;

/// `auto` or a positive number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// Derived from the machine's resources.
    Auto,
    /// Given by the operator.
    Exactly(NonZeroUsize),
}

impl Count {
    /// The number, unless it is `auto`.
    pub fn exactly(self) -> Option<NonZeroUsize> {
        match self {
            Self::Auto => None,
            Self::Exactly(count) => Some(count),
        }
    }
}

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let count = text.parse::<NonZeroUsize>().ok().filter(|count| count.get() <= COUNT_MAX);
        count
            .map(Self::Exactly)
            .ok_or_else(|| format!("expected `auto` or a number from 1 to {COUNT_MAX}"))
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Exactly(count) => write!(f, "{count}"),
        }
    }
}

impl Serialize for Count {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        super::lenient::text(from)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ChunkserverFile;

    #[test]
    fn a_count_is_auto_or_a_small_positive_number() {
        let read = |value: &str| {
            let file = toml::from_str::<ChunkserverFile>(&format!("shards = {value}"));
            file.map(|file| file.shards.expect("set").to_string()).map_err(|e| e.to_string())
        };
        for (value, count) in [("'AUTO'", "auto"), ("4", "4"), ("'256'", "256")] {
            assert_eq!(read(value).as_deref(), Ok(count));
        }
        for value in ["0", "-1", "257", "'many'"] {
            assert!(read(value).expect_err(value).contains("from 1 to 256"));
        }
    }
}
