//! Initiators that we did not write: libiscsi's conformance suite and tools, and QEMU's driver.

use std::{fs, process::Command, time::Duration};

use serde_json::Value;
use tidewater_cli::harness::wait_until;

use super::{Stage, TARGET, small_cluster, text};
use crate::{markdown::root, tool::have};

const SIZE_BYTES: u64 = 64 << 20;
const INITIATORS: [&str; 2] = ["iqn.2026-01.example:first", "iqn.2026-01.example:second"];
const USER: &str = "suite";
const SECRET: &str = "suite-secret-016";

/// The suites of the commands that the target supports, without the variants of 6 and 12 bytes.
const SUITES: &str = "CompareAndWrite GetLBAStatus Inquiry Mandatory ModeSense6 PrinReadKeys PrinServiceactionRange \
    PrinReportCapabilities ProutRegister ProutReserve ProutClear ProutPreempt Read10 Read16 ReadCapacity10 ReadCapacity16 \
    ReportSupportedOpcodes Reserve6 TestUnitReady Unmap Verify10 Verify16 Write10 Write16 WriteSame10 WriteSame16 \
    iSCSIcmdsn iSCSIdatasn iSCSIResiduals iSCSITMF";
const TESTS: usize = 138;

/// Tests that are wrong in libiscsi 1.19, with the only assertion that may fail. docs/internals/iscsi.md gives the reasons.
const DEFECTIVE: [(&str, &str); 2] = [
    ("iSCSITMF.LUNResetSimpleAsync", "reconnect_succeeded"),
    ("GetLBAStatus.UnmapSingle", "lba offset in first descriptor"),
];

/// A skipped test counts as passed, so only these reasons are accepted.
const SKIPS: [&str; 2] = [
    // WRITE AND VERIFY is not supported.
    "WRITEVERIFY1",
    // Follows the check that a WRITE SAME without a length is refused.
    "does not support 0-blocks",
];

/// Serves the target on `hosts`, the first of which is `a`.
fn start(hosts: &[&str], flags: &[&str]) -> Option<(Stage, Value)> {
    have(&["apt-get"]).then_some(())?;
    let stage = Stage::start(small_cluster(), SIZE_BYTES, hosts);
    let secret = stage.cluster.directory().join("secret").display().to_string();
    fs::write(&secret, SECRET).expect("written");
    let [allowed, _] = INITIATORS.map(|initiator| {
        let allow = ["iscsi", "allow", TARGET, initiator, "--user", USER, "--secret-file", &secret];
        stage.run(&[&allow, flags].concat()).expect_code(0).json()
    });
    stage.await_serving(0, hosts.len() - 1);
    // The hosts learn of an initiator a moment after `allow`.
    for name in INITIATORS {
        let admitted = wait_until("a login", Duration::from_mins(3), || {
            let (has_succeeded, output) = try_tool(&["iscsi-inq", "-i", name, &url(&stage, "a")]);
            if has_succeeded { Ok(()) } else { Err(output) }
        });
        admitted.expect("admitted");
    }
    Some((stage, allowed))
}

fn url(stage: &Stage, host: &str) -> String {
    format!("iscsi://{USER}%{SECRET}@{}/{}/0", stage.portals[host], stage.iqn)
}

/// Returns whether the tool has succeeded, and its output.
fn try_tool(args: &[&str]) -> (bool, String) {
    let output =
        Command::new(root().join("scripts/iscsi-tool.sh")).args(args).output().expect("it runs");
    (
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    )
}

fn tool(args: &[&str]) -> String {
    let (has_succeeded, output) = try_tool(args);
    assert!(has_succeeded, "{args:?}: {output}");
    output
}

/// Returns the name and the log of each test.
fn run_suites(suites: &str, urls: &[&str]) -> Vec<(String, String)> {
    let selected: Vec<_> = suites.split_whitespace().map(|suite| format!("ALL.{suite}")).collect();
    let options = [
        "iscsi-test-cu",
        "--dataloss",
        "-i",
        INITIATORS[0],
        "-I",
        INITIATORS[1],
        "-t",
        &selected.join(","),
    ];
    let (_, log) = try_tool(&[&options, urls].concat());
    assert!(log.contains("Run Summary"), "{log}");
    let mut tests = Vec::new();
    for suite in log.split("Suite: ").skip(1) {
        let name = suite.split_whitespace().next().unwrap_or_default();
        for test in
            suite.split("Run Summary").take(1).flat_map(|suite| suite.split("  Test: ").skip(1))
        {
            let (title, log) = test.split_once(" ...").expect("a title");
            tests.push((format!("{name}.{title}"), log.to_owned()));
        }
    }
    tests
}

