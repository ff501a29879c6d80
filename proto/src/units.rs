//! Sizes and durations as people write them: "8GiB", "64MiB", "5ms", "24h".
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Deserializer, de};

use crate::geometry::BLOCK_BYTES;

/// A number of bytes, read from "4096", "512B", "64MiB" or "1.5GiB", in any letter case.
///
/// "10G" and "10Gi" are binary, as in qemu-img. "10GB" is decimal, and is rounded up to a whole block. So is
/// "2.2G", which is not a whole number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A span of time, read from "250us", "5ms", "3s", "10m", "24h" or "7d".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

/// Error from parsing a [`ByteSize`] or [`Span`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadUnit {
    /// The text does not start with a number.
    #[error("expected a number with a unit, such as {example}")]
    NoNumber {
        /// Example of valid input.
        example: &'static str,
    },
    /// The unit is not one of the known ones.
    #[error("unknown unit: use one of {known}")]
    Unknown {
        /// The accepted units.
        known: &'static str,
    },
    /// The value overflows 64 bits or is a fraction of the smallest unit.
    #[error("the value is out of range or not a whole number of its smallest unit")]
    Range,
}

const SIZES: [(&str, u64); 6] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1), ("", 1)];
const DECIMAL_SIZES: [(&str, u64); 4] =
    [("TB", 1_000_000_000_000), ("GB", 1_000_000_000), ("MB", 1_000_000), ("KB", 1_000)];
const SPANS_US: [(&str, u64); 6] = [
    ("us", 1),
    ("ms", 1_000),
    ("s", 1_000_000),
    ("m", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
];

/// Maximum number of decimal places accepted.
const FRACTION_DIGITS_MAX: usize = 6;

/// Splits "1.5GiB" into (15, 10, "GiB"): the number is 15 tenths.
fn split<'a>(text: &'a str, example: &'static str) -> Result<(u128, u128, &'a str), BadUnit> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() || fraction.contains('.') {
        return Err(BadUnit::NoNumber { example });
    }
    if fraction.len() > FRACTION_DIGITS_MAX {
        return Err(BadUnit::Range);
    }
    let digits = format!("{whole}{fraction}");
    let value = digits.parse().map_err(|_| BadUnit::Range)?;
    Ok((value, 10_u128.pow(fraction.len() as u32), unit.trim()))
}

fn scale(value: u128, divisor: u128, unit: u64) -> Result<u64, BadUnit> {
    let product = value.checked_mul(u128::from(unit)).ok_or(BadUnit::Range)?;
    if !product.is_multiple_of(divisor) {
        return Err(BadUnit::Range);
    }
    u64::try_from(product / divisor).map_err(|_| BadUnit::Range)
}

impl FromStr for ByteSize {
    type Err = BadUnit;

    fn from_str(text: &str) -> Result<Self, BadUnit> {
        let (value, divisor, unit) = split(text, "64MiB")?;
        let in_blocks = |unit: u64| {
            let product = value.checked_mul(unit.into()).ok_or(BadUnit::Range)?;
            scale(product.div_ceil(divisor * u128::from(BLOCK_BYTES)), 1, BLOCK_BYTES).map(Self)
        };
        if let Some(&(_, bytes)) =
            DECIMAL_SIZES.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))
        {
            return in_blocks(bytes);
        }
        // "G" and "Gi" abbreviate "GiB".
        let is_meant = |name: &str| {
            let start = name.get(..unit.len()).filter(|_| !unit.is_empty()).unwrap_or(name);
            start.eq_ignore_ascii_case(unit)
        };
        let known = SIZES.iter().find(|(name, _)| is_meant(name));
        let names = "B, KiB, MiB, GiB, TiB (or K, M, G, T), KB, MB, GB, TB";
        let &(_, bytes) = known.ok_or(BadUnit::Unknown { known: names })?;
        match scale(value, divisor, bytes) {
            Err(_) if bytes > 1 => in_blocks(bytes),
            exact => exact.map(Self),
        }
    }
}

impl FromStr for Span {
    type Err = BadUnit;

    fn from_str(text: &str) -> Result<Self, BadUnit> {
        let (value, divisor, unit) = split(text, "5ms")?;
        let known = SPANS_US.iter().find(|(name, _)| *name == unit);
        let &(_, us) = known.ok_or(BadUnit::Unknown { known: "us, ms, s, m, h, d" })?;
        scale(value, divisor, us).map(|us| Self(Duration::from_micros(us)))
    }
}

/// Uses the largest unit that fits, with one decimal (rounded to the nearest) if there is a remainder.
impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 < 1024 {
            return write!(f, "{}B", self.0);
        }
        let tenths =
            |unit: u64| (u128::from(self.0) * 10 + u128::from(unit / 2)) / u128::from(unit);
        let fitting = SIZES[..4].iter().rev().find(|&&(_, unit)| tenths(unit) < 10_240);
        let &(name, unit) = fitting.unwrap_or(&SIZES[0]);
        if self.0.is_multiple_of(unit) {
            return write!(f, "{}{name}", self.0 / unit);
        }
        write!(f, "{}.{}{name}", tenths(unit) / 10, tenths(unit) % 10)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let us = self.0.as_micros();
        let exact = SPANS_US.iter().rev().find(|(_, unit)| us.is_multiple_of(u128::from(*unit)));
        let (name, unit) = exact.unwrap_or(&SPANS_US[0]);
        write!(f, "{}{name}", us / u128::from(*unit))
    }
}

