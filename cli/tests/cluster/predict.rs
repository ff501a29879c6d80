//! The planner on real processes, under a load whose every read is checked.

use std::time::Duration;

use serde_json::Value;
use tidewater_cli::harness::{
    Cluster, Daemon,
    contention::{self, FAST, Load, Program, Spec},
};
use tidewater_proto::rpc;

use crate::{
    binary::tidewater, golden::pin, migration::run, on_tls::reran_on_tls, operations::section,
    shell::Shell,
};

/// The sections of the prediction guide that run after a predicted move.
pub(crate) const GUIDE: [&str; 4] =
    ["Reading forecasts", "Keeping data near its program", "Reviewing decisions", "Planner modes"];
const STEP: Duration = Duration::from_millis(400);
const LIMIT: Duration = Duration::from_mins(4);

struct Fixture {
    load: Load,
    cluster: Cluster,
}

impl Fixture {
    fn start(program: Program) -> Self {
        Self::with_step(program, STEP)
    }

    fn with_step(program: Program, step: Duration) -> Self {
        let spec = Spec { metas: 1, parent: None, step, programs: vec![program], seed: 1 };
        let (cluster, load) = contention::start(&spec).unwrap();
        Self { load, cluster }
    }

    fn ok(&self, command: &str) -> Value {
        run(&self.cluster, command).expect_code(0).json()
    }

    fn table(&self, command: &str) -> String {
        let flags = ["--endpoint", &self.cluster.endpoints()[0]];
        tidewater(&command.split(' ').chain(flags).collect::<Vec<_>>()).expect_code(0).stdout
    }

