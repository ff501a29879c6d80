//! How results are printed: a table for people, JSON for programs, names for pipes.

use std::{cell::RefCell, io::Write};

use clap::ValueEnum;
use comfy_table::Table;
use serde::Serialize;
use tidewater_proto::shell;

use crate::{failure::Failure, units::ByteSize};

/// Version of the JSON contract: within it fields are only added.
const API_VERSION: &str = "tidewater/v1";

/// Value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// One name per line
    Name,
}

impl Format {
    /// Whether errors are JSON too.
    pub(crate) fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::Jsonl)
    }
}

/// A command result that can be printed in every output format.
pub(crate) trait Item: Serialize {
    /// The JSON `kind` field. Lists append "List".
    const KIND: &'static str;
    /// Headings of its table.
    const COLUMNS: &'static [&'static str];
    /// Identifier printed by `-o name`.
    fn name(&self) -> String;
    /// Table cells, in the order of `COLUMNS`.
    fn cells(&self, sizes: Sizes) -> Vec<String>;
}

/// Implements [`Item`] from a list that has each heading beside its cell. A name or a cell is any `Display` value.
/// An item that builds its cells in another way, as from those of another item, implements the trait directly.
macro_rules! item {
    (
        $kind:literal for $type:ty, |$this:ident, $sizes:pat_param|
        name: $name:expr;
        $(let $binding:pat = $value:expr;)*
        $($heading:literal => $cell:expr,)+
    ) => {
        impl $crate::output::Item for $type {
            const KIND: &'static str = $kind;
            const COLUMNS: &'static [&'static str] = &[$($heading),+];

            fn name(&$this) -> String {
                ToString::to_string(&$name)
            }

            fn cells(&$this, $sizes: $crate::output::Sizes) -> Vec<String> {
                $(let $binding = $value;)*
                vec![$(ToString::to_string(&$cell)),+]
            }
        }
    };
}
pub(crate) use item;

/// A table cell that is a dash if `value` is absent or empty.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    let text = value.map(|value| value.to_string()).filter(|text| !text.is_empty());
    text.unwrap_or_else(|| "-".to_owned())
}

/// Server ids as a table cell, such as "s1,s4".
pub(crate) fn servers(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("s{id}")).collect::<Vec<_>>().join(",")
}

/// Values separated by commas, for a field of a log line.
pub(crate) fn joined(values: &[impl ToString]) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// How tables show sizes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    exact: bool,
}

impl Sizes {
    pub(crate) fn show(self, bytes: u64) -> String {
        if self.exact { bytes.to_string() } else { ByteSize(bytes).to_string() }
    }
}

/// Prints results to standard output in the selected format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
    pub(crate) headers: bool,
    pub(crate) exact: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a, T> {
    api_version: &'static str,
    kind: &'a str,
    #[serde(flatten)]
    content: T,
}

#[derive(Serialize)]
struct List<'a, T> {
    items: &'a [T],
    #[serde(rename = "nextPageToken", skip_serializing_if = "str::is_empty")]
    next_page_token: &'a str,
}

/// The result of a command that has no object to show.
#[derive(Serialize)]
struct Done {
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
}

impl Output {
    pub(crate) fn sizes(self) -> Sizes {
        Sizes { exact: self.exact }
    }

    /// Prints any number of items.
    pub(crate) fn list<T: Item>(self, items: &[T]) -> Result<(), Failure> {
        self.page(items, "")
    }

    /// Prints one page of a list. The token is empty on the last page.
    pub(crate) fn page<T: Item>(self, items: &[T], next_page_token: &str) -> Result<(), Failure> {
        if self.format != Format::Json && !next_page_token.is_empty() {
            let token = escaped(&shell::quoted(next_page_token));
            eprintln!("note: more follow; continue with --page-token {token}");
        }
        match self.format {
            Format::Table => self.table(items),
            Format::Json => document(&format!("{}List", T::KIND), List { items, next_page_token }),
            Format::Jsonl => items.iter().try_for_each(|item| line(&compact(item)?)),
            Format::Name => items.iter().try_for_each(|item| line(&item.name())),
        }
    }

