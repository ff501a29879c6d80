//! Reads block traces: Tidewater's CSV, MSR Cambridge CSV, and fio's iolog versions 2 and 3, plain or gzipped.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Cursor, Read},
};

use flate2::read::MultiGzDecoder;
pub use tidewater_chunkserver::tiering::replay::Request;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Bytes examined to recognise the format.
const PREFIX_BYTES: u64 = 64 << 10;
const LINE_BYTES_MAX: u64 = 8 << 10;
/// Limits on the input. A request counts once for each 1 MiB chunk that it touches.
const LINES_MAX: u64 = 100_000_000;
const ACCESSES_MAX: u64 = 30_000_000;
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
    /// The trace has no reads or writes.
    #[error("the trace contains no reads or writes")]
    Empty,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// The positions of [`COLUMNS`].
    Tidewater([Option<usize>; 5]),
    Msr {
        has_header: bool,
    },
    Iolog {
        has_times: bool,
    },
}

fn fields(line: &str) -> Vec<&str> {
    line.split(',').map(|field| field.trim().trim_matches('"')).collect()
}

fn direction(op: &str) -> Option<bool> {
    let is = |names: [&str; 2]| names.iter().any(|name| op.eq_ignore_ascii_case(name));
    is(["r", "read"]).then_some(true).or(is(["w", "write"]).then_some(false))
}

fn recognise(line: &str) -> Option<Format> {
    let line = line.trim_start_matches('\u{feff}').trim();
    let fields = fields(line);
    let column = |name: &str| fields.iter().position(|field| field.eq_ignore_ascii_case(name));
    match line {
        "fio version 2 iolog" => Some(Format::Iolog { has_times: false }),
        "fio version 3 iolog" => Some(Format::Iolog { has_times: true }),
        _ if column("offset_bytes").is_some() => Some(Format::Tidewater(COLUMNS.map(column))),
        _ if fields.len() < 6 => None,
        _ if column("type") == Some(3) && column("offset") == Some(4) => {
            Some(Format::Msr { has_header: true })
        }
        _ => (direction(fields[3]).is_some() && fields[4].parse::<u64>().is_ok())
            .then_some(Format::Msr { has_header: false }),
    }
}

/// Returns whether `input` starts like a block trace, and a reader of the whole input.
pub fn sniff(mut input: impl Read) -> io::Result<(bool, impl Read)> {
    let mut prefix = Vec::new();
    input.by_ref().take(PREFIX_BYTES).read_to_end(&mut prefix)?;
    let mut text = Vec::new();
    if prefix.starts_with(&GZIP_MAGIC) {
        // The prefix may end in the middle of the stream. The full read reports real errors.
        drop(MultiGzDecoder::new(&prefix[..]).take(LINE_BYTES_MAX).read_to_end(&mut text));
    } else {
        text.clone_from(&prefix);
    }
    let text = String::from_utf8_lossy(&text);
    let is_block = text.lines().find(|line| !line.trim().is_empty()).and_then(recognise).is_some();
    Ok((is_block, Cursor::new(prefix).chain(input)))
}

/// Reads a trace. The requests are in time order, starting at 0.
pub fn read(input: impl Read) -> Result<Vec<Request>, TraceError> {
    let mut input = BufReader::new(input);
    let mut magic = Vec::new();
    input.by_ref().take(2).read_to_end(&mut magic)?;
    let (is_gzip, input) = (magic == GZIP_MAGIC, Cursor::new(magic).chain(input));
    let mut input: Box<dyn BufRead> = if is_gzip {
        Box::new(BufReader::new(MultiGzDecoder::new(input)))
    } else {
        Box::new(input)
    };
    let (mut parser, mut bytes) = (Parser::default(), Vec::new());
    for line in 1.. {
        bytes.clear();
        if input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)? == 0 {
            break;
        }
        let parsed = if bytes.len() as u64 == LINE_BYTES_MAX || line > LINES_MAX {
            Err(format!("a trace has at most {LINES_MAX} lines of under {LINE_BYTES_MAX} bytes"))
        } else {
            parser.line(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim())
        };
        parsed.map_err(|problem| TraceError::Line { line, problem })?;
    }
    let mut requests = parser.requests;
    requests.sort_by_key(|request| request.time_us);
    let start_us = requests.first().ok_or(TraceError::Empty)?.time_us;
    for request in &mut requests {
        request.time_us -= start_us;
    }
    Ok(requests)
}

