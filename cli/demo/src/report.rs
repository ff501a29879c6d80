//! Demo output: events, a live status line and the summary.

use std::{
    io::{self, IsTerminal, Write},
    sync::Mutex,
    time::{Duration, Instant},
};

use tidewater_proto::units::ByteSize;

use super::{
    faults::{Fault, RESUME_LIMIT},
    verifier::Tally,
};

/// Writes timestamped lines to stdout or stderr.
pub(super) struct Screen {
    begun: Instant,
    to_stdout: bool,
    terminal: bool,
    /// Time and operation count of the last progress line, used to compute the rate.
    last: Mutex<(Instant, u64)>,
}

impl Screen {
    /// The demo's own output, on standard output.
    pub(super) fn lines() -> Self {
        Self::to(true, io::stdout().is_terminal())
    }

    /// Writes to standard error, leaving standard output for machine-readable data.
    pub(super) fn messages() -> Self {
        Self::to(false, false)
    }

    fn to(to_stdout: bool, terminal: bool) -> Self {
        let now = Instant::now();
        Self { begun: now, to_stdout, terminal, last: Mutex::new((now, 0)) }
    }

    /// Prints a permanent line, replacing any status line.
    pub(super) fn print_line(&self, text: &str) {
        let clear = if self.terminal { "\r\x1b[K" } else { "" };
        self.write(&format!("{clear}{:5.1}  {text}\n", self.begun.elapsed().as_secs_f64()));
    }

    /// Prints throughput and peak latency. On a terminal this overwrites the previous status line.
    pub(super) fn progress(&self, tally: &Tally, slowest: Duration) {
        let operations = tally.reads + tally.writes;
        let now = Instant::now();
        let rate = {
            let mut last = self.last.lock().expect("lock is not poisoned");
            let seconds = (now - last.0).as_secs_f64().max(1e-3);
            let rate = (operations - last.1) as f64 / seconds;
            *last = (now, operations);
            rate
        };
        let text = format!(
            "load       {rate:6.0} op/s   slowest {:4.0} ms   reads {}   writes {}   verified {}   \
             {} wrong",
            slowest.as_secs_f64() * 1e3,
            tally.reads,
            tally.writes,
            ByteSize(tally.bytes_verified),
            u8::from(tally.wrong.is_some())
        );
        if self.terminal {
            self.write(&format!("\r\x1b[K{:5.1}  {text}", self.begun.elapsed().as_secs_f64()));
        } else {
            self.print_line(&text);
        }
    }

    fn write(&self, text: &str) {
        let written = if self.to_stdout {
            let mut out = io::stdout().lock();
            out.write_all(text.as_bytes()).and_then(|()| out.flush())
        } else {
            io::stderr().lock().write_all(text.as_bytes())
        };
        // A closed pipe must not stop the demo; the exit code still reports the result.
        drop(written);
    }
}

/// Results that decide whether the demo passed.
#[derive(Debug)]
pub(super) struct Summary {
    faults: Vec<Fault>,
    tally: Tally,
    /// Every fault healed in time.
    is_complete: bool,
}

impl Summary {
    pub(super) fn new(faults: Vec<Fault>, tally: Tally, is_complete: bool) -> Self {
        Self { faults, tally, is_complete }
    }

    /// Returns the first failed check as an error.
    pub(super) fn verdict(&self) -> Result<(), String> {
        let late = self.faults.iter().find(|fault| fault.stall > RESUME_LIMIT);
        match (&self.tally.wrong, late) {
            (Some(wrong), _) => Err(wrong.clone()),
            (None, Some(Fault { what, stall, .. })) => Err(format!(
                "I/O resumed {:.1} s after the kill of {what}, later than {} s",
                stall.as_secs_f64(),
                RESUME_LIMIT.as_secs()
            )),
            (None, None) if !self.is_complete => Err("the demo did not complete".to_owned()),
            (None, None) if self.tally.bytes_verified == 0 => {
                Err("nothing was verified".to_owned())
            }
            (None, None) => Ok(()),
        }
    }

    pub(super) fn print(&self, screen: &Screen) {
        screen.print_line("summary");
        for fault in &self.faults {
            screen.print_line(&format!(
                "  killed {:28} I/O resumed after {:6.0} ms   recovered after {:5.1} s",
                fault.what,
                fault.stall.as_secs_f64() * 1e3,
                fault.healed.as_secs_f64()
            ));
        }
        let Tally { reads, writes, bytes_verified, .. } = &self.tally;
        screen.print_line(&format!(
            "  operations {}   ({reads} reads, {writes} writes)",
            reads + writes
        ));
        screen.print_line(&format!("  verified   {} in {reads} reads", ByteSize(*bytes_verified)));
        match self.verdict() {
            Ok(()) => screen.print_line("data check PASS: nothing acknowledged was lost"),
            Err(wrong) => screen.print_line(&format!("data check FAIL: {wrong}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_passes_only_if_it_finishes_in_time_with_reads_and_no_errors() {
        let read = Tally { reads: 1, bytes_verified: 4096, ..Tally::default() };
        let wrong = Tally { wrong: Some("block 1".to_owned()), ..read.clone() };
        let second = Duration::from_secs(1);
        for (tally, is_complete, stall, passed) in [
            (read.clone(), true, second, true),
            (read.clone(), true, RESUME_LIMIT + second, false),
            (read, false, second, false),
            (Tally::default(), true, second, false),
            (wrong, true, second, false),
        ] {
            let fault = Fault { what: "s1".to_owned(), stall, healed: second };
            let summary = Summary::new(vec![fault], tally, is_complete);
            assert_eq!(summary.verdict().is_ok(), passed, "{summary:?}");
        }
    }
}
