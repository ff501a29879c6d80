//! Adds a program's load, resource use and affinity score to `tidewater program show`.

use serde::Serialize;
use tidewater_proto::rpc;

use super::top::LoadView;
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes},
};

#[derive(Serialize)]
struct Profiled<T> {
    #[serde(flatten)]
    program: T,
    load: LoadView,
}

impl<T: Item> Item for Profiled<T> {
    const KIND: &'static str = T::KIND;
    const COLUMNS: &'static [&'static str] = LoadView::COLUMNS;

    fn name(&self) -> String {
        self.program.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        self.load.cells(sizes).into()
    }
}

/// Prints `program` with its present load. A table shows the load as a second block.
pub(crate) async fn show<T: Item>(context: &Context, program: T) -> Result<(), Failure> {
    let programs = context.cluster.get_load(rpc::LoadRequest::default()).await?.programs;
    let row = programs.into_iter().find(|row| row.name == program.name()).unwrap_or_default();
    if context.output.format == Format::Table {
        context.output.one(&program)?;
    }
    context.output.one(&Profiled { program, load: LoadView::new(&row) })
}
