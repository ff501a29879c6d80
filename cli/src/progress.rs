//! Progress of long commands on standard error: a bar on a terminal, otherwise an occasional line.

use std::{
    cell::Cell,
    io::{IsTerminal, Write},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};

use crate::units::ByteSize;

const LINE_INTERVAL: Duration = Duration::from_secs(5);
const BAR_STEPS: u64 = 1000;

/// The progress of one task. The bar is erased on drop.
pub(crate) struct Progress {
    task: &'static str,
    bar: Option<ProgressBar>,
    last_line: Cell<Instant>,
}

impl Progress {
    pub(crate) fn start(task: &'static str) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{msg} [{bar:30}] {percent}%, {eta} left");
            let style = style.expect("the template is valid").progress_chars("=> ");
            ProgressBar::new(BAR_STEPS).with_style(style).with_message(task)
        });
        Self { task, bar, last_line: Cell::new(Instant::now()) }
    }

    /// Reports that `done` of `total` units are complete.
    pub(crate) fn set_part(&self, done: u64, total: u64) {
        self.set(done as f64 / total.max(1) as f64);
    }

    /// Reports the completed fraction, from 0 to 1.
    pub(crate) fn set(&self, done: f64) {
        if let Some(bar) = &self.bar {
            bar.set_position((done * BAR_STEPS as f64) as u64);
        } else {
            self.line(format_args!("{:.0}%", 100.0 * done));
        }
    }

    /// Reports the completed bytes of a task whose total is unknown.
    pub(crate) fn set_bytes(&self, done: u64) {
        let Some(bar) = &self.bar else { return self.line(format_args!("{}", ByteSize(done))) };
        if bar.length().is_some() {
            let style = ProgressStyle::with_template("{msg} {bytes}, {bytes_per_sec}");
            bar.set_style(style.expect("the template is valid"));
            bar.unset_length();
        }
        bar.set_position(done);
    }

    fn line(&self, done: std::fmt::Arguments<'_>) {
        if self.last_line.get().elapsed() >= LINE_INTERVAL {
            self.last_line.set(Instant::now());
            // A closed standard error must not abort the task.
            writeln!(std::io::stderr(), "{}: {done}", self.task).ok();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
