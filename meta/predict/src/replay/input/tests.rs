use std::{collections::BTreeSet, fmt::Write as _, io::Write as _, time::Duration};

use flate2::{Compression, write::GzEncoder};
use proptest::prelude::*;

use super::*;

const HEADER: &str = "timestamp_s,program,metric,value";

/// Thirty samples five minutes apart, with a gap at the fourth.
fn file(header: &str, row: impl Fn(i64, f32) -> String) -> String {
    let rows = (0..30).filter(|&i| i != 3).map(|i| row(1_700_000_000 + 300 * i, i as f32 + 0.5));
    format!("{header}\n{}\n", rows.collect::<Vec<_>>().join("\n"))
}

fn clean() -> String {
    file(HEADER, |time, value| format!("{time},db,ops,{value}"))
}

fn parse(content: impl AsRef<[u8]>) -> Result<Trace, String> {
    read(&mut content.as_ref()).map_err(|error| error.to_string())
}

#[test]
fn variants_of_a_file_give_the_same_trace() {
    let expected = parse(clean()).unwrap();
    assert_eq!(expected.step, Duration::from_mins(5));
    assert_eq!(expected.series[0].values[2..5], [Some(2.5), None, Some(4.5)]);
    let date = |time| jiff::Timestamp::from_second(time).unwrap();
    let reversed = clean().lines().rev().collect::<Vec<_>>().join("\n");
    let variants = [
        clean().replace(',', "\t"),
        clean().replace(',', ";").replace('.', ","),
        format!("\u{feff}{}", clean().replace('\n', "\r\n\r\n")),
        format!("Disk load, by time\nDate,2026-01-31\n,,,\n{}", clean()),
        format!("{HEADER}\n{reversed}"),
        format!("{}1700000900,db,ops,NaN\n", clean()),
        file("Value | METRIC | Time | Program", |t, v| format!("{v} | ops | {} | db", date(t))),
        file("sep=,\n\"Time\",\"db ops\"", |t, v| format!("{},{v}", date(t).strftime("%F %T"))),
        file("time,db/ops,note", |t, v| format!("{t},{v},checked")),
        format!("{}Total,db,ops,445\n", clean().replacen('\n', "\ns,,,1/s\n# a comment\n", 1)),
        file("Date,Time,db/ops", |t, v| format!("{},{v} io/s", date(t).strftime("%F,%T"))),
        file("Time,Metric,Value", |t, v| format!("{t},db ops,{v}")),
        file("time,host,ops", |t, v| format!("{t},db,{v}")),
        file("db/ops,time", |t, v| format!("{v},{t}000")),
    ];
    for variant in variants {
        assert_eq!(parse(&variant).as_ref(), Ok(&expected), "{variant}");
    }
    let mut zipped = GzEncoder::new(Vec::new(), Compression::fast());
    zipped.write_all(clean().as_bytes()).unwrap();
    let zipped = zipped.finish().unwrap();
    assert_eq!(parse(&zipped), Ok(expected));
    assert!(parse(&zipped[..zipped.len() - 9]).is_err());
}

#[test]
fn utf_16_is_decoded_in_both_byte_orders() {
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        let bytes = "\u{feff}é\r\n年\r".encode_utf16().flat_map(unit).collect();
        assert_eq!(text::decode(bytes), "é\n年\n");
    }
}

#[test]
fn latin_1_names_stay_distinct() {
    for mark in ["", "\u{feff}"] {
        let decode = |byte| text::decode([mark.as_bytes(), b"caf", &[byte]].concat());
        assert_eq!(decode(0xe9), "café");
        assert_eq!((0x80..=0xff).map(decode).collect::<BTreeSet<_>>().len(), 128);
    }
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let long = "x".repeat(2 << 20);
    let rows = [
        ("01/02/2024 10:00,db,ops,1", "ambiguous"),
        ("1700009000,db,ops,\"1,234\"", "ambiguous"),
        ("1700009000,db,ops,1,5", "5 fields"),
        ("1700009000,db,ops,12 MB", "use one unit"),
        ("1700009000,db,ops,#DIV/0!", "not a number"),
        ("1700009000,db,ops,1.2.3", "not a number"),
        ("soon,db,ops,1", "is invalid"),
        ("1700009000,db,ops,-1", "outside"),
        ("1700009000,,ops,1", "is empty"),
        ("1700000000,db,ops,7", "line 2 has another value"),
        ("5,db,ops,7", "too many steps"),
        (&long, "exceeds 1 MiB"),
    ];
    for (row, cause) in rows {
        let error = parse(format!("{}\n{row}\n", clean())).unwrap_err();
        assert!(error.starts_with("line 32: ") && error.contains(cause), "{error}");
    }
    let serial = file("time,ops", |t, v| format!("{},{v}", 25_569.0 + t as f64 / 86_400.0));
    assert!(parse(serial).unwrap_err().contains("spreadsheet day numbers"));
    let headers = [
        ("", "no header"),
        ("timestamp,time,a", "more than one"),
        ("time,a,A", "twice"),
        (HEADER, "0 samples"),
    ];
    for (header, cause) in headers {
        let error = parse(header).unwrap_err();
        assert!(error.starts_with("line 1: ") && error.contains(cause), "{error}");
    }
}

