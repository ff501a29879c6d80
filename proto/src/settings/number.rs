//! The ranges and spellings of numeric settings.

use std::ops::RangeInclusive;

/// The valid values of a numeric setting, and the messages for invalid ones.
#[derive(Debug)]
pub struct Number {
    pub(super) unit: Unit,
    pub(super) range: RangeInclusive<u64>,
    pub(super) default: Option<u64>,
    pub(super) if_malformed: &'static str,
    pub(super) if_out_of_range: &'static str,
    /// Replaces `if_out_of_range` for 0, which users may take to mean "no limit".
    pub(super) if_zero: Option<&'static str>,
}

impl Number {
    pub(super) fn check(&self, value: u64) -> Result<(), &'static str> {
        if self.range.contains(&value) {
            return Ok(());
        }
        Err(self.if_zero.filter(|_| value == 0).unwrap_or(self.if_out_of_range))
    }
}

/// The unit in which a number is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unit {
    /// Written without a unit.
    Count,
    /// Written like `5000` or `5k`.
    RequestsPerSecond,
    /// Written like `4096` or `64MiB`.
    Bytes,
    /// Written like `100MiB/s` or `1Gbit/s`.
    BytesPerSecond,
    /// Written like `500ms` or `10s`.
    Milliseconds,
}

impl Unit {
    /// Returns `None` if the text is malformed. Only bytes are rounded; other quantities must be whole.
    pub(super) fn parse(self, text: &str) -> Option<u64> {
        let (number, unit) = split(text)?;
        let exact = number * self.factor(&unit.replace(' ', ""))?;
        let is_whole = (exact - exact.round()).abs() < 1e-6;
        let may_round = matches!(self, Self::Bytes | Self::BytesPerSecond);
        // The cast saturates, so a huge number is refused as out of range.
        (is_whole || may_round).then_some(exact.round() as u64)
    }

    /// The factor that converts from the written `unit` to this one.
    fn factor(self, unit: &str) -> Option<f64> {
        let lower = unit.to_ascii_lowercase();
        match self {
            Self::RequestsPerSecond => {
                let count = per_second(&lower);
                match count.strip_suffix("iops").unwrap_or(count) {
                    "" => Some(1.0),
                    "k" => Some(1e3),
                    "m" => Some(1e6),
                    _ => None,
                }
            }
            Self::Bytes => bytes(&lower),
            // Case matters here: "Mbps" and "Mb/s" mean bits, whereas "MBps" and "MB/s" mean bytes.
            Self::BytesPerSecond => match unit.as_bytes() {
                [b'K' | b'M' | b'G' | b'T', b'b', b'/', b's'] | [_, b'b', b'p', b's'] => {
                    bytes(&format!("{}bit", lower.get(..1)?))
                }
                _ => bytes(lower.strip_suffix("ps").unwrap_or_else(|| per_second(&lower))),
            },
            Self::Milliseconds => match lower.as_str() {
                "ms" => Some(1.0),
                "s" | "sec" | "second" | "seconds" => Some(1e3),
                "m" | "min" | "minute" | "minutes" => Some(6e4),
                "h" | "hour" => Some(3.6e6),
                _ => None,
            },
            Self::Count => unit.is_empty().then_some(1.0),
        }
    }
}

fn per_second(unit: &str) -> &str {
    let bare = ["/s", "/sec", "/second"].iter().find_map(|suffix| unit.strip_suffix(suffix));
    bare.unwrap_or(unit)
}

/// The bytes in a lower-case unit. As in sizes, `m` and `mi` abbreviate `mib`, and `mb` is decimal.
fn bytes(unit: &str) -> Option<f64> {
    let power = unit.chars().next().and_then(|prefix| "kmgt".find(prefix)).map_or(0, |at| at + 1);
    let binary = 1024_f64.powf(power as f64);
    let decimal = 1000_f64.powf(power as f64);
    match &unit[power.min(1)..] {
        "" => Some(binary),
        "i" | "ib" if power > 0 => Some(binary),
        "b" => Some(decimal),
        "bit" => Some(decimal / 8.0),
        _ => None,
    }
}

/// Splits "1,500.5 MiB" into its number and its unit. Separators must group thousands, because "1,5" may mean 1.5.
fn split(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && !".,_".contains(c)).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut groups = whole.split([',', '_']);
    if groups.next()?.is_empty() || groups.any(|group| group.len() != 3) {
        return None;
    }
    let digits = format!("{}.{fraction}", whole.replace([',', '_'], ""));
    Some((digits.parse().ok()?, unit))
}
