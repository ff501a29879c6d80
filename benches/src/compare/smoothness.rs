//! How evenly a job's requests completed, from fio's log of completions.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use anyhow::Context;

use crate::number::median;

/// The lengths of the windows that are compared, in milliseconds.
const WINDOWS_MS: [usize; 2] = [100, 1_000];

/// For windows of 100 ms and of 1 s, the completions in the worst one as a share of those in the median one. A
/// figure is absent if the job was too short to have three windows.
///
/// Each line of `log` starts with the milliseconds from the start of the job to one completion. fio can average
/// the log itself, but its windows then vary in length.
pub(super) fn worst_windows(log: &str) -> anyhow::Result<[Option<f64>; 2]> {
    let time = |line: &str| {
        let time = line.split_once(',').and_then(|(time, _)| time.parse::<usize>().ok());
        time.with_context(|| format!("fio's log has the unexpected line {line:?}"))
    };
    let times = log.lines().map(time).collect::<anyhow::Result<Vec<_>>>()?;
    let end = times.iter().copied().max().unwrap_or(0);
    Ok(WINDOWS_MS.map(|length| {
        // The last, partial window is left out.
        let mut counts = vec![0.0; end / length];
        for time in &times {
            if let Some(count) = counts.get_mut(time / length) {
                *count += 1.0;
            }
        }
        let worst = counts.iter().copied().fold(f64::INFINITY, f64::min);
        (counts.len() >= 3).then(|| worst / median(counts).max(1.0))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worst(times: impl Iterator<Item = usize>) -> [Option<f64>; 2] {
        let lines: Vec<_> = times.map(|time| format!("{time}, 1, 1, 4096, 0")).collect();
        worst_windows(&lines.join("\n")).expect("valid")
    }

    #[test]
    fn a_stall_zeroes_a_short_window_and_only_lowers_a_long_window() {
        assert_eq!(worst(0..3_050), [Some(1.0); 2], "the partial window does not count");
        assert_eq!(worst((0..1_200).chain(1_450..3_050)), [Some(0.0), Some(0.75)]);
    }

    #[test]
    fn short_job_has_no_figure_and_other_text_is_refused() {
        assert_eq!(worst(0..500), [Some(1.0), None]);
        assert_eq!(worst(0..0), [None; 2]);
        assert!(worst_windows("fio: error").is_err());
    }
}
