//! An application commits entries one at a time on a mounted file system. The entries are audited after each
//! crash of its machine and at the end.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Stdio},
    thread,
    time::Duration,
};

use anyhow::Context as _;

use super::{RunContext, machine::Machine};
use crate::{
    command::{program, run_with_input},
    history::{Op, Value},
    recorder::{Call, ProcessLog},
};

/// Pause after a crash, or where there is no gateway.
const PAUSE: Duration = Duration::from_millis(200);

/// The application that stores the entries.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ledger {
    /// A database: transactions, with a sum that never changes.
    Bank,
    /// The file system itself: files.
    Files,
}

impl Ledger {
    fn script(self) -> &'static str {
        match self {
            Self::Bank => include_str!("bank.py"),
            Self::Files => include_str!("files.py"),
        }
    }

    /// Runs until the run ends.
    pub(super) fn run(self, context: &RunContext<'_>) -> anyhow::Result<()> {
        let mut is_created = false;
        while !context.is_over() {
            // Treat any error as a machine crash. The disk returns with the gateway.
            if self.live(context, &mut is_created).is_err() {
                thread::sleep(PAUSE);
            }
        }
        anyhow::ensure!(is_created, "the file system was never created");
        Ok(())
    }

    /// Boots a machine, audits it, and adds entries until it crashes or the run ends.
    fn live(self, context: &RunContext<'_>, is_created: &mut bool) -> anyhow::Result<()> {
        let mut machine = start(context)?;
        if !*is_created {
            machine.create_file_system()?;
            *is_created = true;
        }
        let point = machine.mount()?.to_path_buf();
        let mut log = ProcessLog::new(context.recorder, None);
        audit(&mut log, || self.found(&point))?;
        let mut application = Application::start(self, &point)?;
        while !context.is_over() && !machine.has_crashed() {
            let value = log.fresh();
            let call = Call { op: Op::Add, block: None, span: 1, value: Value::One(value) };
            log.invoke(&call);
            if let Err(error) = application.add(value) {
                log.info(&call, error.to_string());
                break;
            }
            log.ok(&call, None);
        }
        // Crash before dropping the application, so that no clean-up reaches the disk.
        machine.crash();
        Ok(())
    }

    /// Runs the final audit on a machine with a cold cache, then checks the file system.
    pub(crate) fn read_all(self, context: &RunContext<'_>) -> anyhow::Result<()> {
        let machine = start(context)?;
        audit(&mut ProcessLog::new(context.recorder, None), || {
            let found = self.found(machine.mount()?)?;
            machine.check()?;
            Ok(found)
        })
    }

    /// The entries that are there, or what is wrong with them.
    fn found(self, point: &Path) -> anyhow::Result<Value> {
        let point = point.to_str().context("the mount point is not valid UTF-8")?;
        let output = run_with_input(&["python3", "-c", self.script(), "audit", point], "")?;
        let (verdict, entries) = output.split_once('\n').unwrap_or((&output, ""));
        if verdict != "ok" {
            return Ok(Value::Text(verdict.to_owned()));
        }
        let entries = entries.split_whitespace().map(str::parse);
        Ok(Value::Many(entries.collect::<Result<_, _>>()?))
    }
}

/// Records what `look` finds.
fn audit(
    log: &mut ProcessLog<'_>,
    look: impl FnOnce() -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    let call = Call { op: Op::Audit, block: None, span: 1, value: Value::None };
    log.invoke(&call);
    match look() {
        Ok(found) => {
            log.ok(&call, Some(found));
            Ok(())
        }
        Err(error) => {
            log.fail(&call, format!("{error:#}"));
            Err(error)
        }
    }
}

fn start<'a>(context: &RunContext<'a>) -> anyhow::Result<Machine<'a>> {
    Machine::start(context, context.gateways.first().context("this workload needs a gateway")?)
}

/// The application process, killed on drop.
struct Application {
    process: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl Application {
    fn start(ledger: Ledger, point: &Path) -> anyhow::Result<Self> {
        let point = point.to_str().context("the mount point is not valid UTF-8")?;
        let mut process = program(&["python3", "-c", ledger.script(), "keep", point])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let to = process.stdin.take();
        let from = process.stdout.take();
        let to = to.context("a pipe")?;
        let from = BufReader::new(from.context("a pipe")?);
        Ok(Self { process, to, from })
    }

    /// Adds an entry and waits until it is committed.
    fn add(&mut self, entry: i64) -> io::Result<()> {
        writeln!(self.to, "{entry}")?;
        let mut output = String::new();
        self.from.read_line(&mut output)?;
        if output.trim() == entry.to_string() {
            Ok(())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("cannot kill a program: {error}");
        }
    }
}