fn input(content: &str, options: ReadOptions) -> Input {
    read_with(&mut content.as_bytes(), options).unwrap_or_else(|error| panic!("{error}\n{content}"))
}

fn keys(trace: &Trace) -> Vec<String> {
    trace.series.iter().map(|series| format!("{}|{}", series.program, series.metric)).collect()
}

/// A wide file with 30 rows that are `hours` apart from 1 February 2026 on.
fn dated(format: &str, hours: i64) -> String {
    let row = |step: i64| {
        let time = Timestamp::from_second(1_769_904_000 + 3600 * hours * step).unwrap();
        format!("\"{}\",{}\n", time.strftime(format), step % 7)
    };
    format!("Time,db\n{}", (0..30).map(row).collect::<String>())
}

#[test]
fn unambiguous_dates_give_the_same_times() {
    let expected = input(&dated("%FT%TZ", 13), ReadOptions::default());
    for format in [
        "%-d %b %Y %H:%M",
        "%B %-d, %Y %-I:%M %p",
        "%d-%b-%y %T",
        "%a, %d %b %Y %T GMT",
        "%a %b %e %T UTC %Y",
        "%Y/%m/%d %T",
        "%F %T +00:00",
        "%FT%T+0000",
        "%d.%m.%Y %T",
        "%d/%m/%y %T",
        "%m/%d/%Y %I:%M:%S %p",
    ] {
        let found = input(&dated(format, 13), ReadOptions::default());
        assert_eq!((&found.trace, found.start), (&expected.trace, expected.start), "{format}");
    }
}

#[test]
fn ambiguous_dates_need_the_option() {
    let content = dated("%m/%d/%Y %T", 1);
    assert!(parse(&content).unwrap_err().contains("--date-order mdy"));
    let options = ReadOptions { date_order: Some(DateOrder::MonthFirst), ..Default::default() };
    assert_eq!(input(&content, options).start.unwrap().to_string(), "2026-02-01T00:00:00Z");
}

#[test]
fn units_and_thousands_separators_are_converted() {
    for (cells, expected) in [
        (["614 io/s", "1.38K io/s"], [614.0, 1380.0]),
        (["2.5 Mil", "0.5 K"], [2.5e6, 500.0]),
        (["512 B/s", "1.5 MiB/s"], [512.0, 1_572_864.0]),
        (["80 kb/s", "0.5 MB/s"], [1e4, 5e5]),
        (["500 ms", "2 s"], [0.5, 2.0]),
        (["120 ops/m", "0"], [2.0, 0.0]),
        (["1,234", "1,013.25"], [1234.0, 1013.25]),
        (["1.234", "1.013,25"], [1234.0, 1013.25]),
        (["1 234,5", "2e3"], [1234.5, 2000.0]),
    ] {
        let content = file("time,db", |t, v| format!("{t},\"{}\"", cells[v as usize % 2]));
        assert_eq!(parse(content).unwrap().series[0].values[..2], expected.map(Some), "{cells:?}");
    }
}

