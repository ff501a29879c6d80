//! Numbers as tables show them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::numeric::{Rank, percentile};

/// Three significant digits below 100, else whole with separators: `0.25`, `44.6`, `10,896`.
pub fn shown(value: f64) -> String {
    match value {
        v if v >= 99.95 => grouped(v.round() as u64),
        v if v >= 9.995 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

fn grouped(value: u64) -> String {
    let digits = value.to_string();
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// The middle value, or the mean of the two in the middle; 0 of none.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.into_iter().collect();
    percentile(&mut values, 50.0, Rank::Interpolated).unwrap_or(0.0)
}

/// The median, followed by the range if there are several values: `182 (170 to 190)`. Empty without values.
pub(crate) fn median_with_range(values: impl IntoIterator<Item = f64>) -> String {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let middle = shown(median(values.iter().copied()));
    match values[..] {
        [] => String::new(),
        [_] => middle,
        [lowest, .., highest] => format!("{middle} ({} to {})", shown(lowest), shown(highest)),
    }
}

/// The median and range of the ratios within each round, in which the machine's drift cancels out.
pub(crate) fn ratio_with_range<T>(
    rounds: &[T],
    reference: &[T],
    figure: impl Fn(&T) -> Option<f64>,
) -> String {
    let pairs = rounds.iter().zip(reference);
    let ratios = pairs.filter_map(|(round, reference)| Some(figure(round)? / figure(reference)?));
    median_with_range(ratios.filter(|ratio| ratio.is_finite()))
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use super::*;

    #[test]
    fn numbers_are_printed_with_separators_and_limited_precision() {
        let cases = [
            (0.249, "0.25"),
            (9.999, "10.0"),
            (44.62, "44.6"),
            (99.96, "100"),
            (999.6, "1,000"),
            (10_896.2, "10,896"),
            (1_234_567.0, "1,234,567"),
        ];
        for (value, text) in cases {
            assert_eq!(shown(value), text);
        }
    }

    #[test]
    fn range_needs_several_values() {
        assert_eq!(median_with_range([]), "");
        assert_eq!(median_with_range([182.0]), "182");
        assert_eq!(median_with_range([190.0, 170.0, 182.0]), "182 (170 to 190)");
    }

    #[test]
    fn ratios_pair_rounds_and_skip_those_without_a_reference() {
        let rounds = [Some(1.0), Some(7.0), Some(30.0), Some(7.0), Some(7.0)];
        let reference = [Some(2.0), None, Some(20.0), Some(0.0)];
        assert_eq!(ratio_with_range(&rounds, &reference, |value| *value), "1.00 (0.50 to 1.50)");
    }

    #[test]
    fn the_median_is_the_middle_one() {
        for (values, middle) in [([3.0, 1.0, 2.0].as_slice(), 2.0), (&[4.0, 1.0], 2.5), (&[], 0.0)]
        {
            assert_eq!(median(values.iter().copied()).total_cmp(&middle), Ordering::Equal);
        }
    }
}
