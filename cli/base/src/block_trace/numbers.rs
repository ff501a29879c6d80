//! Reads the whole numbers of a trace exactly, also in the forms `4096.0` and `4.096E+03`.

use tidewater_meta::predict::replay::text::quoted;

/// Spreadsheets, awk and `%g` round to this many digits.
const ROUNDED_DIGITS: usize = 6;

/// How many of a number's digits its text states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precision {
    Full,
    /// The exponent supplies the last zeroes, as in `1e6`.
    Short,
    /// Like `Short`, with a fixed number of digits, as in `1.28166E+17` or `4.10E+03`.
    Fixed,
}

/// Uses no floating point, which cannot hold the 18 digits of a Windows file time.
pub(super) fn parse(text: &str) -> Option<(u64, Precision)> {
    // Data-frame libraries may write an integer column as floating-point numbers, such as `4096.0`.
    if let Ok(value) = text.strip_suffix(".0").unwrap_or(text).parse() {
        return Some((value, Precision::Full));
    }
    let (mantissa, exponent) = text.split_once(['e', 'E'])?;
    let (whole, fraction) = mantissa.split_once(['.', ',']).unwrap_or((mantissa, ""));
    let digits = [whole.strip_prefix('+').unwrap_or(whole), fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    // The number is `digits` times ten to this power.
    let power = i64::from(exponent.parse::<i32>().ok()?) - i64::try_from(fraction.len()).ok()?;
    let stated = digits.trim_start_matches('0');
    let significant = stated.trim_end_matches('0');
    if significant.is_empty() {
        return Some((0, Precision::Full));
    }
    let zeroes = power + i64::try_from(stated.len() - significant.len()).ok()?;
    let scale = 10_u64.checked_pow(u32::try_from(zeroes).ok()?)?;
    let value = significant.parse::<u64>().ok()?.checked_mul(scale)?;
    let is_padded = fraction.len() > 1 && fraction.ends_with('0');
    let precision = match power {
        ..=0 => Precision::Full,
        _ if is_padded || stated.len() == ROUNDED_DIGITS => Precision::Fixed,
        _ => Precision::Short,
    };
    Some((value, precision))
}

/// Reads one column, and detects whether the program that wrote it has rounded its numbers.
#[derive(Default)]
pub(super) struct Column {
    /// The largest number that was written in full.
    full_max: u64,
    /// The largest number that may have been rounded, and its description.
    suspect: Option<(u64, String)>,
}

impl Column {
    pub(super) fn read(&mut self, what: &str, text: &str) -> Result<u64, String> {
        let cell = || format!("{what} {}", quoted(text));
        let (value, precision) =
            parse(text).ok_or_else(|| format!("{} is not a whole number of at least 0", cell()))?;
        match precision {
            Precision::Full => self.full_max = self.full_max.max(value),
            Precision::Fixed if self.suspect.as_ref().is_none_or(|(max, _)| value > *max) => {
                self.suspect = Some((value, cell()));
            }
            Precision::Fixed | Precision::Short => {}
        }
        Ok(value)
    }

    /// Describes a number that looks rounded, unless the column has another of that length in full.
    pub(super) fn rounded(self) -> Option<String> {
        let (value, cell) = self.suspect?;
        (value.checked_ilog10() > self.full_max.checked_ilog10()).then_some(cell)
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn every_exponent_form_of_a_whole_number_is_read_exactly() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let value = random.random::<u64>() >> random.random_range(0..64);
            for text in [format!("{value:e}"), format!("{value:.25E}"), format!("{value}00e-2")] {
                assert_eq!(parse(&text).map(|(read, _)| read), Some(value), "{text}");
            }
        }
        assert_eq!(parse("4,096E+03"), Some((4096, Precision::Full)));
        let refused = ["1.5e0", "1e-1", "-1e3", "1e20", "1e2000000000", "e3", "1e", "4.096", "inf"];
        assert_eq!(refused.map(parse), [None; 9]);
    }

    #[test]
    fn a_column_is_rounded_if_its_longest_numbers_have_a_fixed_number_of_digits() {
        for (cells, is_rounded) in [
            (&["0E+00", "1.000000E+06", "1e9", "1.024e+12"][..], false),
            (&["1.23456e+11", "123456789012"], false),
            (&["1.23456E+11", "12345678901"], true),
            (&["0.00E+00", "5.12E+02", "4.10E+03"], true),
        ] {
            let mut column = Column::default();
            for cell in cells {
                column.read("offset", cell).unwrap();
            }
            assert_eq!(column.rounded().is_some(), is_rounded, "{cells:?}");
        }
    }
}
