//! `tidewater tier heat`.

use serde::Serialize;
use tidewater_base::chart::draw_heat;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use super::{ClassBytes, TierBytes, prediction::PredictionView};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, item, line},
};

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
        return draw_heat(&map).iter().try_for_each(|row| line(row));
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

item! {
    "HeatMap" for MapView, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
}
