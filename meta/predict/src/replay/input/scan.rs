//! Collects the samples that a parser finds, within the limits on series and samples.

use std::collections::{BTreeMap, BTreeSet};

use super::{ReadError, ReadOptions, invalid, numbers::Numbers, sysstat, times::Times};
use crate::{
    RATE_MAX,
    replay::{
        grid::{SAMPLES_MAX, Sample, Samples},
        text::quoted,
    },
};

pub(super) const SERIES_MAX: usize = 5000;
const NAME_BYTES_MAX: usize = 4096;

#[derive(Default)]
struct Column {
    /// The unit of the first value other than 0.
    unit: Option<String>,
    samples: Vec<Sample>,
}

/// One pass over a file.
pub(super) struct Scan {
    pub(super) times: Times,
    pub(super) numbers: Numbers,
    pub(super) notes: BTreeSet<String>,
    /// The line of the first header that sysstat wrote.
    pub(super) sysstat_line: Option<u64>,
    /// The first cell that is not a number, in a column that has had no number.
    pub(super) first_text: Option<ReadError>,
    /// By owner, which is empty in the wide layout, and by name.
    columns: BTreeMap<String, BTreeMap<String, Column>>,
    series: usize,
    samples: usize,
    /// The first skipped line, and the number of them.
    skipped: Option<(u64, u64)>,
}

impl Scan {
    pub(super) fn new(options: ReadOptions) -> Self {
        Self {
            times: Times::new(options.date_order),
            numbers: Numbers::new(options.decimal_comma),
            notes: BTreeSet::new(),
            sysstat_line: None,
            first_text: None,
            columns: BTreeMap::new(),
            series: 0,
            samples: 0,
            skipped: None,
        }
    }

    /// Adds a sample whose value is in `unit`.
    pub(super) fn push(
        &mut self,
        (owner, name): (&str, &str),
        sample: Sample,
        unit: &str,
    ) -> Result<(), ReadError> {
        let refuse = |cause: String| Err(invalid(sample.line.into(), cause));
        if !(0.0..=f64::from(RATE_MAX)).contains(&sample.value) {
            return refuse(format!("value {:e} is outside 0 to {RATE_MAX:e}", sample.value));
        }
        let known = self.columns.get_mut(owner).and_then(|named| named.get_mut(name));
        let column = if let Some(column) = known {
            column
        } else if owner.len() + name.len() > NAME_BYTES_MAX {
            return refuse(format!("a series name exceeds {NAME_BYTES_MAX} bytes; shorten it"));
        } else {
            self.series += 1;
            self.columns.entry(owner.to_owned()).or_default().entry(name.to_owned()).or_default()
        };
        if sample.value > 0.0 {
            let first = column.unit.get_or_insert_with(|| unit.to_owned());
            if first != unit {
                return refuse(format!(
                    "a value of {} has the unit {}, but earlier ones have {}; use one unit",
                    quoted(name),
                    quoted(unit),
                    quoted(first)
                ));
            }
        }
        column.samples.push(sample);
        self.samples += 1;
        if self.series > SERIES_MAX || self.samples > SAMPLES_MAX {
            return refuse(format!(
                "more than {SERIES_MAX} series or {SAMPLES_MAX} samples; split the file"
            ));
        }
        Ok(())
    }

    /// Records a row that holds totals, units or a comment.
    pub(super) fn skip(&mut self, line: u64) {
        self.skipped.get_or_insert((line, 0)).1 += 1;
    }

    /// Returns the options for a second pass, if a later row showed how to read an earlier one.
    pub(super) fn settle(
        &mut self,
        mut options: ReadOptions,
    ) -> Result<Option<ReadOptions>, ReadError> {
        let order = self.times.settle(&mut self.notes)?;
        let comma = self.numbers.settle(&mut self.notes)?;
        options.date_order = order.or(options.date_order);
        options.decimal_comma = comma.or(options.decimal_comma);
        Ok((order.is_some() || comma.is_some()).then_some(options))
    }

    /// Returns the samples by owner and name, and the notes.
    pub(super) fn finish(self) -> Result<(Samples, Vec<String>), ReadError> {
        if let Some(error) = self.first_text.filter(|_| self.samples == 0) {
            return Err(error);
        }
        let mut notes: Vec<_> = self.notes.into_iter().collect();
        notes.extend(self.skipped.map(|(line, count)| {
            format!("Skipped rows of totals, units or comments: {count}, the first on line {line}.")
        }));
        let mut all = Samples::new();
        for (owner, named) in self.columns {
            all.extend(named.into_iter().map(|(name, c)| ((owner.clone(), name), c.samples)));
        }
        if let Some(line) = self.sysstat_line {
            sysstat::keep_active(&mut all, &mut notes).map_err(|cause| invalid(line, cause))?;
        }
        Ok((all, notes))
    }
}
