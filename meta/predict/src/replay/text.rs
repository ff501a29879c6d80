//! Bounded reading of text and CSV rows, for series and for block traces.

use std::io::{self, Read};

use csv::{ReaderBuilder, StringRecord};
use encoding_rs::WINDOWS_1252;
use flate2::read::MultiGzDecoder;

use super::input::{ReadError, invalid};

/// The separators that a CSV file may use.
pub const SEPARATORS: [u8; 4] = *b",;\t|";
/// Limits the memory of one row, which an unclosed quote would extend to the end of the file.
const ROW_BYTES_MAX: usize = 1 << 20;
/// Input of at least this size gets a single buffer as large as the size limit.
const SMALL_BYTES: u64 = 16 << 20;
const ROWS_MAX: u64 = 20_000_000;
const ROW_TOO_LONG: &str =
    "the row exceeds 1 MiB; look for an unclosed quote or a run of blank lines";

/// Returns `input`, decompressed if it is gzipped.
pub fn decompressed<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.by_ref().take(2).read_to_end(&mut magic)?;
    let is_gzip = magic == [0x1f, 0x8b];
    let input = io::Cursor::new(magic).chain(input);
    Ok(if is_gzip { Box::new(MultiGzDecoder::new(input)) } else { Box::new(input) })
}

/// Decompresses and [decodes](decode) the input, which may have `mib_max` MiB after decompression.
pub fn read(input: impl Read, mib_max: u64) -> Result<String, ReadError> {
    let mut bytes = Vec::new();
    let bytes_max = mib_max << 20;
    let mut input = decompressed(input)?.take(bytes_max + 1);
    if input.by_ref().take(SMALL_BYTES).read_to_end(&mut bytes)? as u64 == SMALL_BYTES {
        // Reserve the whole size limit at once: a growing buffer could briefly need three times as much.
        // Reserved pages take no memory until they are written.
        bytes.try_reserve_exact(input.limit() as usize + 1).map_err(io::Error::from)?;
        input.read_to_end(&mut bytes)?;
    }
    if bytes.len() as u64 > bytes_max {
        let line = bytes.iter().map(|&byte| u64::from(byte == b'\n')).sum::<u64>() + 1;
        let cause = format!("the input exceeds {mib_max} MiB uncompressed; split the file");
        return Err(invalid(line, cause));
    }
    Ok(decode(bytes))
}

/// Decodes UTF-8, UTF-16 with a byte order mark, or Latin-1, and converts line endings to LF.
pub fn decode(bytes: Vec<u8>) -> String {
    let mut text = String::from_utf8(bytes).unwrap_or_else(|error| {
        // Windows-1252 extends Latin-1 and maps each byte to a different character, so names stay distinct. A byte order
        // mark overrides it. The mark of UTF-8 is removed, because that decoder would replace the invalid bytes.
        let bytes = error.as_bytes();
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        WINDOWS_1252.decode(bytes).0.into_owned()
    });
    if text.contains('\u{feff}') {
        text.retain(|c| c != '\u{feff}');
    }
    // The decoder reserves up to three times the size of its input.
    text.shrink_to_fit();
    normalize_line_endings(text)
}

/// Converts CRLF and CR to LF in place, because a trace may have hundreds of MiB.
fn normalize_line_endings(text: String) -> String {
    let mut bytes = text.into_bytes();
    if bytes.contains(&b'\r') {
        let mut follows_return = false;
        bytes.retain_mut(|byte| {
            let is_second =
                std::mem::replace(&mut follows_return, *byte == b'\r') && *byte == b'\n';
            if follows_return {
                *byte = b'\n';
            }
            !is_second
        });
    }
    String::from_utf8(bytes).expect("only ASCII bytes have changed")
}

/// Returns the lines that are not blank, trimmed, with their numbers and their offsets in `text`.
pub fn lines(text: &str) -> impl Iterator<Item = Result<(u64, usize, &str), ReadError>> {
    let mut end = 0;
    let mut filled_end = 0;
    text.split_inclusive('\n').zip(1..).filter_map(move |(content, line)| {
        let start = end;
        end += content.len();
        if end - filled_end > ROW_BYTES_MAX {
            return Some(Err(invalid(line, ROW_TOO_LONG)));
        } else if line > ROWS_MAX {
            return Some(Err(too_many_rows(line)));
        }
        let content = content.trim();
        (!content.is_empty()).then(|| {
            filled_end = end;
            Ok((line, start, content))
        })
    })
}

fn too_many_rows(line: u64) -> ReadError {
    invalid(line, format!("the input has more than {ROWS_MAX} rows; split the file"))
}

/// Quotes a cell for a message, shortened and with control characters escaped.
pub fn quoted(cell: &str) -> String {
    format!("{:?}", cell.chars().take(40).collect::<String>())
}

/// A row of a CSV file.
#[derive(Clone, Debug, Default)]
pub struct Row {
    record: StringRecord,
    line: u64,
}

impl Row {
    /// Parses a single line.
    pub fn parse(line: &str, separator: u8) -> Option<Self> {
        Rows::new(line, separator, 1).advance().ok()?.cloned()
    }

    /// The number of the line on which the row starts.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// The number of cells.
    pub fn width(&self) -> usize {
        self.record.len()
    }

    /// A trimmed cell, which is empty beyond the end of the row.
    pub fn cell(&self, column: usize) -> &str {
        self.record.get(column).map_or("", trimmed)
    }

    /// All cells, trimmed.
    pub fn cells(&self) -> impl Iterator<Item = &str> {
        self.record.iter().map(trimmed)
    }
}

/// Trims a cell and removes its quotes, which the parser keeps if a space precedes them.
fn trimmed(cell: &str) -> &str {
    let cell = cell.trim();
    cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell)
}

/// The rows of a CSV text, without the empty ones.
#[derive(Debug)]
pub struct Rows<'a> {
    text: &'a str,
    reader: csv::Reader<io::Take<&'a [u8]>>,
    first_line: u64,
    row: Row,
}

impl<'a> Rows<'a> {
    /// Starts reading `text`, whose first line has the number `first_line`.
    pub fn new(text: &'a str, separator: u8, first_line: u64) -> Self {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(separator).has_headers(false).flexible(true);
        let reader = builder.from_reader(Read::take(text.as_bytes(), 0));
        Self { text, reader, first_line, row: Row::default() }
    }

    /// Returns the next row, or `None` at the end.
    pub fn advance(&mut self) -> Result<Option<&Row>, ReadError> {
        loop {
            // The parser's position is before any blank lines that precede the row, so count those lines too.
            let position = self.reader.position();
            let rest = self.text.as_bytes().iter().skip(position.byte() as usize);
            let blank = rest.take(ROW_BYTES_MAX).take_while(|&&byte| byte == b'\n').count();
            let line = self.first_line + position.line() - 1 + blank as u64;
            self.reader.get_mut().set_limit(ROW_BYTES_MAX as u64);
            let found = self.reader.read_record(&mut self.row.record);
            if self.reader.get_ref().limit() == 0 {
                return Err(invalid(line, ROW_TOO_LONG));
            } else if !found.map_err(io::Error::from)? {
                return Ok(None);
            } else if line > ROWS_MAX {
                return Err(too_many_rows(line));
            } else if self.row.cells().any(|cell| !cell.is_empty()) {
                self.row.line = line;
                return Ok(Some(&self.row));
            }
        }
    }
}