#[test]
fn the_conformance_suite_passes_without_skipping_a_supported_command() {
    let Some((stage, _)) = start(&["a"], &[]) else { return };
    let path = url(&stage, "a");
    // The suite answers no NOP on a path that it is not using, so only the tests that need two paths get them.
    // They run first, because one of them expects zeroes in a block that it has not cleared.
    let mut tests = run_suites("MultipathIO", &[&path, &path]);
    tests.extend(run_suites(SUITES, &[&path]));
    for (name, log) in &tests {
        let assertions: Vec<_> = log.lines().filter(|line| line.contains(".c:")).collect();
        let is_excused = DEFECTIVE.iter().any(|(defective, assertion)| {
            name == defective && assertions.len() == 1 && assertions[0].contains(assertion)
        });
        assert!(is_excused || assertions.is_empty() && log.contains("passed"), "{name}: {log}");
        let is_expected = |line: &str| SKIPS.iter().any(|reason| line.contains(reason));
        assert!(log.lines().filter(|line| line.contains("SKIP")).all(is_expected), "{name}: {log}");
    }
    assert_eq!(tests.len(), TESTS);
}

#[test]
fn libiscsi_discovers_with_mutual_chap_and_qemu_copies_an_image_through_both_portals() {
    let Some((stage, allowed)) = start(&["a", "b"], &["--mutual"]) else { return };
    let listed =
        tool(&["iscsi-ls", "-i", INITIATORS[0], &format!("iscsi://{}", stage.portals["b"])]);
    assert!(listed.contains(&stage.iqn), "{listed}");
    let hidden = tool(&[
        "iscsi-ls",
        "-i",
        "iqn.2026-01.example:stranger",
        &format!("iscsi://{}", stage.portals["b"]),
    ]);
    assert!(!hidden.contains(&stage.iqn), "{hidden}");
    let inquire = |secret: &str| {
        let url = format!(
            "{}?target_user={}&target_password={secret}",
            url(&stage, "a"),
            text(&allowed["targetUser"])
        );
        try_tool(&["iscsi-inq", "-i", INITIATORS[0], &url]).1
    };
    let inquiry = inquire(&text(&allowed["targetSecret"]));
    assert!(inquiry.contains("Vendor:TIDEWATR"), "{inquiry}");
    let refusal = inquire("another-secret-1");
    assert!(refusal.contains("Invalid CHAP_R"), "{refusal}");

    let image = stage.cluster.directory().join("image").display().to_string();
    let mut data: Vec<u8> =
        (0..6 << 20).map(|index: u32| (index % 251 + index / 4096) as u8).collect();
    data.resize(SIZE_BYTES as usize, 0);
    fs::write(&image, data).expect("written");
    let [first, second] = ["a", "b"].map(|host| {
        let file = serde_json::json!({
            "driver": "iscsi", "transport": "tcp", "portal": stage.portals[host], "target": stage.iqn, "lun": 0,
            "initiator-name": INITIATORS[0], "user": USER, "password": SECRET, "header-digest": "crc32c",
        });
        format!("json:{}", serde_json::json!({ "driver": "raw", "file": file }))
    });
    tool(&["qemu-img", "convert", "-n", "-W", "-f", "raw", "-O", "raw", &image, &first]);
    tool(&["qemu-img", "compare", "-f", "raw", &image, &second]);
    tool(&["qemu-io", "-d", "unmap", "-c", "discard 2M 2M", "-c", "read -P 0 2M 2M", &second]);
    // QEMU requires a GET LBA STATUS reply to start at the requested block, even inside a physical block.
    let map: Value = serde_json::from_str(&tool(&[
        "qemu-img",
        "map",
        "--output=json",
        "--start-offset=512",
        &first,
    ]))
    .expect("JSON");
    let runs = map.as_array().expect("a list").iter().filter(|run| run["data"] == true);
    let runs: Vec<_> = runs
        .map(|run| [&run["start"], &run["length"]].map(|bytes| bytes.as_u64().expect("a number")))
        .collect();
    assert_eq!(runs, [[512, (2 << 20) - 512], [4 << 20, 2 << 20]]);
}
