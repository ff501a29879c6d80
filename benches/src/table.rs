//! Prints Markdown tables line by line, so that a run that fails still shows its earlier results.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt::Display;

/// A column's alignment and title.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column<'a> {
    Left(&'a str),
    Right(&'a str),
}

/// The columns of most feature benchmarks.
pub(crate) const RESULTS: [Column<'_>; 3] =
    [Column::Left("measurement"), Column::Right("result"), Column::Right("target")];

/// The titles and the rule below them, without a final newline.
pub(crate) fn header(columns: &[Column<'_>]) -> String {
    let cells = columns.iter().map(|column| match *column {
        Column::Left(title) => (title, "---"),
        Column::Right(title) => (title, "--:"),
    });
    let (titles, rules): (Vec<_>, Vec<_>) = cells.unzip();
    format!("{}\n{}", line(&titles), line(&rules))
}

/// One row, without a final newline.
pub(crate) fn line(cells: &[impl Display]) -> String {
    cells.iter().map(ToString::to_string).fold("|".to_owned(), |line, cell| {
        if cell.is_empty() { line + " |" } else { format!("{line} {cell} |") }
    })
}

/// A [`line`] from cells of different types.
macro_rules! row {
    ($($cell:expr),+ $(,)?) => {
        $crate::table::line(&[$(&$cell as &dyn ::std::fmt::Display),+])
    };
}

/// Prints a [`row`] to standard output.
macro_rules! print_row {
    ($($cell:expr),+ $(,)?) => {
        println!("{}", $crate::table::row![$($cell),+])
    };
}

pub(crate) use {print_row, row};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_aligns_columns_and_rows_keep_empty_cells() {
        assert_eq!(header(&RESULTS), "| measurement | result | target |\n| --- | --: | --: |");
        assert_eq!(row!["moves", 3, ""], "| moves | 3 | |");
    }
}
