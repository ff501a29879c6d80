//! `tidewater tier heat`.

use serde::Serialize;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use super::{ClassBytes, TierBytes, prediction::PredictionView};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes, line},
    units::ByteSize,
};

const ROW_CELLS: usize = 32;
/// From no recent access to the volume's hottest cell.
const SHADES: [char; 5] = ['·', '░', '▒', '▓', '█'];
const TIER_LETTERS: [char; 3] = ['N', 's', '.'];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume name
    volume: String,
    /// Most cells to divide the volume into
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=4096))]
    cells: u32,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let request = rpc::HeatMapRequest { volume: args.volume.clone(), cells: args.cells };
    let map = context.cluster.get_heat_map(request).await?;
    for server in &map.missing_servers {
        eprintln!("warning: s{server} has not reported, so the map may be incomplete");
    }
    if context.output.format == Format::Table {
        return draw(&map).iter().try_for_each(|row| line(row));
    }
    let cell_bytes = map.cell_chunks * CHUNK_BYTES;
    let cell = |cell: &rpc::HeatCell| CellView {
        offset: u64::from(cell.index) * cell_bytes,
        accesses: (cell.accesses * 10.0).round() / 10.0,
        tier_bytes: TierBytes::of(&cell.tier_chunks),
        class_bytes: ClassBytes::of(&cell.class_chunks),
    };
    context.output.one(&MapView {
        volume: args.volume,
        size_bytes: map.size_bytes,
        cell_bytes,
        complete: map.missing_servers.is_empty(),
        cells: map.cells.iter().map(cell).collect(),
        prediction: PredictionView::of(&map.summary.unwrap_or_default()),
    })
}

/// Draws heat and tiers side by side, followed by a legend.
pub(crate) fn draw(map: &rpc::HeatMap) -> Vec<String> {
    let cell_bytes = map.cell_chunks.max(1) * CHUNK_BYTES;
    let mut cells = vec![(' ', ' '); map.size_bytes.div_ceil(cell_bytes) as usize];
    let hottest = map.cells.iter().map(|cell| cell.accesses).fold(1.0, f64::max);
    for cell in &map.cells {
        let level = ((cell.accesses / hottest).sqrt() * 4.0).round() as usize;
        let tiers = cell.tier_chunks.iter().zip(TIER_LETTERS).filter(|(chunks, _)| **chunks > 0);
        let tier = tiers.max_by_key(|(chunks, _)| **chunks).map_or('m', |(_, letter)| letter);
        if let Some(drawn) = cells.get_mut(cell.index as usize) {
            *drawn = (SHADES[level.min(4)], tier);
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
        "cell: {}   heat: {shades} up to {hottest:.0} recent accesses",
        ByteSize(cell_bytes)
    ));
    rows.push("tier: N nvme, s ssd, . hdd, m not yet destaged   blank: no data".to_owned());
    rows
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MapView {
    volume: String,
    size_bytes: u64,
    cell_bytes: u64,
    complete: bool,
    cells: Vec<CellView>,
    prediction: PredictionView,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CellView {
    offset: u64,
    accesses: f64,
    tier_bytes: TierBytes,
    class_bytes: ClassBytes,
}

impl Item for MapView {
    const KIND: &'static str = "HeatMap";
    const COLUMNS: &'static [&'static str] = &["VOLUME"];

    fn name(&self) -> String {
        self.volume.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        vec![self.name()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let rows = draw(&map);
        assert_eq!(rows[1], format!("       0B  |{:32}| |{:32}|", "█ ·", "N ."));
        assert_eq!(rows[2], format!("    64MiB  |{:32}| |{:32}|", " ▒", " s"));
    }
}
