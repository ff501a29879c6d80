//! Reads block traces: Tidewater's CSV, MSR Cambridge CSV, and fio's iolog versions 2 and 3, plain or gzipped.

mod numbers;

use std::{
    collections::{BTreeMap, HashSet},
    io::{self, Cursor, Read},
};

use tidewater_meta::predict::replay::{
    ReadError,
    text::{self, Row, Rows, SEPARATORS, quoted},
};
pub use tidewater_replay::Request;

use self::numbers::Column;

/// Bytes examined to recognise the format.
const PREFIX_BYTES: u64 = 64 << 10;
/// Maximum non-blank lines at the start of a trace that are examined to recognise its format.
const TITLE_LINES_MAX: usize = 50;
/// Limits that keep a replay below 2 GiB of memory. A request counts once for each 1 MiB chunk that it touches.
const MIB_MAX: u64 = 512;
const ACCESSES_MAX: u64 = 10_000_000;
/// Maximum number of distinct 1 GiB segments in which requests start.
const SEGMENTS_MAX: usize = 1 << 20;
const VOLUMES_MAX: usize = 65_536;
const REQUEST_BYTES_MAX: u64 = 1 << 30;
const OFFSET_MAX: u64 = 1 << 60;
/// An iolog of version 2 has no timestamps, so its requests are spaced this far apart, plus any waits.
const IOLOG_GAP_US: u64 = 1_000;
const COLUMNS: [&str; 5] = ["timestamp_us", "volume", "op", "offset_bytes", "length_bytes"];

/// Why a trace cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TraceError {
    /// Reading or decompressing failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A line is malformed or exceeds a limit.
    #[error("line {line}: {problem}")]
    Line {
        /// The line number, from 1.
        line: u64,
        /// What is wrong with it.
        problem: String,
    },
    /// Holds the column and the text of a number that has probably lost digits.
    #[error("{0} appears to be rounded; save the trace with all digits of its numbers")]
    Rounded(String),
    /// The trace has no reads or writes.
    #[error("the trace contains no reads or writes")]
    Empty,
}

