//! `predict replay` on files as users export them.

use std::{fs, path::Path};

use serde_json::Value;

use crate::{
    binary::{Ran, tidewater},
    golden, markdown,
    operations::{REPLAY, section},
    shell::Shell,
    tool::{file, have, run},
};

const PROGRAMS: [&str; 2] = ["<b>db", "web"];

/// Epoch seconds and the load of both programs, which peak in turn. One row is missing.
fn samples() -> impl Iterator<Item = (i64, [f32; 2])> {
    let load = |step: i64| if step % 6 < 2 { 900.5 } else { 10.5 + (step % 5) as f32 };
    let steps = (0..48).filter(|&step| step != 7);
    steps.map(move |step| (1_767_225_600 + 1800 * step, [load(step), load(step + 3)]))
}

fn long() -> String {
    let rows = samples().flat_map(|(time, loads)| {
        [0, 1].map(|i| format!("{time},{},ops,{}\n", PROGRAMS[i], loads[i]))
    });
    format!("timestamp_s,program,metric,value\n{}", rows.collect::<String>())
}

fn replay(directory: &Path, content: &str, args: &[&str]) -> Ran {
    let path = file(directory, "load.csv");
    fs::write(&path, content).expect("writable");
    tidewater(&[&["predict", "replay", &path], args].concat())
}

#[test]
fn replay_reports_the_same_for_a_long_and_a_wide_export() {
    let directory = tempfile::tempdir().expect("a directory");
    let json =
        |content: &str| replay(directory.path(), content, &["-o", "json"]).expect_code(0).json();
    let report = json(&long());
    golden::pin("replay", "predict replay", &report);
    let mase = |model: &str| {
        let rows = report["demand"].as_array().expect("a list");
        let wanted = |row: &&Value| row["model"] == model && row["horizon_seconds"] == 3600;
        rows.iter().find(wanted).expect("a row")["mase_median"].as_f64().expect("a number")
    };
    assert!(mase("gated") < mase("last"), "{report:#}");
    let policies = report["migration"].as_array().expect("a list");
    let policies: Vec<_> = policies.iter().map(|row| &row["policy"]).collect();
    assert_eq!(policies, ["none", "reactive", "predictive", "oracle"]);
    let fleet = report["fleet"].as_array().expect("a list");
    let policies: Vec<_> = fleet.iter().map(|row| &row["policy"]).collect();
    assert_eq!(policies, ["striped", "reactive", "predictive", "oracle"]);

    let rows = samples().map(|(time, [db, web])| {
        let time = jiff::Timestamp::from_second(time).expect("in range");
        format!("{web};{time};{db}\r\n").replace('.', ",")
    });
    let rows: String = rows.collect::<Vec<_>>().into_iter().rev().collect();
    assert_eq!(json(&format!("\u{feff}Load\r\n\r\nWEB/ops;TIME;<b>db/ops\r\n{rows}")), report);
}