    fn await_output(&mut self, command: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let found = self.cluster.await_condition(command, LIMIT, |cluster| {
            std::thread::sleep(STEP / 4);
            veto_handovers(cluster);
            let ran = run(cluster, command);
            serde_json::from_str(&ran.stdout).ok().filter(&wanted).ok_or(ran.stdout + &ran.stderr)
        });
        found.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits for a decision after the one with id `after`, and returns its id.
    fn await_decision(&mut self, after: u64, state: &str, reason: &str) -> u64 {
        let find = |list: &Value| {
            let all = list["items"].as_array()?.iter();
            let matching =
                all.filter(|d| d["state"] == state && d["reason"] == reason && d["bytes"] != 0);
            matching.filter_map(|decision| decision["id"].as_u64()).find(|&id| id > after)
        };
        find(&self.await_output("decision list", |list| find(list).is_some())).unwrap()
    }

    fn migrations(&self) -> Vec<Value> {
        self.ok("migration list")["items"].as_array().unwrap().clone()
    }

    fn is_on_fast_server(&self) -> bool {
        let volume =
            self.cluster.control().get_volume(rpc::GetVolumeRequest { name: "shop".to_owned() });
        let id = self.cluster.block_on(volume).unwrap().id;
        self.cluster.busiest(id).unwrap() == Some(FAST)
    }

    fn check_data(&mut self) {
        let report = self.load.finish();
        assert_eq!(report.wrong, None);
        assert!(report.bytes_verified > contention::VOLUME_BYTES);
    }
}

/// On a stalled machine one slow server can seem faster than another. A pending move of the primary between them
/// would hold up the decision that a test waits for.
fn veto_handovers(cluster: &Cluster) {
    let listed = cluster.block_on(cluster.control().list_decisions(rpc::Empty {}));
    for decision in listed.unwrap_or_default().decisions {
        if decision.state == "pending" && decision.bytes == 0 {
            run(cluster, &format!("decision veto {}", decision.id));
        }
    }
}

/// Replaces the fields that may be null with a number, so that the pinned shape does not depend on timing.
fn steady(mut value: Value) -> Value {
    const NULLABLE: [&str; 16] = [
        "effectiveMs",
        "p99Seconds",
        "utilization",
        "peakServer",
        "peakUtilization",
        "nextPeakMs",
        "periodMs",
        "burstProbability",
        "relativeError",
        "coverage90",
        "actual",
        "medianRelativeError",
        "worstRelativeError",
        "realisedGainSeconds",
        "migrationEndedMs",
        "paid",
    ];
    match &mut value {
        Value::Array(items) => items.iter_mut().for_each(|item| *item = steady(item.take())),
        Value::Object(fields) => {
            for (name, field) in fields {
                *field = match field.take() {
                    Value::Null if name == "paid" => true.into(),
                    _ if name == "decisionsChanged" => vec![0].into(),
                    _ if name == "waitingFor" || name == "assumed" => vec!["anything"].into(),
                    Value::Null if NULLABLE.contains(&name.as_str()) => 0.into(),
                    other => steady(other),
                };
            }
        }
        _ => {}
    }
    value
}

#[test]
fn a_volume_moves_on_a_forecast_of_its_next_peak() {
    if reran_on_tls() {
        return;
    }
    let mut fixture = Fixture::start(Program::daily("shop", 30, 8..15));
    let shadowed = fixture.await_decision(0, "shadow", "predicted");
    assert!(fixture.migrations().is_empty() && !fixture.is_on_fast_server());

    // Auto mode is on only between peaks, so that the move cannot be a reaction to one.
    let is_started =
        |list: &Value| list["items"].as_array().unwrap().iter().any(|d| !d["migration"].is_null());
    let last_day = fixture.load.step() / 30 + 15;
    while !is_started(&fixture.ok("decision list")) {
        let step = fixture.load.step();
        assert!(step / 30 < last_day, "no move:\n{}", fixture.table("predict show shop"));
        let mode = if (7..20).contains(&(step % 30)) { "off" } else { "auto" };
        contention::set_mode(&fixture.cluster, mode, false).unwrap();
        std::thread::sleep(STEP / 2);
    }
    let id = fixture.await_decision(shadowed, "done", "predicted");
    let explain = format!("explain decision {id}");
    let explained = fixture.await_output(&explain, |shown| !shown["realisedGainSeconds"].is_null());
    assert_eq!(explained["migrationState"], "done", "{explained:#}");
    assert!(explained["currentLoad"].as_f64() < Some(64.0), "{explained:#}");
    assert!(explained["sourceUtilization"].as_f64() > Some(0.8), "{explained:#}");
    assert!(explained["effectiveMs"].as_u64() > explained["createdMs"].as_u64(), "{explained:#}");
    assert_eq!(explained["canUndo"], false);
    let refusal = run(&fixture.cluster, &format!("decision veto {id}")).error();
    assert!(refusal["message"].as_str().unwrap().contains("copy has finished"), "{refusal}");
    assert_eq!(explained["destinations"][0]["verdict"], "primary");
    let migration = fixture.migrations().into_iter().find(|migration| migration["decision"] == id);
    assert_eq!(migration.expect("the decision has a migration")["reason"], "predicted");
    assert!(fixture.is_on_fast_server());
    assert!(explained["before"]["utilization"].as_f64() > Some(0.8), "{explained:#}");
    assert!(explained["after"]["p99Seconds"].is_number(), "{explained:#}");
    pin("predict", "explain decision", &steady(explained));

    let shown = fixture.ok("predict show shop");
    assert!(shown["periodMs"].as_u64().unwrap().abs_diff(12_000) <= 400, "{shown:#}");
    assert!(shown["score"].as_f64() > Some(40.0), "{shown:#}");
    for view in ["top programs", "top volumes"] {
        assert!(fixture.ok(view)["items"][0]["affinity"].as_f64() > Some(40.0), "{view}");
    }
    pin("predict", "predict show", &steady(shown));
    let report = fixture
        .await_output("predict report", |report| report["total"]["bytesMoved"].as_u64() > Some(0));
    pin("predict", "predict report", &steady(report));
    for command in ["predict status", "predict models", "predict accuracy", "predict retrain"] {
        pin("predict", command, &steady(fixture.ok(command)));
    }
    fixture.await_output("predict status", |status| status["training"]["requests"] == 1);
    assert!(fixture.table("predict show shop").contains('▓'));
    assert!(fixture.table(&explain).contains("chosen as primary"));

    // A restarted meta node knows the rhythm from its history, without watching for another day.
    let steps = fixture.ok("predict status")["steps"].as_u64().unwrap();
    fixture.cluster.restart(Daemon::Meta(0)).unwrap();
    let restarted = fixture.load.step() as u64;
    let status = fixture
        .await_output("predict status", |status| !status["volumes"][0]["periodMs"].is_null());
    let watched = fixture.load.step() as u64 - restarted;
    assert!(status["steps"].as_u64().unwrap() > watched + steps / 2, "{status:#}");

    let mut shell = Shell::new(fixture.cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", fixture.cluster.endpoints().join(","));
    for command in GUIDE.into_iter().flat_map(section) {
        shell.run(&command);
    }
    crate::transcript::assert_current(&GUIDE, &shell.printed());
    crate::console::check_planner_pages(&mut shell, id);
    fixture.check_data();
}

#[test]
fn an_overloaded_volume_moves_only_when_approved_and_within_the_budget() {
    let mut fixture = Fixture::start(Program::daily("shop", 1, 0..1));
    let settings = fixture.ok("predict set --mode approve --budget 1MiB --react-only");
    pin("predict", "predict set", &settings);
    fixture.await_output("predict status", |status| {
        status["volumes"][0]["hold"].as_str().is_some_and(|hold| hold.contains("budget"))
    });
    fixture.ok("predict set --budget 1GiB");
    let vetoed = fixture.await_decision(0, "pending", "reactive");
    pin("predict", "decision list", &steady(fixture.ok("decision list")));
    pin("predict", "decision veto", &steady(fixture.ok(&format!("decision veto {vetoed}"))));
    let refusal = run(&fixture.cluster, &format!("decision approve {vetoed}")).error();
    assert!(refusal["message"].as_str().unwrap().contains("its state is vetoed"), "{refusal}");

    // The console runs the same two commands.
    let mut shell = Shell::new(fixture.cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", fixture.cluster.endpoints().join(","));
    let mut console = crate::console::logins::Client::start(&mut shell, "");
    console.log_in(&shell, "");
    let vetoed = fixture.await_decision(vetoed, "pending", "reactive");
    let values = serde_json::json!({ "volume": "shop", "id": vetoed.to_string() });
    console.act("decision-veto", &values).unwrap();
    let refusal = console.act("decision-approve", &values).unwrap_err();
    assert!(refusal.contains("its state is vetoed"), "{refusal}");

    let approved = fixture.await_decision(vetoed, "pending", "reactive");
    assert!(fixture.migrations().is_empty());
    pin(
        "predict",
        "decision approve",
        &steady(fixture.ok(&format!("decision approve {approved}"))),
    );
    fixture.await_output("migration list", |list| list["items"][0]["state"] == "done");
    assert!(fixture.is_on_fast_server());
    let status = fixture.ok("predict status");
    assert!(status["budgetLeftBytes"].as_u64() < Some((1 << 30) - (8 << 20)), "{status:#}");

    for (command, cause) in [
        ("predict set --interval 1ms", "between 100ms and 1h"),
        ("predict set --probation 8d", "at most 7 days"),
        ("predict show nothing", "nothing"),
        ("explain decision 999", "does not exist"),
    ] {
        let error = run(&fixture.cluster, command).error();
        assert!(error["message"].as_str().unwrap().contains(cause), "{command}: {error}");
    }
    assert_eq!(fixture.ok("predict status")["intervalMs"], 400);
    fixture.check_data();
}

#[test]
fn a_new_volume_has_the_same_score_everywhere() {
    // A score changes only with a step of the forecasts, so the volume keeps the score of its first load.
    let mut fixture = Fixture::with_step(Program::daily("shop", 1, 0..1), Duration::from_hours(1));
    let agreed = fixture.cluster.await_condition("one score", LIMIT, |cluster| {
        let scores = [
            ("top volumes", "/items/0/affinity"),
            ("predict show shop", "/score"),
            ("predict status", "/volumes/0/score"),
        ]
        .map(|(command, field)| {
            run(cluster, command).json().pointer(field).and_then(Value::as_f64)
        });
        let stored = run(cluster, "metrics query volume_affinity_score").json();
        let points = stored["items"][0]["points"].as_array().into_iter().flatten();
        let stored = points.last().and_then(|point| point["value"].as_f64());
        let agrees = |score: &Option<f64>| {
            score.zip(stored).is_some_and(|(a, b)| a > 0.0 && (a - b).abs() < 0.5)
        };
        scores.iter().all(agrees).then_some(()).ok_or(format!("{scores:?} and {stored:?}"))
    });
    agreed.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(fixture.load.finish().wrong, None);
}
