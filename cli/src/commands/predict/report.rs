//! `predict report`: what the planner achieved on each of the last days.

use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, percent, span};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes, item, line, time},
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of days to cover, 1 to 90; days are in UTC and include today
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=90))]
    days: u32,
}

pub(super) async fn run(context: &Context, &Args { days }: &Args) -> Result<(), Failure> {
    let report = context.cluster.get_predict_report(rpc::PredictReportRequest { days }).await?;
    let view = View::from(report);
    if context.output.format != Format::Table {
        return context.output.one(&view);
    }
    if view.days.is_empty() {
        return line("the planner has no record of these days; see `tidewater predict status`");
    }
    let mut rows = view.days;
    rows.push(DayView { day: "total".to_owned(), start_ms: 0, figures: view.total });
    context.output.list(&rows)
}

/// The figures of one day or of several. Durations are summed over servers.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Figures {
    overloads_prevented: u64,
    prevented_seconds: u64,
    overloaded_seconds: u64,
    handovers: u64,
    migrations: u64,
    bytes_moved: u64,
    peak_utilization: f64,
    peak_server: Option<u64>,
}

impl Figures {
    /// Adds the counts, and keeps the higher peak.
    fn plus(self, other: Self) -> Self {
        let higher = if other.peak_utilization > self.peak_utilization { other } else { self };
        Self {
            overloads_prevented: self.overloads_prevented.saturating_add(other.overloads_prevented),
            prevented_seconds: self.prevented_seconds.saturating_add(other.prevented_seconds),
            overloaded_seconds: self.overloaded_seconds.saturating_add(other.overloaded_seconds),
            handovers: self.handovers.saturating_add(other.handovers),
            migrations: self.migrations.saturating_add(other.migrations),
            bytes_moved: self.bytes_moved.saturating_add(other.bytes_moved),
            ..higher
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DayView {
    day: String,
    start_ms: u64,
    #[serde(flatten)]
    figures: Figures,
}

impl From<rpc::PredictDay> for DayView {
    fn from(day: rpc::PredictDay) -> Self {
        Self {
            day: time(day.start_ms).split('T').next().unwrap_or_default().to_owned(),
            start_ms: day.start_ms,
            figures: Figures {
                overloads_prevented: day.overloads_prevented,
                prevented_seconds: day.prevented_seconds,
                overloaded_seconds: day.overloaded_seconds,
                handovers: day.handovers,
                migrations: day.migrations,
                bytes_moved: day.bytes_moved,
                peak_utilization: day.peak_utilisation,
                peak_server: Some(day.peak_server).filter(|&server| server != 0),
            },
        }
    }
}

item! {
    "PredictDay" for DayView, |self, sizes|
    name: self.day;
    let figures = self.figures;
    let duration = |seconds: u64| span(seconds.saturating_mul(1_000));
    let peak = |server| format!("{} on s{server}", percent(figures.peak_utilization));
    "DAY" => self.day,
    "OVERLOADS PREVENTED" => figures.overloads_prevented,
    "TIME PREVENTED" => duration(figures.prevented_seconds),
    "TIME OVERLOADED" => duration(figures.overloaded_seconds),
    "HANDOVERS" => figures.handovers,
    "MIGRATIONS" => figures.migrations,
    "MOVED" => sizes.show(figures.bytes_moved),
    "HIGHEST FORECAST" => cell(figures.peak_server.map(peak)),
}

#[derive(Serialize)]
struct View {
    days: Vec<DayView>,
    total: Figures,
}

impl From<rpc::PredictReport> for View {
    fn from(report: rpc::PredictReport) -> Self {
        let days: Vec<_> = report.days.into_iter().map(DayView::from).collect();
        let total = days.iter().map(|day| day.figures).fold(Figures::default(), Figures::plus);
        Self { days, total }
    }
}

impl Item for View {
    const KIND: &'static str = "PredictReport";
    const COLUMNS: &'static [&'static str] = DayView::COLUMNS;

    fn name(&self) -> String {
        "total".to_owned()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        DayView { day: self.name(), start_ms: 0, figures: self.total }.cells(sizes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Output;

    #[test]
    fn total_sums_the_days_and_keeps_the_highest_forecast() {
        let day = |(number, peak_utilisation): (u64, f64)| rpc::PredictDay {
            start_ms: number * 86_400_000,
            overloads_prevented: number,
            prevented_seconds: 10 * number,
            overloaded_seconds: 2 * number,
            handovers: 3 * number,
            migrations: 4 * number,
            bytes_moved: 5 * number,
            peak_utilisation,
            peak_server: number,
        };
        let days = [(0, 0.0), (1, 1.3), (2, 0.9)].map(day).into();
        let view = View::from(rpc::PredictReport { days });
        let sizes = Output { format: Format::Table, headers: true, exact: true }.sizes();
        assert_eq!(view.cells(sizes), ["total", "3", "30s", "6s", "9", "12", "15", "130% on s1"]);
        assert_eq!(view.days[0].cells(sizes)[7], "-");
        assert_eq!(view.days[2].name(), "1970-01-03");
    }
}