/// Writes the seconds that a move has gained, precisely enough that a small gain does not look like none.
pub fn gain_text(seconds: f64) -> String {
    match seconds.abs() {
        ..0.000_05 => "0s".to_owned(),
        ..0.01 => format!("{:.1}ms", seconds * 1e3),
        ..1.0 => format!("{:.0}ms", seconds * 1e3),
        _ => format!("{seconds:.1}s"),
    }
}

/// Writes a count with a noun whose plural ends in "s": "1 finding", "2 findings".
pub fn counted(count: impl fmt::Display, noun: &str) -> String {
    let text = format!("{count} {noun}");
    if text.starts_with("1 ") { text } else { text + "s" }
}

/// Reads a string, or an integer as its digits.
pub fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    struct Text;

    impl de::Visitor<'_> for Text {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string or an integer")
        }

        fn visit_str<E>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }

        fn visit_i64<E>(self, number: i64) -> Result<String, E> {
            Ok(number.to_string())
        }

        fn visit_u64<E>(self, number: u64) -> Result<String, E> {
            Ok(number.to_string())
        }
    }

    from.deserialize_any(Text)
}

macro_rules! text_serde {
    ($name:ident) => {
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let text = text(from)?;
                text.parse().map_err(de::Error::custom)
            }
        }
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(&self.exact())
            }
        }
    };
}
text_serde!(ByteSize);
text_serde!(Span);

impl ByteSize {
    fn exact(self) -> String {
        let unit = SIZES[..5].iter().find(|(_, unit)| self.0.is_multiple_of(*unit));
        let (name, unit) = unit.expect("one divides everything");
        if self.0 == 0 { "0B".to_owned() } else { format!("{}{name}", self.0 / unit) }
    }
}

impl Span {
    fn exact(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_binary_unless_they_end_like_gb_and_inexact_fractions_are_rounded_up() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("512B", 512),
            ("64MiB", 64 << 20),
            ("1.5GiB", 3 << 29),
            ("8 GiB", 8 << 30),
            ("64tib", 64 << 40),
            ("10G", 10 << 30),
            ("10g", 10 << 30),
            ("10Gi", 10 << 30),
            ("1T", 1 << 40),
            ("4k", 4096),
            ("10GB", 10_000_003_072),
            ("4.096kb", 4096),
            ("0MB", 0),
            ("2.2G", 2_362_232_832),
            ("0.5K", 512),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in [
            "",
            "GiB",
            "1.1B",
            "8GiBs",
            "8iB",
            "8é",
            "99999999TB",
            "-1",
            "1.2.3MiB",
            "99999999TiB",
            "1e3",
        ] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_count_of_one_is_singular() {
        assert_eq!([0, 1, 11].map(|n| counted(n, "job")), ["0 jobs", "1 job", "11 jobs"]);
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!("5ms".parse(), Ok(Span(Duration::from_millis(5))));
        assert_eq!("1.5s".parse(), Ok(Span(Duration::from_millis(1500))));
        assert_eq!("24h".parse(), Ok(Span(Duration::from_hours(24))));
        assert!("5".parse::<Span>().is_err(), "a bare number has no unit");
        assert!("5 weeks".parse::<Span>().is_err());
    }

    #[test]
    fn values_round_trip_exactly_through_a_config_file() {
        for bytes in [0, 1, 511, 4096, 4097, (1 << 30) + 512, 3 << 29, u64::MAX] {
            let text = ByteSize(bytes).exact();
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for us in [1, 999, 1000, 1_500_000, 60_000_000, 86_400_000_000] {
            let span = Span(Duration::from_micros(us));
            assert_eq!(span.to_string().parse(), Ok(span), "{span}");
        }
    }

    #[test]
    fn a_table_shows_sizes_with_at_most_one_decimal() {
        assert_eq!(ByteSize(1 << 30).to_string(), "1GiB");
        assert_eq!(ByteSize(3 << 29).to_string(), "1.5GiB");
        assert_eq!(ByteSize(1000).to_string(), "1000B");
        assert_eq!(ByteSize((1 << 40) - 1).to_string(), "1.0TiB");
        assert_eq!(ByteSize(2252 << 20).to_string(), "2.2GiB");
        assert_eq!(ByteSize(u64::MAX).to_string(), "16777216.0TiB");
        for tenths in (11..10_240).filter(|tenths| tenths % 10 != 0) {
            let text = format!("{}.{}GiB", tenths / 10, tenths % 10);
            assert_eq!(text.parse::<ByteSize>().unwrap().to_string(), text);
        }
    }
}