    /// Prints a blank line and a further table, unless it is empty. The other formats have the items in the main result.
    pub(crate) fn section<T: Item>(self, items: &[T]) -> Result<(), Failure> {
        if self.format != Format::Table || items.is_empty() {
            return Ok(());
        }
        line("")?;
        self.table(items)
    }

    /// Prints one item. The table format uses one line per field.
    pub(crate) fn one<T: Item>(self, item: &T) -> Result<(), Failure> {
        match self.format {
            Format::Table => {
                let cells = self.cells(item);
                let width = T::COLUMNS.iter().map(|c| c.len()).max().unwrap_or(0);
                T::COLUMNS.iter().zip(cells).try_for_each(|(column, cell)| {
                    line(&format!("{:width$}  {cell}", column.to_lowercase()))
                })
            }
            Format::Json => document(T::KIND, item),
            Format::Jsonl => line(&compact(item)?),
            Format::Name => line(&item.name()),
        }
    }

    /// Reports success for a command with no result. Only the JSON formats print anything.
    pub(crate) fn done(self) -> Result<(), Failure> {
        self.conclude(&Done { changed: None })
    }

    /// Like [`done`](Self::done), for a command that can be repeated.
    pub(crate) fn done_with(self, changed: bool) -> Result<(), Failure> {
        self.conclude(&Done { changed: Some(changed) })
    }

    fn conclude(self, done: &Done) -> Result<(), Failure> {
        match self.format {
            Format::Table | Format::Name => Ok(()),
            Format::Json => document("Done", done),
            Format::Jsonl => line(&compact(done)?),
        }
    }

    fn cells(self, item: &impl Item) -> Vec<String> {
        item.cells(self.sizes()).iter().map(|cell| escaped(cell)).collect()
    }

    fn table<T: Item>(self, items: &[T]) -> Result<(), Failure> {
        let mut table = Table::new();
        table.load_style(comfy_table::presets::NOTHING);
        if self.headers {
            table.set_header(T::COLUMNS);
        }
        table.add_rows(items.iter().map(|item| self.cells(item)));
        for row in table.lines() {
            line(row.trim())?;
        }
        Ok(())
    }
}

/// Escapes the characters with which text could move the cursor, or reorder or break its line.
pub(crate) fn escaped(text: &str) -> String {
    let is_unsafe =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let escape = |c: char| if is_unsafe(c) { c.escape_default().collect() } else { c.to_string() };
    if text.contains(is_unsafe) { text.chars().map(escape).collect() } else { text.to_owned() }
}

fn document(kind: &str, content: impl Serialize) -> Result<(), Failure> {
    let document = Document { api_version: API_VERSION, kind, content };
    line(&serde_json::to_string_pretty(&document).map_err(anyhow::Error::from)?)
}

fn compact<T: Serialize>(value: &T) -> Result<String, Failure> {
    Ok(serde_json::to_string(value).map_err(anyhow::Error::from)?)
}

thread_local! {
    /// Receives this thread's output in place of standard output while [`capture`] runs.
    static CAPTURED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `command` and returns its result with everything that it printed on this thread.
pub(crate) fn capture<T>(command: impl FnOnce() -> T) -> (T, String) {
    CAPTURED.set(Some(String::new()));
    (command(), CAPTURED.take().unwrap_or_default())
}

/// Prints a line. A reader that has left (a closed pipe) ends the process quietly, as `head` expects.
pub(crate) fn line(text: &str) -> Result<(), Failure> {
    if CAPTURED.with_borrow_mut(|out| out.as_mut().map(|out| out.extend([text, "\n"]))).is_some() {
        return Ok(());
    }
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{text}") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => Ok(other.map_err(anyhow::Error::from)?),
    }
}

/// Unix milliseconds as RFC 3339.
pub(crate) fn time(unix_ms: u64) -> String {
    let shown =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    shown.map_or_else(|| "-".to_owned(), |time| time.to_string())
}
