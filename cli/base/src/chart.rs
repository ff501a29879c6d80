//! Terminal charts of a load history with its forecast, and of a volume's heat.

use tidewater_proto::{geometry::CHUNK_BYTES, rpc, units::ByteSize};

const EIGHTHS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const ROW_CELLS: usize = 32;
/// From no recent access to the volume's hottest cell.
const SHADES: [char; 5] = ['·', '░', '▒', '▓', '█'];
/// The darkest shade of a cell by the hottest class among its chunks, so that a cold volume looks cold.
const SHADE_MAX_BY_CLASS: [usize; 3] = [4, 2, 1];
const TIER_LETTERS: [char; 3] = ['N', 's', '.'];

/// One column: a measured value, a forecast, or nothing.
#[derive(Clone, Copy, Debug, Default)]
struct Column {
    measured: Option<f32>,
    /// The median and the 90th percentile.
    forecast: Option<(f32, f32)>,
}

/// The columns of the history and of the forecast, each the maximum of `steps` steps.
fn columns(load: &rpc::VolumeForecast, steps: u64) -> (Vec<Column>, Vec<Column>) {
    let interval_ms = load.interval_ms.max(1);
    let now_ms = load.history.last().map_or(0, |point| point.time_ms);
    let mut past = Vec::new();
    for point in &load.history {
        let age = (now_ms.saturating_sub(point.time_ms) / interval_ms / steps) as usize;
        past.resize(past.len().max(age + 1), Column::default());
        past[age].measured = Some(past[age].measured.unwrap_or(0.0).max(point.value));
    }
    past.reverse();
    let future = load.forecast.chunks(steps as usize).map(|points| {
        let highest =
            |of: fn(&rpc::ForecastPoint) -> f32| points.iter().map(of).fold(0.0, f32::max);
        Column { measured: None, forecast: Some((highest(|p| p.p50), highest(|p| p.p90))) }
    });
    (past, future.collect())
}

/// Draws `height` rows with a scale on the left, and an axis that marks the present. Solid bars are measured load,
/// dark shade is the forecast median, and light shade reaches its 90th percentile. Up to `width` columns hold data.
pub fn draw(load: &rpc::VolumeForecast, width: usize, height: usize) -> Vec<String> {
    let steps = (load.history.len() + load.forecast.len()).div_ceil(width).max(1);
    let (mut past, future) = columns(load, steps as u64);
    past.drain(..past.len().saturating_sub(width.saturating_sub(future.len())));
    let all = || past.iter().chain(&future);
    let median = |column: &Column| column.measured.or(column.forecast.map(|band| band.0));
    let top = all().filter_map(median).fold(1.0, f32::max) * 1.1;
    let cell = |column: &Column, row: usize| {
        let fill = |value: f32| value / top * height as f32 - row as f32;
        match (column.measured, column.forecast) {
            (Some(value), _) => {
                let eighths = (fill(value) * 8.0).round().clamp(0.0, 8.0) as usize;
                EIGHTHS[eighths.max(usize::from(row == 0))]
            }
            (_, Some((p50, _))) if fill(p50) >= 0.5 || row == 0 => '▓',
            (_, Some((_, p90))) if fill(p90) >= 0.5 => '░',
            _ => ' ',
        }
    };
    let line = |row| {
        let label = if row + 1 == height { format!("{top:.0}") } else { String::new() };
        let cells: String = all().map(|column| cell(column, row)).collect();
        format!("{label:>7} │{}", cells.trim_end())
    };
    let axis = format!("{:>7} └{}┬{}", 0, "─".repeat(past.len()), "─".repeat(future.len()));
    let legend = format!("{:>1$} forecast", "now", 11 + past.len());
    (0..height).rev().map(line).chain([axis, legend]).collect()
}

/// Draws one bar for each value. Values of `top` and more fill the line's height.
pub fn sparkline(values: impl Iterator<Item = f32>, top: f32) -> String {
    values.map(|value| EIGHTHS[((value / top * 8.0).round() as usize).clamp(1, 8)]).collect()
}

