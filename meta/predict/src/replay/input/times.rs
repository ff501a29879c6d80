//! Parses times, and infers the order of day and month from the whole file.

use std::collections::BTreeSet;

use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
    tz::Offset,
};

use super::{DateOrder, ReadError, invalid};
use crate::replay::text::quoted;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

pub(super) struct Times {
    /// The order, once an option or a date has shown it.
    order: Option<DateOrder>,
    /// The first date that was assumed to start with its day: its line, its text and the day.
    doubtful: Option<(u64, String, Date)>,
    /// The first day, and whether another has followed.
    days: Option<(i64, bool)>,
    /// The previous cell and its time. The long layout repeats a time for every series.
    last: (String, i64),
}

impl Times {
    pub(super) fn new(order: Option<DateOrder>) -> Self {
        Self { order, doubtful: None, days: None, last: (String::new(), 0) }
    }

    /// Returns milliseconds since the epoch. A date without an offset is UTC. A number is in units of `unit_ms`, or
    /// else in the unit that its magnitude suggests.
    pub(super) fn parse(
        &mut self,
        cell: &str,
        unit_ms: Option<f64>,
        line: u64,
    ) -> Result<i64, ReadError> {
        if !cell.is_empty() && cell == self.last.0 {
            return Ok(self.last.1);
        }
        let ms = if let Ok(number) = cell.parse::<f64>() {
            let unit_ms = unit_ms.unwrap_or(match number.abs() {
                ..1e11 => 1e3,
                ..1e14 => 1.0,
                ..1e17 => 1e-3,
                _ => 1e-6,
            });
            let ms = Some((number * unit_ms).round()).filter(|ms| ms.abs() < 1e15);
            ms.ok_or_else(|| invalid(line, format!("time {} is out of range", quoted(cell))))?
                as i64
        } else {
            let time = self
                .written(cell, line)
                .or_else(|| cell.parse().ok())
                .or_else(|| Offset::UTC.to_timestamp(cell.parse::<DateTime>().ok()?).ok());
            let cause = || {
                format!(
                    "time {} is invalid; use RFC 3339 (2026-01-31T12:00:00Z) or an epoch time, or check --date-order",
                    quoted(cell)
                )
            };
            time.ok_or_else(|| invalid(line, cause()))?.as_millisecond()
        };
        let day = ms.div_euclid(86_400_000);
        let (first, are_several) = self.days.get_or_insert((day, false));
        *are_several |= *first != day;
        cell.clone_into(&mut self.last.0);
        self.last.1 = ms;
        Ok(ms)
    }

    /// Parses a date and a time of day that are separate words, such as `Jan 31, 2026 1:00 PM`.
    fn written(&mut self, cell: &str, line: u64) -> Option<Timestamp> {
        let words = Words::parse(&cell.to_lowercase())?;
        let date = match (words.month, &words.numbers[..]) {
            (Some(month), &[year @ (100..), day] | &[day, year])
            | (None, &[year @ (100..), month, day]) => date(year, month, day),
            (None, &[a, b, c]) => self.numeric([a, b, c], words.has_dots, cell, line),
            _ => None,
        }?;
        let offset = Offset::from_seconds(words.offset_seconds).ok()?;
        offset.to_timestamp(date.to_datetime(words.time()?)).ok()
    }

    fn numeric(
        &mut self,
        [a, b, c]: [i16; 3],
        has_dots: bool,
        cell: &str,
        line: u64,
    ) -> Option<Date> {
        if self.order.is_none() {
            match (date(c, b, a), date(c, a, b)) {
                // No common convention puts the month first between dots.
                (Some(day), Some(other)) if day == other || has_dots => return Some(day),
                (Some(day), Some(_)) => {
                    self.doubtful.get_or_insert_with(|| (line, quoted(cell), day));
                    return Some(day);
                }
                (Some(_), None) => self.order = Some(DateOrder::DayFirst),
                (None, Some(_)) => self.order = Some(DateOrder::MonthFirst),
                (None, None) => {}
            }
        }
        match self.order? {
            DateOrder::DayFirst => date(c, b, a),
            DateOrder::MonthFirst => date(c, a, b),
            DateOrder::YearFirst => date(a, b, c),
        }
    }

