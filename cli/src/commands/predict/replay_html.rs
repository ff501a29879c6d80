//! Renders a replay as one HTML page with inline SVG, and without scripts or external resources.

use tidewater_meta::predict::replay::{DemandRow, Evaluation, FleetRow, Plot, Report};

use super::replay::{DEMAND_NOTE, duration, fleet_note, summary};
use crate::output::{Item as _, Sizes};

const WIDTH: f32 = 900.0;
const HEIGHT: f32 = 150.0;
const STYLE: &str = "\
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 60rem; margin: 2rem auto; padding: 0 1rem; overflow-wrap: anywhere }
table { border-collapse: collapse; font-variant-numeric: tabular-nums }
th, td { padding: .15rem .7rem; text-align: right; border-bottom: 1px solid #8884 }
th { font-size: .8rem }
.bar { width: 12rem } .bar div { height: .7rem; background: #8888 }
.chosen { font-weight: 600 } .chosen .bar div { background: #2b7bd6 }
figure { margin: 1.5rem 0 } svg { width: 100%; border-bottom: 1px solid #888 }
path { fill: none; stroke-linejoin: round; stroke-linecap: round }
.band { fill: #2b7bd633 } .median { stroke: #2b7bd6; stroke-width: 1.5 }
.actual { stroke: currentColor }";

pub(super) fn page(file: &str, evaluation: &Evaluation, sizes: Sizes) -> String {
    let report = &evaluation.report;
    let title = format!("Replay of {}", escape(file));
    let demand = report.demand.iter();
    let demand = demand.map(|r| (r.cells(sizes), f64::from(r.mase_median), r.model == "gated"));
    let demand = table(DemandRow::COLUMNS, "MASE MEDIAN", &demand.collect::<Vec<_>>());
    let policies: Vec<_> = (evaluation.fleet.iter())
        .map(|r| (r.cells(sizes), r.overload_share, r.policy == "predictive"))
        .collect();
    let fleet = if policies.is_empty() {
        String::new()
    } else {
        table(FleetRow::COLUMNS, "OVERLOAD", &policies)
    };
    let ahead =
        report.demand.last().map(|row| format!(", {} ahead", duration(&row.horizon_seconds)));
    let plots: String = report.plots.iter().filter_map(|plot| figure(plot, report)).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title>\n<style>\n{STYLE}\n</style>\n\
         <h1>{title}</h1>\n<p>{summary}</p>\n\
         <h2>Fleet</h2>\n<p>{note}</p>\n{fleet}\n\
         <h2>Models</h2>\n<p>{DEMAND_NOTE}</p>\n{demand}\n\
         <h2>Forecasts{ahead}</h2>\n\
         <p>The thin line is the recorded value. The blue line is the gated median forecast, and \
         the band spans its 20th to 90th percentile.</p>\n{plots}</html>\n",
        summary = summary(report),
        note = escape(&fleet_note(evaluation)),
        ahead = ahead.unwrap_or_default(),
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Each row has its cells, the length of its bar, and whether it is emphasised.
fn table(columns: &[&str], bar: &str, rows: &[(Vec<String>, f64, bool)]) -> String {
    let longest = rows.iter().map(|row| row.1).fold(f64::MIN_POSITIVE, f64::max);
    let rows = rows.iter().map(|(cells, length, chosen)| {
        format!(
            "<tr{}><td>{}<td class=\"bar\"><div style=\"width: {:.0}%\"></div>",
            if *chosen { " class=\"chosen\"" } else { "" },
            cells.join("<td>"),
            100.0 * length / longest
        )
    });
    let rows = rows.collect::<Vec<_>>().join("\n");
    format!("<table>\n<tr><th>{}<th>{bar}\n{rows}\n</table>", columns.join("<th>"))
}

fn figure(plot: &Plot, report: &Report) -> Option<String> {
    let points = &plot.points;
    points.iter().find_map(|(actual, _)| *actual)?;
    let top = points.iter().map(|(actual, forecast)| actual.unwrap_or(0.0).max(forecast.p90));
    let top = top.fold(0.0, f32::max);
    let at = |index: usize, value: f32| {
        let x = WIDTH * index as f32 / (points.len() - 1).max(1) as f32;
        format!("{x:.1},{:.1}", HEIGHT * (1.0 - value / top.max(f32::MIN_POSITIVE)))
    };
    let forecasts = || points.iter().map(|(_, forecast)| forecast).enumerate();
    let upper = forecasts().map(|(index, forecast)| at(index, forecast.p90));
    let lower = forecasts().rev().map(|(index, forecast)| at(index, forecast.p20));
    let band = upper.chain(lower).collect::<Vec<_>>().join(" ");
    let median: Vec<_> = forecasts().map(|(index, forecast)| at(index, forecast.p50)).collect();
    // A gap starts a new subpath, and `h0` makes an isolated sample visible.
    let actual = points.iter().enumerate().filter_map(|(index, (actual, _))| {
        let point = at(index, (*actual)?);
        let joined = index > 0 && points[index - 1].0.is_some();
        Some(if joined { format!("L{point}") } else { format!("M{point}h0") })
    });
    Some(format!(
        "<figure><figcaption><b>{}</b>: 0 to {top:.3e} over {} steps of {}</figcaption>\n\
         <svg viewBox=\"0 -2 {WIDTH} {}\" role=\"img\" aria-label=\"forecast and recorded value\">\
         <path class=\"band\" d=\"M{band}Z\"/><path class=\"median\" d=\"M{}\"/>\
         <path class=\"actual\" d=\"{}\"/></svg></figure>\n",
        escape(plot.name.trim()),
        points.len(),
        duration(&report.step_seconds),
        HEIGHT + 3.0,
        median.join(" "),
        actual.collect::<String>(),
    ))
}
