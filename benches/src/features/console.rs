//! Measures how soon `tidewater up` serves I/O, and how fast Chromium loads the console with 1,000 volumes.

#[expect(dead_code, reason = "the cluster tests use the rest")]
#[path = "../../../cli/tests/cluster/browser.rs"]
mod browser;

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use tidewater_cli::{
    harness::{PARENT_VARIABLE, Ports, ScratchDir, binary, wait_until},
    nbd_client::NbdClient,
};

const LIMIT: Duration = Duration::from_mins(2);
const VOLUMES: usize = 1000;
const LOADS: usize = 5;

pub(super) fn run() -> Result<()> {
    let (directory, mut ports, binary) = (ScratchDir::create(None)?, Ports::claim()?, binary()?);
    let mut address =
        || ports.take().map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));
    let (nbd, console, meta) = (address()?, address()?, address()?);
    let create = |name: &str| {
        let mut command = Command::new(&binary);
        command.args(["volume", "create", name, "--size", "1G", "--endpoint", &meta.to_string()]);
        let output = command.output().map_err(|error| error.to_string())?;
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    };

    let started = Instant::now();
    let mut up = Command::new(&binary)
        .args(["up", "--capacity", "1G", "--dir"])
        .arg(directory.path())
        .args([format!("--listen={meta}"), format!("--nbd-listen={nbd}")])
        .arg(format!("--console-listen={console}"))
        .env(PARENT_VARIABLE, std::process::id().to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut printed = std::io::BufReader::new(up.stdout.take().context("no standard output")?);
    std::io::BufRead::read_line(&mut printed, &mut String::new())?;
    wait_until("the first volume", LIMIT, || create("v0"))?;
    NbdClient::connect(nbd, "v0", LIMIT)?.write(0, &[1; 4096], true)?;
    let seconds = started.elapsed().as_secs_f64();
    println!("first write after `tidewater up` in a new directory: {seconds:.2} s (target 5 s)");

    for index in 1..VOLUMES {
        create(&format!("v{index}")).map_err(anyhow::Error::msg)?;
    }
    let browser = browser::Browser::start();
    for (page, complete) in [("overview", "1,000"), ("volumes", "v999")] {
        let load = |_| {
            browser.open("about:blank");
            let started = Instant::now();
            browser.open(&format!("http://{console}/#{page}"));
            browser.await_text("main", &[complete]);
            started.elapsed().as_secs_f64()
        };
        let mut times: Vec<_> = (0..LOADS).map(load).collect();
        times.sort_by(f64::total_cmp);
        let median = times[LOADS / 2];
        println!("console page {page} with {VOLUMES} volumes: {median:.2} s (target 1 s)");
    }
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&up),
        rustix::process::Signal::TERM,
    )?;
    up.wait()?;
    Ok(())
}