    /// Returns the file's order if some dates were read in another.
    pub(super) fn settle(
        &self,
        notes: &mut BTreeSet<String>,
    ) -> Result<Option<DateOrder>, ReadError> {
        let Some((line, cell, day)) = &self.doubtful else { return Ok(None) };
        match self.order {
            Some(DateOrder::DayFirst) => Ok(None),
            Some(order) => Ok(Some(order)),
            // Within one day, the order changes no figure.
            None if matches!(self.days, Some((_, false))) => {
                notes.insert(format!("Read {cell} as {day}; --date-order changes that."));
                Ok(None)
            }
            None => Err(invalid(
                *line,
                format!("time {cell} is ambiguous; use --date-order dmy or --date-order mdy"),
            )),
        }
    }
}

fn date(year: i16, month: i16, day: i16) -> Option<Date> {
    let century = match year {
        0..69 => 2000,
        69..100 => 1900,
        _ => 0,
    };
    Date::new(year + century, month.try_into().ok()?, day.try_into().ok()?).ok()
}

/// The parts of a written time.
#[derive(Default)]
struct Words {
    numbers: Vec<i16>,
    /// A month that is given by name.
    month: Option<i16>,
    has_dots: bool,
    clock: Option<Time>,
    is_afternoon: Option<bool>,
    offset_seconds: i32,
}

impl Words {
    fn parse(text: &str) -> Option<Self> {
        let mut found = Self::default();
        let words = text.split(|c: char| c.is_whitespace() || c == ',');
        for mut word in words.filter(|word| !word.is_empty()) {
            if word.contains(':') && found.clock.is_none() {
                let end = word.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
                let clock;
                (clock, word) = word.split_at(end.unwrap_or(word.len()));
                let padding = if clock.find(':')? == 1 { "0" } else { "" };
                found.clock = Some(format!("{padding}{clock}").parse().ok()?);
            }
            match word.trim_start_matches("utc").trim_start_matches("gmt") {
                "" | "z" | "at" => {}
                "am" | "a.m." => found.is_afternoon = Some(false),
                "pm" | "p.m." => found.is_afternoon = Some(true),
                offset if offset.starts_with(['+', '-']) => {
                    found.offset_seconds = offset_seconds(offset)?;
                }
                // An abbreviation such as CET is not unique, so the time counts as one without an offset.
                zone if found.clock.is_some() && is_zone(zone) => {}
                _ => found.date_part(word)?,
            }
        }
        Some(found)
    }

    fn date_part(&mut self, word: &str) -> Option<()> {
        self.has_dots |= word.contains('.');
        for part in word.split(['-', '/', '.', '年', '月', '日']).filter(|part| !part.is_empty())
        {
            let abbreviates = |name: &&str| part.len() >= 3 && name.starts_with(part);
            if let Some((month, _)) = (1..).zip(MONTHS).find(|(_, name)| abbreviates(name)) {
                self.month = Some(month);
            } else if !WEEKDAYS.iter().any(abbreviates) {
                let digits = ["st", "nd", "rd", "th"].iter().find_map(|end| part.strip_suffix(end));
                self.numbers.push(digits.unwrap_or(part).parse().ok()?);
            }
        }
        Some(())
    }

    fn time(&self) -> Option<Time> {
        let clock = self.clock.unwrap_or(Time::midnight());
        let Some(is_afternoon) = self.is_afternoon else { return Some(clock) };
        clock.with().hour(clock.hour() % 12 + if is_afternoon { 12 } else { 0 }).build().ok()
    }
}

/// Parses `+1`, `+0100` or `-05:30`.
fn offset_seconds(text: &str) -> Option<i32> {
    let digits = text[1..].replace(':', "");
    let number = i32::from(digits.parse::<u16>().ok()?);
    let minutes = if digits.len() > 2 { number / 100 * 60 + number % 100 } else { number * 60 };
    Some(minutes * if text.starts_with('-') { -60 } else { 60 })
}

fn is_zone(word: &str) -> bool {
    (3..=4).contains(&word.len())
        && word.ends_with('t')
        && word.bytes().all(|byte| byte.is_ascii_alphabetic())
        && !matches!(word, "sat" | "sept" | "oct")
}
