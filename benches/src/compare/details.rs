//! The table of each store's own figures, including those that show whether it reached steady state.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::turn::{Sustained, Turn};
use crate::{
    number::{median, shown},
    table::{
        self,
        Column::{Left, Right},
        row,
    },
};

const CUT_SHORT: &str = "**cut short by the time limit**";
const UNDRAINED: &str = "**deferred work unfinished**";

/// The meaning of the columns.
pub(super) const NOTE: &str = "*Written* is the lowest multiple of the store's write buffer that a run reached. \
    *Drain* is the time that the store kept working after a run, and *idle work* the time that it worked once it \
    was left idle. The windows are the slowest of any run, relative to its median window. The disk's limit is \
    the same job on a plain file with durable writes, each counted three times. Caches and batching can exceed it.";

pub(super) fn header() -> String {
    table::header(&[
        Left("job"),
        Left("store"),
        Right("MB/s"),
        Right("of the disk's limit"),
        Right("server CPU (us per request)"),
        Right("with client"),
        Right("written"),
        Right("drain (s)"),
        Right("idle work (s)"),
        Right("worst 100 ms"),
        Right("worst 1 s"),
        Right("max latency (ms)"),
        Right("context switches per request"),
    ])
}

/// The row for the turns of one store. `limit` is the disk's, in requests per second.
pub(super) fn line(title: &str, store: &str, turns: &[Turn], limit: Option<f64>) -> String {
    let sustained = || turns.iter().filter_map(|turn| turn.sustained);
    let lowest = |figure: fn(Sustained) -> Option<f64>| {
        sustained().filter_map(figure).reduce(f64::min).map_or_else(String::new, shown)
    };
    let middle = |figure: fn(Sustained) -> f64| match sustained().next() {
        Some(_) => shown(median(sustained().map(figure))),
        None => String::new(),
    };
    let latency_us = turns.iter().map(|turn| turn.job.latency_max_us).fold(0.0, f64::max);
    let iops = median(turns.iter().map(|turn| turn.charged().iops));
    row![
        title,
        marked(store, turns),
        shown(median(turns.iter().map(|turn| turn.charged().mbps))),
        limit.map_or_else(String::new, |limit| shown(iops / limit)),
        shown(median(turns.iter().map(|turn| turn.charged().cpu_servers * 1e3))),
        shown(median(turns.iter().map(|turn| turn.charged().cpu() * 1e3))),
        lowest(|it| Some(it.multiple)),
        middle(|it| it.drain.seconds),
        middle(|it| it.idle.seconds),
        lowest(|it| it.worst_windows[0]),
        lowest(|it| it.worst_windows[1]),
        shown(latency_us / 1e3),
        shown(median(turns.iter().map(Turn::switches_per_request))),
    ]
}

/// `text`, followed by the reasons why `turns` may not show steady state.
pub(super) fn marked<'a>(text: &str, turns: impl IntoIterator<Item = &'a Turn>) -> String {
    let sustained: Vec<_> = turns.into_iter().filter_map(|turn| turn.sustained).collect();
    let marks = [
        Some(text),
        sustained.iter().any(|it| it.is_cut_short).then_some(CUT_SHORT),
        sustained.iter().any(|it| it.is_undrained).then_some(UNDRAINED),
    ];
    marks.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fio::Job;

    fn turn(sustained: Option<Sustained>) -> Turn {
        let job = Job {
            iops: 5.0,
            mbps: 2.0,
            cpu_servers: 0.008,
            cpu_fio: 0.001,
            requests: 10.0,
            latency_max_us: 7e3,
            ..Job::default()
        };
        Turn { job, switches: 40.0, sustained, gateway: None }
    }

    #[test]
    fn one_run_at_the_time_limit_marks_the_row() {
        let full =
            Sustained { multiple: 3.0, worst_windows: [Some(0.5), None], ..Sustained::default() };
        let cut = Sustained { multiple: 1.5, is_cut_short: true, ..full };
        assert_eq!(
            line("job", "Ceph", &[turn(Some(full)), turn(Some(cut))], Some(20.0)),
            format!(
                "| job | Ceph, {CUT_SHORT} | 2.00 | 0.25 | 8.00 | 9.00 | 1.50 | 0.00 | 0.00 | 0.50 | | 7.00 | 4.00 |"
            )
        );
        assert_eq!(marked("job", &[turn(Some(full))]), "job");
    }

    #[test]
    fn read_job_has_no_write_figures() {
        assert_eq!(
            line("job", "Ceph", &[turn(None)], Some(20.0)),
            "| job | Ceph | 2.00 | 0.25 | 8.00 | 9.00 | | | | | | 7.00 | 4.00 |"
        );
    }
}
