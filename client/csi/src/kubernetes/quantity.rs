#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Storage quantities in Kubernetes notation. Unlike on Tidewater's command line, `1G` is decimal here.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

const STORAGE: &str = "storage";
const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/// From 10^-9, in steps of 10^3.
const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];

pub(super) type Resources = BTreeMap<String, Quantity>;

/// The storage in a list of resources, in bytes and rounded up. `None` if it is absent, malformed or too large.
pub(super) fn storage(resources: Option<&Resources>) -> Option<i64> {
    parse(&resources?.get(STORAGE)?.0)
}

/// A list of resources with `bytes` of storage.
pub(super) fn resources(bytes: i64) -> Resources {
    let power = if bytes == 0 { 0 } else { bytes.trailing_zeros() as usize / 10 };
    let text = format!("{}{}", bytes >> (10 * power), BINARY[power]);
    [(STORAGE.to_owned(), Quantity(text))].into()
}

fn parse(text: &str) -> Option<i64> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let (binary, decimal) = if let Some(power) = BINARY.iter().position(|&unit| unit == suffix) {
        (1 << (10 * power), 0)
    } else if let Some(step) = DECIMAL.iter().position(|&unit| unit == suffix) {
        (1, 3 * i32::try_from(step).ok()? - 9)
    } else {
        (1, suffix.strip_prefix(['e', 'E'])?.parse::<i32>().ok()?)
    };
    let exponent = decimal.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    let value = digits.checked_mul(binary)?;
    let scale = 10_u128.checked_pow(exponent.unsigned_abs())?;
    let bytes = if exponent < 0 { value.div_ceil(scale) } else { value.checked_mul(scale)? };
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_notation_is_read() {
        for (text, bytes) in [
            ("4096", 4096),
            ("1Gi", 1 << 30),
            ("1.5Gi", 3 << 29),
            ("+.5Ki", 512),
            ("1G", 1_000_000_000),
            ("2E", 2_000_000_000_000_000_000),
            ("12e6", 12_000_000),
            ("15E-1", 2),
            ("1181116006400m", 1_181_116_007),
        ] {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
        for text in ["", "Gi", "-1", "1GiB", "1.2.3", "8Ei", "1e99"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_written_size_is_read_back(value in 0..i64::MAX, zeros in 0..63_u32) {
            let bytes = value >> zeros << zeros;
            prop_assert_eq!(storage(Some(&resources(bytes))), Some(bytes));
        }

        #[test]
        fn no_text_panics(text in "[+0-9.]{0,45}(Ei|e|E|n|é|)-?[0-9]{0,11}") {
            prop_assert!(parse(&text).is_none_or(|bytes| bytes >= 0));
        }
    }
}
