//! Conversions for callers that have maps and pairs, but no builders.

use std::ops::Range;

use tidewater_client::{LabelChanges, Run, VolumeFilter};

/// Returns the filter for volumes that have all `labels`. A missing value matches any value.
pub fn label_filter(labels: impl IntoIterator<Item = (String, Option<String>)>) -> VolumeFilter {
    labels.into_iter().fold(VolumeFilter::default(), |filter, (key, value)| match value {
        Some(value) => filter.label(key, value),
        None => filter.has_label(key),
    })
}

/// Returns the changes that set `labels`. A missing value removes its label.
pub fn label_changes(labels: impl IntoIterator<Item = (String, Option<String>)>) -> LabelChanges {
    labels.into_iter().fold(LabelChanges::default(), |changes, (key, value)| match value {
        Some(value) => changes.set(key, value),
        None => changes.remove(key),
    })
}

/// Returns the ranges of the runs that hold data. The first run starts at `offset`.
pub fn data_ranges(mut offset: u64, runs: &[Run]) -> impl Iterator<Item = Range<u64>> {
    runs.iter().filter_map(move |run| {
        let start = offset;
        offset += run.len;
        run.data.then_some(start..offset)
    })
}