impl From<ReadError> for TraceError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Invalid { line, cause } => Self::Line { line, problem: cause },
            ReadError::Io(error) => Self::Io(error),
            other => Self::Io(io::Error::other(other)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Csv(u8, Layout),
    Iolog { has_times: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// The positions of [`COLUMNS`].
    Tidewater([Option<usize>; 5]),
    Msr,
}

fn direction(op: &str) -> Option<bool> {
    let is = |names: [&str; 2]| names.iter().any(|name| op.eq_ignore_ascii_case(name));
    is(["r", "read"]).then_some(true).or(is(["w", "write"]).then_some(false))
}

/// Returns the layout of which `row` is the header.
fn header(row: &Row) -> Option<Layout> {
    let is = |cell: &str, name: &str| {
        cell.bytes().map(|b| if b == b' ' { b'_' } else { b.to_ascii_lowercase() }).eq(name.bytes())
    };
    let column = |name: &str| row.cells().position(|cell| is(cell, name));
    if column("offset_bytes").is_some() {
        return Some(Layout::Tidewater(COLUMNS.map(column)));
    }
    (is(row.cell(3), "type") && is(row.cell(4), "offset")).then_some(Layout::Msr)
}

/// Whether a row holds a header, units, totals or a comment.
fn is_annotation(row: &Row) -> bool {
    let has_digit = |cell: &str| cell.contains(|c: char| c.is_ascii_digit());
    let first = row.cell(0);
    !row.cells().any(has_digit) || first.starts_with("# ") || first.eq_ignore_ascii_case("total")
}

fn recognise(line: &str) -> Option<Format> {
    match line {
        "fio version 2 iolog" => Some(Format::Iolog { has_times: false }),
        "fio version 3 iolog" => Some(Format::Iolog { has_times: true }),
        _ => SEPARATORS.into_iter().find_map(|separator| {
            let row = Row::parse(line, separator)?;
            let is_msr = direction(row.cell(3)).is_some()
                && [0, 2, 4, 5].iter().all(|&column| numbers::parse(row.cell(column)).is_some());
            Some(Format::Csv(separator, header(&row).or(is_msr.then_some(Layout::Msr))?))
        }),
    }
}

/// Returns the format, and the number and offset of the line that shows it.
fn find_format(text: &str) -> Option<(Format, u64, usize)> {
    let mut lines = text::lines(text).map_while(Result::ok).take(TITLE_LINES_MAX);
    lines.find_map(|(line, start, content)| Some((recognise(content)?, line, start)))
}

/// Returns whether `input` starts like a block trace, and a reader of the whole input.
pub fn sniff(mut input: impl Read) -> io::Result<(bool, impl Read)> {
    let mut prefix = Vec::new();
    let mut plain = Vec::new();
    input.by_ref().take(PREFIX_BYTES).read_to_end(&mut prefix)?;
    // The prefix may end in the middle of a gzip stream. The full read reports real errors.
    drop(text::decompressed(&prefix[..])?.take(PREFIX_BYTES).read_to_end(&mut plain));
    // The prefix may also end within a character. Drop that character, or the text would not be decoded as UTF-8.
    if let Some(error) = str::from_utf8(&plain).err().filter(|error| error.error_len().is_none()) {
        plain.truncate(error.valid_up_to());
    }
    Ok((find_format(&text::decode(plain)).is_some(), Cursor::new(prefix).chain(input)))
}

/// Reads a trace. The requests are in time order, starting at 0.
pub fn read(input: impl Read) -> Result<Vec<Request>, TraceError> {
    let mut requests = parse(&text::read(input, MIB_MAX)?)?;
    requests.sort_by_key(|request| request.time_us);
    let start_us = requests.first().ok_or(TraceError::Empty)?.time_us;
    for request in &mut requests {
        request.time_us -= start_us;
    }
    Ok(requests)
}

fn parse(text: &str) -> Result<Vec<Request>, TraceError> {
    let at = |line| move |problem| TraceError::Line { line, problem };
    let unknown = || at(1)("this is not a known block trace format".to_owned());
    let (format, first_line, start) = find_format(text).ok_or_else(unknown)?;
    let mut parser = Parser::default();
    // Allocate the list once, because growing it while the text is in memory would exceed the memory bound.
    let most = (text.matches('\n').count() + 1).min(ACCESSES_MAX as usize);
    parser.requests.try_reserve_exact(most).map_err(io::Error::from)?;
    match format {
        Format::Csv(separator, layout) => {
            let mut rows = Rows::new(&text[start..], separator, first_line);
            while let Some(row) = rows.advance()? {
                if let Some(problem) = parser.row(row, layout).err().filter(|_| !is_annotation(row))
                {
                    return Err(at(row.line())(problem));
                }
            }
        }
        Format::Iolog { has_times } => {
            for found in text::lines(text) {
                let (line, _, content) = found?;
                // If several fio jobs share a log, each of them writes the header line.
                if line > first_line && !content.starts_with("fio version ") {
                    parser.iolog(content, has_times).map_err(at(line))?;
                }
            }
        }
    }
    let Parser { requests, times, offsets, lengths, .. } = parser;
    let rounded = [times, offsets, lengths].into_iter().find_map(Column::rounded);
    rounded.map_or(Ok(requests), |cell| Err(TraceError::Rounded(cell)))
}

#[derive(Default)]
struct Parser {
    requests: Vec<Request>,
    volumes: BTreeMap<String, u32>,
    segments: HashSet<(u32, u64)>,
    accesses: u64,
    /// The clock of an iolog without timestamps.
    now_us: u64,
    times: Column,
    offsets: Column,
    lengths: Column,
}

impl Parser {
    fn row(&mut self, row: &Row, layout: Layout) -> Result<(), String> {
        match layout {
            Layout::Tidewater(positions) => {
                let field = |column: usize| {
                    let found = positions[column].filter(|&at| at < row.width());
                    let found = found.map(|at| row.cell(at));
                    found.ok_or_else(|| format!("column {} is missing", COLUMNS[column]))
                };
                let time_us = self.times.read("time", field(0)?)?;
                self.push(time_us, field(1)?, [field(2)?, field(3)?, field(4)?])
            }
            Layout::Msr if row.width() < 6 => {
                Err("expected time, host, disk, type, offset and size".to_owned())
            }
            Layout::Msr => {
                let [time, host, disk, op, offset, length] =
                    [0, 1, 2, 3, 4, 5].map(|c| row.cell(c));
                // MSR timestamps are Windows file times, in units of 100 ns.
                let time_us = self.times.read("time", time)? / 10;
                self.push(time_us, &format!("{host},{disk}"), [op, offset, length])
            }
        }
    }

    fn iolog(&mut self, line: &str, has_times: bool) -> Result<(), String> {
        let mut words: Vec<_> = line.split_whitespace().collect();
        if has_times {
            self.now_us = self.times.read("time", words.remove(0))?;
        }
        match words[..] {
            [_, .., "add" | "open" | "close" | "unlink"]
            | [_, .., "sync" | "datasync" | "sync_file_range" | "trim", _, _] => Ok(()),
            [_, .., "wait", micros, _] | [_, .., "wait", micros] => {
                self.now_us = self.now_us.saturating_add(self.times.read("wait", micros)?);
                Ok(())
            }
            [ref file @ .., op, offset, length] if !file.is_empty() => {
                let time_us = self.now_us;
                self.now_us = time_us.saturating_add(IOLOG_GAP_US);
                self.push(time_us, &file.join(" "), [op, offset, length])
            }
            _ => Err("expected a file, an action, an offset and a length".to_owned()),
        }
    }

    fn push(
        &mut self,
        time_us: u64,
        name: &str,
        [op, offset, length]: [&str; 3],
    ) -> Result<(), String> {
        let is_read =
            direction(op).ok_or_else(|| format!("{} is neither a read nor a write", quoted(op)))?;
        let offset = self.offsets.read("offset", offset)?;
        let bytes = self.lengths.read("length", length)?;
        if offset > OFFSET_MAX || bytes > REQUEST_BYTES_MAX {
            return Err("the offset exceeds 1 EiB or the length exceeds 1 GiB".to_owned());
        }
        if bytes == 0 {
            return Ok(());
        }
        self.accesses += (offset + bytes).div_ceil(1 << 20) - (offset >> 20);
        let next = self.volumes.len() as u32;
        let volume = self.volumes.get(name).copied().unwrap_or(next);
        if volume == next {
            self.volumes.insert(name.to_owned(), next);
        }
        self.segments.insert((volume, offset >> 30));
        if self.accesses > ACCESSES_MAX
            || self.segments.len() > SEGMENTS_MAX
            || self.volumes.len() > VOLUMES_MAX
        {
            return Err(format!(
                "the trace exceeds {ACCESSES_MAX} chunk accesses, {SEGMENTS_MAX} segments of 1 GiB or {VOLUMES_MAX} volumes; replay a part of it"
            ));
        }
        self.requests.push(Request { time_us, offset, bytes: bytes as u32, volume, is_read });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    const SAME: [&str; 8] = [
        "\u{feff}A title\r\nvolume;op;timestamp_us;offset_bytes;length_bytes\r\n\"a;1\";R;5;4096.0;512\r\n;;us;bytes;bytes\r\n\"a;2\";W;3005;0;8192",
        "timestamp_us,program,volume,op,offset_bytes,length_bytes\n5,p,a,R,4096,512\n3005,p,b,W,0,8192\n",
        "128166372000000000,web,0,Read,4096,512,9\r\n128166372000030000,web,1,Write,0,8192,9\r\n",
        "Timestamp,Hostname,DiskNumber,Type,Offset,Size,ResponseTime\n0,a,0,Read,4096,512,9\n30000,b,0,Write,0,8192,9",
        "fio version 2 iolog\n/a add\n/a open\n/a read 4096 512\n/a wait 2000 0\n/a b write 0 8192\n/a close\n",
        "fio version 3 iolog\n1 /a add\n10 /a read 4096 512\n20 /a sync 0 0\n30 /a sync_file_range 0 0\n3010 /b write 0 8192\n",
        "timestamp_us,volume,op,offset_bytes,length_bytes\n0E+00,a,R,4.096E+03,5.12E+02\n3e3,b,W,0E+00,8.192E+03\n",
        "1.28166372000000001E+17,web,0E+00,Read,4.096E+03,512,9\n1.28166372000030001E+17,web,1E+00,Write,0E+00,8192,9",
    ];

    #[test]
    fn every_format_yields_the_same_requests_plain_or_gzipped() {
        let expected = [
            Request { time_us: 0, offset: 4096, bytes: 512, volume: 0, is_read: true },
            Request { time_us: 3000, offset: 0, bytes: 8192, volume: 1, is_read: false },
        ];
        for text in SAME {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(text.as_bytes()).unwrap();
            for bytes in [text.into(), gzip.finish().unwrap()] {
                let (is_block, input) = sniff(&bytes[..]).unwrap();
                assert!(is_block, "{text}");
                assert_eq!(read(input).unwrap(), expected, "{text}");
            }
        }
        assert!(!sniff(&b"timestamp_s,program,metric,value\n0,a,b,1\n"[..]).unwrap().0);
    }

    #[test]
    fn errors_name_the_line() {
        for (line, problem) in [
            ("9,p,a,X,0,1", "line 4: \"X\" is neither"),
            ("9,p,a,R,-1,1", "line 4: offset \"-1\""),
            ("9,p,a,R,18446744073709551615,1", "line 4: the offset exceeds"),
            (&"x".repeat(2 << 20), "line 4: the row exceeds 1 MiB"),
            ("#DIV/0!,p,a,R,0,1", "line 4: time"),
            ("9,p,a,R,1.23457E+11,1", "offset \"1.23457E+11\" appears to be rounded"),
            ("9,p,a", "line 4: column op is missing"),
        ] {
            let error = read(format!("{}{line}", SAME[1]).as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(problem), "{error}");
        }
        assert!(matches!(read(&b"fio version 2 iolog\n"[..]), Err(TraceError::Empty)));
    }

    #[test]
    fn damaged_input_is_refused_or_yields_valid_requests() {
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..5_000 {
            let mut bytes = SAME[round % SAME.len()].as_bytes().to_vec();
            for _ in 0..3 {
                let at = random.random_range(0..bytes.len());
                bytes[at] = b"09, \n-R\xff"[random.random_range(0..8)];
            }
            let Ok(requests) = read(&bytes[..]) else { continue };
            assert!(
                requests.is_sorted_by_key(|r| r.time_us) && requests.iter().all(|r| r.bytes > 0)
            );
        }
    }
}