#[test]
fn a_name_is_split_only_before_a_metric() {
    let named = |names: &[&str], names_have_metrics| {
        let header: Vec<_> =
            names.iter().map(|n| format!("\"{}\"", n.replace('"', "\"\""))).collect();
        let row = |time, _| format!("{time}{}", ",1".repeat(names.len()));
        let content = file(&format!("Time,{}", header.join(",")), row);
        keys(&input(&content, ReadOptions { names_have_metrics, ..Default::default() }).trace)
    };
    let cases: [(&[&str], &[&str]); 7] = [
        (&["prod/db-01", "prod/disk-02", "Total"], &["prod/db-01|", "prod/disk-02|"]),
        (&["10.0.0.1:9100", "Shop 1"], &["10.0.0.1:9100|", "shop 1|"]),
        (
            &["prod/db/read_ops", "sda - Reads completed"],
            &["prod/db|read_ops", "sda|reads completed"],
        ),
        (&["Read sda", "Write sda"], &["sda|read", "sda|write"]),
        (&["a/ops", "a/x", "b/ops", "b/x"], &["a|ops", "a|x", "b|ops", "b|x"]),
        (&[r#"{a="1", b="2"}"#, r#"ops{a="1"}"#], &[r#"{a="1", b="2"}|"#, r#"{a="1"}|ops"#]),
        (&[r#"{__name__="ops", a="1"}"#], &[r#"{a="1"}|ops"#]),
    ];
    for (names, expected) in cases {
        assert_eq!(named(names, None), expected);
    }
    assert_eq!(named(&["a/x", "a/y"], Some(true)), ["a|x", "a|y"]);
    assert_eq!(named(&["a/cpu", "a/net"], Some(false)), ["a/cpu|", "a/net|"]);
}

#[test]
fn counters_become_rates_and_a_reset_becomes_a_gap() {
    let mut total = 1_u64 << 40;
    let mut content = "time,a/reads_total,b,idle,c/mem\n".to_owned();
    for step in 0..30 {
        total = if step == 20 { 5 } else { total + 60 * (1 + step % 3) };
        writeln!(content, "{},{total},{total},7,{total}", 60 * step).unwrap();
    }
    let found = input(&content, ReadOptions::default());
    let [named, unnamed, level, idle] = &found.trace.series[..] else { panic!("{found:?}") };
    assert_eq!(named.values[17..21], [Some(1.0), Some(2.0), None, Some(1.0)]);
    assert_eq!(named.values, unnamed.values);
    assert!(idle.values[0] == Some(0.0) && level.values[0] > Some(1e12), "{found:?}");
    assert!(found.notes[0].contains("3 series"), "{:?}", found.notes);
    let kept = input(&content, ReadOptions { counters: Some(false), ..Default::default() });
    assert!(kept.notes.is_empty() && kept.trace.series[0].values[0] > Some(1e12));
}

#[test]
fn sadf_gives_one_program_per_active_disk() {
    let disks = file("# hostname;interval;timestamp;DEV;tps;rkB/s;await", |t, v| {
        format!("h;300;{t};sda;{v};2.00;0.10\nh;300;{t};loop0;0.00;0.00;0.00").replace('.', ",")
    });
    let processors =
        file("# hostname;interval;timestamp;CPU;%user", |t, _| format!("h;300;{t};-1;9,00"));
    let totals = file("# hostname;interval;timestamp;tps", |t, _| format!("h;300;{t};9,00"));
    let interrupts = "# hostname;interval;timestamp;INTR;CPU*\nh;300;1700000000;sum;9,00;4,00\n";
    let restart = "h;-1;2023-11-14 22:00:00 UTC;LINUX-RESTART\t(2 CPU)\n";
    let trace =
        parse(format!("{restart}{processors}{totals}{restart}{interrupts}{disks}")).unwrap();
    assert_eq!(keys(&trace), ["h/sda|ops", "h/sda|read_bytes"]);
    assert_eq!([0, 1].map(|index| trace.series[index].values[1]), [Some(1.5), Some(2048.0)]);
    assert_eq!(keys(&parse(processors).unwrap()), ["h|cpu"]);
}

#[test]
fn iostat_skips_the_report_since_boot_and_reads_a_missing_device_as_idle() {
    let plain = "Device r/s rkB/s %util\nsda 3.00 2.00 0.10";
    let human = "r/s rkB/s Device\n3,00 2,0k sda\n\naqu-sz %util Device\n0,00 0,1% sda";
    for (format, table) in [("%m/%d/%y %T", plain), ("%FT%T+0000", plain), ("%d.%m.%Y %T", human)] {
        let mut content = "Linux 6.1.0 (h) \t02/01/26 \t_x86_64_\t(2 CPU)\n\n".to_owned();
        for step in 0..30 {
            let time = Timestamp::from_second(1_769_904_000 + step).unwrap().strftime(format);
            let table = if step == 2 { table.lines().next().unwrap() } else { table };
            writeln!(content, "{time}\navg-cpu: %user %idle\n 1.00 99.00\n\n{table}\n\n").unwrap();
        }
        let trace = parse(content + "02/01/26 00:0").unwrap();
        assert_eq!(keys(&trace), ["h/sda|read_bytes", "h/sda|read_ops"]);
        assert_eq!(trace.series[0].values[..3], [Some(2048.0), Some(0.0), Some(2048.0)]);
        assert_eq!(trace.steps(), 29);
    }
    assert!(parse(format!("{plain}\n\n")).unwrap_err().contains("iostat -t"));
}

#[test]
fn endless_rows_and_files_are_refused() {
    for body in ["\n", "\"\n\","] {
        let error = parse(format!("Time,a\n{}", body.repeat(2 << 20))).unwrap_err();
        assert!(error.contains("exceeds 1 MiB"), "{error}");
    }
    let error = text::read(io::repeat(b'0'), 1).unwrap_err().to_string();
    assert!(error.contains("exceeds 1 MiB uncompressed"), "{error}");
}

proptest! {
    #[test]
    fn any_cell_is_read_or_refused(cell in "[-+0-9eE,.:/ 'kKMiBµé年a-z]{1,16}", is_time: bool) {
        let row = if is_time { format!("\"{cell}\",db,ops,1") } else { format!("1700009000,db,ops,\"{cell}\"") };
        if let Err(error) = parse(clean() + &row) {
            prop_assert!(error.starts_with("line "), "{error}");
        }
    }

    #[test]
    fn a_damaged_file_is_read_or_refused_by_line(at in 0..600_usize, junk in "[-0-9e,;.\"\r\n é]{1,12}") {
        let mut content = clean();
        content.insert_str(at, &junk);
        match parse(content) {
            Ok(trace) => prop_assert!(trace.series.iter().all(|series| series.values[0].is_some())),
            Err(error) => prop_assert!(error.starts_with("line "), "{error}"),
        }
    }
}