#[derive(Default)]
struct Parser {
    format: Option<Format>,
    requests: Vec<Request>,
    volumes: BTreeMap<String, u32>,
    accesses: u64,
    /// The clock of an iolog without timestamps.
    now_us: u64,
}

fn number(what: &str, text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{what} {text:?} is not a whole number of at least 0"))
}

impl Parser {
    fn line(&mut self, line: &str) -> Result<(), String> {
        if line.is_empty() {
            return Ok(());
        }
        let Some(format) = self.format else {
            let format = recognise(line).ok_or("this is not a known block trace format")?;
            self.format = Some(format);
            return if format == (Format::Msr { has_header: false }) {
                self.line(line)
            } else {
                Ok(())
            };
        };
        match format {
            Format::Tidewater(positions) => {
                let fields = fields(line);
                let field = |column: usize| {
                    let found = positions[column].and_then(|at| fields.get(at).copied());
                    found.ok_or_else(|| format!("column {} is missing", COLUMNS[column]))
                };
                self.push(number("time", field(0)?)?, field(1)?, [field(2)?, field(3)?, field(4)?])
            }
            Format::Msr { .. } => {
                let [time, host, disk, op, offset, length, ..] = fields(line)[..] else {
                    return Err("expected time, host, disk, type, offset and size".to_owned());
                };
                // Windows file time counts 100 ns.
                self.push(
                    number("time", time)? / 10,
                    &format!("{host},{disk}"),
                    [op, offset, length],
                )
            }
            Format::Iolog { has_times } => self.iolog(line, has_times),
        }
    }

    fn iolog(&mut self, line: &str, has_times: bool) -> Result<(), String> {
        let mut words: Vec<_> = line.split_whitespace().collect();
        // Jobs that share a log each write the header.
        if recognise(line) == self.format {
            return Ok(());
        }
        if has_times {
            self.now_us = number("time", words.remove(0))?;
        }
        match words[..] {
            [_, .., "add" | "open" | "close"] | [_, .., "sync" | "datasync" | "trim", _, _] => {
                Ok(())
            }
            [_, .., "wait", micros, _] | [_, .., "wait", micros] => {
                self.now_us = self.now_us.saturating_add(number("wait", micros)?);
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
            direction(op).ok_or_else(|| format!("{op:?} is neither a read nor a write"))?;
        let (offset, bytes) = (number("offset", offset)?, number("length", length)?);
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
        if self.accesses > ACCESSES_MAX || self.volumes.len() > VOLUMES_MAX {
            return Err(format!(
                "the trace exceeds {ACCESSES_MAX} chunk accesses or {VOLUMES_MAX} volumes; replay a part of it"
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

    const SAME: [&str; 5] = [
        "timestamp_us,program,volume,op,offset_bytes,length_bytes\n5,p,a,R,4096,512\n3005,p,b,W,0,8192\n",
        "128166372000000000,web,0,Read,4096,512,9\r\n128166372000030000,web,1,Write,0,8192,9\r\n",
        "Timestamp,Hostname,DiskNumber,Type,Offset,Size,ResponseTime\n0,a,0,Read,4096,512,9\n30000,b,0,Write,0,8192,9",
        "fio version 2 iolog\n/a add\n/a open\n/a read 4096 512\n/a wait 2000 0\n/a b write 0 8192\n/a close\n",
        "fio version 3 iolog\n1 /a add\n10 /a read 4096 512\n20 /a sync 0 0\n3010 /b write 0 8192\n",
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
            ("9,p,a", "line 4: column op is missing"),
        ] {
            let error = read(format!("{}{line}", SAME[0]).as_bytes()).unwrap_err().to_string();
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
