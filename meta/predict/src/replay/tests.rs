use std::{io::Write, time::Duration};

use flate2::{Compression, write::GzEncoder};
use proptest::{prelude::*, test_runner::RngSeed};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    strategy::{Basis, Observer, Strategy},
    *,
};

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
fn errors_name_the_line_and_the_cause() {
    let long = "x".repeat(2 << 20);
    let rows = [
        ("01/02/2024 10:00,db,ops,1", "ambiguous"),
        ("1700009000,db,ops,\"1,234\"", "ambiguous"),
        ("1700009000,db,ops,1,5", "5 fields"),
        ("1700009000,db,ops,12 MB", "not a number"),
        ("1700009000,db,ops,inf", "outside"),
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
        ("date,time,a", "more than one"),
        ("time,a,A", "twice"),
        (HEADER, "0 samples"),
    ];
    for (header, cause) in headers {
        let error = parse(header).unwrap_err();
        assert!(error.starts_with("line 1: ") && error.contains(cause), "{error}");
    }
}

/// Six programs that peak every 12 steps, in different phases.
fn rhythms() -> Trace {
    let series = |program: usize| {
        let load = |step: usize| if (step + 2 * program) % 12 < 3 { 100 } else { 10 + step % 5 };
        let values = (0..70).map(|step| Some(load(step) as f32)).collect();
        Series { program: program.to_string(), metric: "ops".into(), start: 0, values }
    };
    Trace { step: Duration::from_mins(30), series: (0..6).map(series).collect() }
}

#[test]
fn prediction_beats_reaction_on_rhythms() {
    let report = replay(&rhythms(), 1, &mut |_| ());
    let mase = |model| report.demand.iter().rfind(|row| row.model == model).unwrap().mase_median;
    assert!((0.8..1.2).contains(&mase("last")) && mase("gated") < 0.2, "{:?}", report.demand);
    let minutes: Vec<_> =
        report.migration.iter().map(|row| row.violation_minutes_per_day).collect();
    assert!(minutes[2] < minutes[0].min(minutes[1]), "{:?}", report.migration);
}

#[test]
fn forecasts_do_not_depend_on_later_samples() {
    let forecasts = |trace: &Trace| {
        let mut all = Vec::new();
        demand::evaluate(trace, 1, &mut |_, engine| all.push(engine.view(0).unwrap().forecast(2)));
        all
    };
    let mut changed = rhythms();
    for series in &mut changed.series {
        series.values[62..].fill(Some(5000.0));
    }
    let (original, changed) = (forecasts(&rhythms()), forecasts(&changed));
    assert_eq!(original[..62], changed[..62]);
    assert_ne!(original[62], changed[62]);
}

#[test]
fn only_the_oracle_depends_on_later_samples() {
    let mut changed = rhythms();
    for series in &mut changed.series {
        series.values[50..].fill(Some(5000.0));
    }
    let observers = [rhythms(), changed].map(|trace| {
        let mut observer = Observer::new(&Workload::new(&trace).unwrap(), 1);
        (0..50).for_each(|_| observer.observe());
        observer
    });
    let is_same = |strategy| {
        let [original, changed] =
            observers.each_ref().map(|o| format!("{:?}", o.outlook(strategy)));
        original == changed
    };
    assert!(Basis::ALL.map(Strategy::Reactive).into_iter().all(is_same));
    assert!(is_same(Strategy::Predictive) && !is_same(Strategy::Oracle));
}

#[test]
fn servers_are_sized_by_the_training_part() {
    let mut grown = rhythms();
    for series in &mut grown.series {
        series.values[42..].fill(Some(5000.0));
    }
    let fleet = evaluate(&grown, 1, &mut |_| ()).fleet;
    assert!(fleet.iter().all(|row| row.overload_share > 0.99), "{fleet:?}");
}

/// Programs of unequal length and magnitude with gaps, which all cover steps 10 to 35. The first runs far longer.
fn ragged(random: &mut StdRng) -> Trace {
    let mut series = Vec::new();
    for program in 0..random.random_range(2..6) {
        let start = random.random_range(0..10);
        let end = if program == 0 { 120 } else { random.random_range(36..50) };
        let scale = random.random_range(1.0..100.0_f32);
        for metric in ["read_ops", "write_ops"] {
            let mut sample = || random.random_bool(0.9).then(|| scale * random.random::<f32>());
            let values = (start..end).map(|_| sample()).collect();
            series.push(Series {
                program: program.to_string(),
                metric: metric.into(),
                start,
                values,
            });
        }
    }
    Trace { step: Duration::from_mins(30), series }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 0, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn ragged_series_give_the_same_figures_under_any_names_and_order(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut trace = ragged(&mut random);
        let figures = |trace: &Trace| serde_json::to_value(evaluate(trace, 1, &mut |_| ())).unwrap();
        let original = figures(&trace);
        prop_assert_eq!(original["fleet"].as_array().unwrap().len(), 4);
        prop_assert_eq!(&original["fleet_setup"]["volumes"], trace.series.len() / 2);
        trace.series.shuffle(&mut random);
        for series in &mut trace.series {
            series.program = (9 - series.program.parse::<u8>().unwrap()).to_string();
        }
        prop_assert_eq!(figures(&trace), original);
    }
}

proptest! {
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
