//! Prints tables in which each server's id is followed by its host, as in `s3 (node3)`.

use serde::Serialize;

use super::names::HostNames;
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes},
};

/// The columns that hold ids of servers. Others may hold the name of a volume, which can look like an id.
const SERVER_COLUMNS: [&str; 10] = [
    "ACTION", "DETAIL", "DEVICE", "FORMER", "FROM", "LEARNERS", "MEMBERS", "PRIMARY", "SERVER",
    "TO",
];

#[derive(Serialize)]
#[serde(transparent)]
struct WithHosts<'a, T> {
    item: &'a T,
    #[serde(skip)]
    names: &'a HostNames,
}

impl<T: Item> Item for WithHosts<'_, T> {
    const KIND: &'static str = T::KIND;
    const COLUMNS: &'static [&'static str] = T::COLUMNS;

    fn name(&self) -> String {
        self.item.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let annotate = |(column, cell): (&&str, String)| {
            if SERVER_COLUMNS.contains(column) { self.names.annotate(&cell) } else { cell }
        };
        T::COLUMNS.iter().zip(self.item.cells(sizes)).map(annotate).collect()
    }
}

impl Context {
    /// The host names for a table. The other formats keep bare ids, and so need no request.
    pub(crate) async fn table_hosts(&self) -> HostNames {
        if self.output.format == Format::Table {
            HostNames::known_to(&self.cluster).await
        } else {
            HostNames::default()
        }
    }

    /// Prints items that mention servers.
    pub(crate) async fn list_with_hosts<T: Item>(&self, items: &[T]) -> Result<(), Failure> {
        let names = &self.table_hosts().await;
        self.output.list(&items.iter().map(|item| WithHosts { item, names }).collect::<Vec<_>>())
    }

    /// Prints one item that mentions servers.
    pub(crate) async fn one_with_hosts<T: Item>(&self, item: &T) -> Result<(), Failure> {
        let names = &self.table_hosts().await;
        self.output.one(&WithHosts { item, names })
    }
}