/// Draws heat and tiers side by side, followed by a legend.
pub fn draw_heat(map: &rpc::HeatMap) -> Vec<String> {
    let cell_bytes = map.cell_chunks.max(1) * CHUNK_BYTES;
    let mut cells = vec![(' ', ' '); map.size_bytes.div_ceil(cell_bytes) as usize];
    let hottest = map.cells.iter().map(|cell| cell.accesses).fold(1.0, f64::max);
    for cell in &map.cells {
        let level = ((cell.accesses / hottest).sqrt() * 4.0).round() as usize;
        let class = cell.class_chunks.iter().position(|&chunks| chunks > 0);
        let darkest = class.and_then(|class| SHADE_MAX_BY_CLASS.get(class)).unwrap_or(&4);
        let tiers = cell.tier_chunks.iter().zip(TIER_LETTERS).filter(|(chunks, _)| **chunks > 0);
        let tier = tiers.max_by_key(|(chunks, _)| **chunks).map_or('m', |(_, letter)| letter);
        if let Some(drawn) = cells.get_mut(cell.index as usize) {
            *drawn = (SHADES[level.min(*darkest)], tier);
        }
    }
    let mut rows = vec![format!("{:>9}   {:ROW_CELLS$}   TIER", "OFFSET", "HEAT")];
    for (row, cells) in cells.chunks(ROW_CELLS).enumerate() {
        let (heat, tiers): (String, String) = cells.iter().copied().unzip();
        let offset = ByteSize((row * ROW_CELLS) as u64 * cell_bytes).to_string();
        rows.push(format!("{offset:>9}  |{heat:ROW_CELLS$}| |{tiers:ROW_CELLS$}|"));
    }
    let shades = String::from_iter(SHADES);
    rows.push(format!(
        "cell: {}   heat: {shades} up to {hottest:.0} recent accesses; cold data at most ░, warm ▒",
        ByteSize(cell_bytes)
    ));
    rows.push("tier: N nvme, s ssd, . hdd, m not yet destaged   blank: no data".to_owned());
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_shows_measurements_gaps_and_the_forecast_band() {
        let measured = |(time_ms, value)| rpc::LoadPoint { time_ms, value };
        let band = |(p50, p90)| rpc::ForecastPoint { p50, p90, ..Default::default() };
        let load = rpc::VolumeForecast {
            interval_ms: 10,
            history: [(10, 0.0), (20, 100.0), (40, 55.0)].map(measured).into(),
            forecast: [(50.0, 110.0), (100.0, 100.0), (0.0, f32::NAN)].map(band).into(),
            ..Default::default()
        };
        assert_eq!(draw(&load, 80, 2)[..2], ["    110 │ ▇  ░▓", "        │▁█ █▓▓▓"]);
        assert_eq!(draw(&rpc::VolumeForecast::default(), 80, 2).len(), 4);
    }

    #[test]
    fn a_sparkline_clamps_its_bars() {
        assert_eq!(sparkline([0.0, 20.0, 40.0, 99.0, f32::NAN].into_iter(), 40.0), "▁▄██▁");
    }

    #[test]
    fn the_map_shows_heat_and_the_majority_tier_of_each_cell() {
        let cell = |index, accesses, tiers: [u64; 3]| rpc::HeatCell {
            index,
            accesses,
            tier_chunks: tiers.into(),
            class_chunks: Vec::new(),
        };
        let cells =
            vec![cell(0, 100.0, [2, 0, 0]), cell(2, 0.0, [0, 0, 2]), cell(33, 25.0, [0, 1, 0])];
        let map =
            rpc::HeatMap { size_bytes: 68 << 20, cell_chunks: 2, cells, ..Default::default() };
        let rows = draw_heat(&map);
        assert_eq!(rows[1], format!("       0B  |{:32}| |{:32}|", "█ ·", "N ."));
        assert_eq!(rows[2], format!("    64MiB  |{:32}| |{:32}|", " ▒", " s"));
    }

    #[test]
    fn only_hot_chunks_get_the_darkest_shades() {
        let cell = |(index, classes): (u32, [u64; 3])| rpc::HeatCell {
            index,
            accesses: 2.0,
            tier_chunks: vec![0, 0, 1],
            class_chunks: classes.into(),
        };
        let cells = (0..).zip([[0, 0, 1], [0, 1, 0], [1, 0, 0]]).map(cell).collect();
        let map = rpc::HeatMap { size_bytes: 3 << 20, cell_chunks: 1, cells, ..Default::default() };
        assert!(draw_heat(&map)[1].contains("|░▒█ "));
    }
}