#[test]
fn replay_names_bad_input_and_keeps_the_trace() {
    let directory = tempfile::tempdir().expect("a directory");
    let ambiguous = format!("{}01/02/2026,web,ops,1\n", long());
    let error = replay(directory.path(), &ambiguous, &[]).expect_code(2).stderr;
    assert!(error.contains("load.csv: line 96: ") && error.contains("ambiguous"), "{error}");
    for (row, cause) in [
        ("Later,web,ops,1", "time \"Later\""),
        ("1767312000,web,ops,#DIV/0!", "not a number"),
        ("1767312000,web,ops,\"1,013\"", "--decimal-mark"),
    ] {
        let error =
            replay(directory.path(), &format!("{}{row}\n", long()), &[]).expect_code(2).stderr;
        assert!(error.contains("line 96: ") && error.contains(cause), "{error}");
    }
    let misspelt = long().replacen("web", "web\u{1b}[0m", 1);
    let warning = replay(directory.path(), &misspelt, &[]).expect_code(0).stderr;
    assert!(warning.contains(r#"series "web\u{1b}[0m ops" has fewer"#), "{warning}");
    let trace = file(directory.path(), "load.csv");
    replay(directory.path(), &long(), &["--html", &trace]).expect_code(2);
    assert_eq!(fs::read_to_string(trace).expect("readable"), long());
    tidewater(&["predict", "replay", &file(directory.path(), "absent")]).expect_code(3);
}

#[test]
fn replay_reports_what_it_read_and_takes_options_for_ambiguous_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut totals = [0.0; 2];
    let rows = samples().map(|(time, loads)| {
        totals = [0, 1].map(|i| totals[i] + 1800.0 * f64::from(loads[i]));
        let time = jiff::Timestamp::from_second(time + 3600).expect("in range");
        format!("{},{},{}\n", time.strftime("%m/%d/%Y %H:%M"), totals[0], totals[1])
    });
    let content = format!("Time,prod/db-01,prod/web-01\n{}Total,1,1\n", rows.collect::<String>());
    let error = replay(directory.path(), &content, &[]).expect_code(2).stderr;
    assert!(error.contains("--date-order"), "{error}");
    let printed =
        replay(directory.path(), &content, &["--date-order", "mdy"]).expect_code(0).stdout;
    for expected in [
        "Read 2 programs: prod/db-01, prod/web-01.",
        "steps of 30m over 23.0 hours, from 2026-01-01T01:30:00Z to 2026-01-02T00:30:00Z",
        "Converted cumulative counters to rates per second: 2 series",
        "the first on line 49",
        "2 striped volumes",
    ] {
        assert!(printed.contains(expected), "{expected}:\n{printed}");
    }
}

#[test]
fn replay_reports_why_no_fleet_was_simulated() {
    let directory = tempfile::tempdir().expect("a directory");
    let single = long().replace("web,ops", "<b>db,cpu");
    let report = replay(directory.path(), &single, &["-o", "json"]).expect_code(0).json();
    assert_eq!(report["fleet"], Value::Array(Vec::new()));
    let cause = report["fleet_skipped"].as_str().expect("a cause");
    let table = replay(directory.path(), &single, &[]).expect_code(0).stdout;
    assert!(cause.contains("two programs") && table.contains(cause), "{table}");
}

#[test]
fn the_replay_guide_and_the_evaluation_script_run() {
    if !have(&["bash", "awk"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let series = directory.path().join("series");
    fs::create_dir(&series).expect("writable");
    fs::write(series.join("load.csv"), long()).expect("writable");
    let samples = directory.path().join("docs/samples");
    fs::create_dir_all(&samples).expect("writable");
    fs::copy(markdown::root().join("docs/samples/fleet.csv"), samples.join("fleet.csv"))
        .expect("copied");
    fs::write(directory.path().join("load.csv"), long()).expect("writable");
    let shell = Shell::new(directory.path());
    for command in section(REPLAY) {
        shell.run(&command);
    }
    let printed = shell.printed();
    crate::transcript::assert_current(&[REPLAY], &printed);
    let overload = |policy: &str| {
        let cell = |line: &str| line.strip_prefix(policy)?.split_once('%')?.0.trim().parse().ok();
        printed.lines().find_map(cell).unwrap_or_else(|| panic!("no {policy} row:\n{printed}"))
    };
    let [striped, reactive, predictive]: [f64; 3] =
        ["striped", "reactive", "predictive"].map(overload);
    assert!(predictive < reactive && reactive < striped, "{printed}");
    let page = fs::read_to_string(directory.path().join("report.html")).expect("written");
    assert_eq!(page.matches("<svg").count(), 2, "{page}");
    assert!(page.contains("&lt;b&gt;db ops") && !page.contains("<b>db"), "{page}");
    assert!(page.contains("<td>striped<td>"), "{page}");

    let script = file(&markdown::root(), "scripts/eval.sh");
    let traces = file(directory.path(), "");
    let tables = run("bash", &[&script, env!("CARGO_BIN_EXE_tidewater"), &traces]);
    for expected in [
        "### load\n",
        "| horizon | model | mase median |",
        "| 1h | lstm | ",
        "| 1h | without-lstm | ",
        "| 1h | without-hmm | ",
        "| oracle | ",
    ] {
        assert!(tables.contains(expected), "{expected}:\n{tables}");
    }
}

#[test]
fn the_evaluation_script_names_the_sources_if_it_has_no_traces() {
    let directory = tempfile::tempdir().expect("a directory");
    let shell = Shell::new(directory.path());
    let script = file(&markdown::root(), "scripts/eval.sh");
    assert_eq!(shell.code_of(&format!("'{script}' --check traces")), Some(1));
    assert!(shell.printed().contains("replay.md#public-traces"), "{}", shell.printed());
    assert!(markdown::page("docs/guides/replay.md").contains("\n## Public traces\n"));
}

#[test]
fn public_traces_convert_to_files_that_replay_reads() {
    if !have(&["bash", "awk", "gzip"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let script = file(&markdown::root(), "scripts/convert-trace.sh");
    let cloudphysics = "ts,write_block_req_count,read_block_req_count,read_io_request_size_sum,\
                        write_io_request_size_sum,page_working_set_size\n";
    let alibaba = "cpu_util_percent,mem_util_percent,net_in,net_out,disk_io_percent\n";
    // Each format's header, its row with `@` for the numbers from 10 to 39, and one row of the result.
    let formats = [
        ("cloudphysics", cloudphysics, "@0000000000,5,@,3,2,1", "109800,7,read_ops,11"),
        (
            "nab",
            "timestamp,value\r\n",
            "2014-02-14 14:@:00,0.@\r",
            "2014-02-14 14:11:00,7,value,0.11",
        ),
        (
            "bitbrains",
            "Timestamp [ms];\tCPU usage [MHZ]\n",
            "13763@000;\t@.5",
            "1376311000,bb7,cpu_mhz,11.5",
        ),
        ("alibaba", alibaba, "1,2,@,4,5", "300,alibaba2018,net_in,11"),
        (
            "vscsi",
            "version,time,op,size,lbn\n",
            "1,5633@000000,2a,512,@00000",
            "1000000,7,7,W,563200000,512",
        ),
        ("ssdsim", "", "@000000000 3 @000000 8 1", "1000000,7,7_3,R,5632000000,4096"),
    ];
    let input = file(directory.path(), "7.csv");
    let shell = Shell::new(directory.path());
    for (format, header, row, expected) in formats {
        let rows = (10..40).map(|number| row.replace('@', &number.to_string()) + "\n");
        fs::write(&input, header.to_owned() + &rows.collect::<String>()).expect("writable");
        let converted = run("bash", &[&script, format, &input]);
        assert!(converted.lines().any(|line| line == expected), "{format}:\n{converted}");
        replay(directory.path(), &converted, &[]).expect_code(0);
        fs::write(&input, "neither,of\nthe,formats\n").expect("writable");
        assert_eq!(shell.code_of(&format!("'{script}' {format} 7.csv")), Some(2), "{format}");
    }
}
