//! A history as EDN, for Jepsen and Knossos.
//!
//! The history of one block is one of Knossos' `cas-register`: values are numbers, `nil` where
//! nothing was ever written. The history of all blocks has `[block value]` in place of each value, as
//! `jepsen.independent` does. An operation on several registers becomes one on each, at the same times, each by a
//! process of its own, since a process does one thing at a time. The first keeps its process; where `n` is above every
//! process number of the history, the next is by the process `n` further on, and so forth.

use std::io::{self, Write};

use super::{Event, Kind, Op, Process, UNWRITTEN, Value};

/// Writes the events that concern `block`, or all of them.
///
/// # Errors
///
/// Returns any I/O error from `out`.
pub fn write_edn(out: &mut impl Write, events: &[Event], block: Option<u64>) -> io::Result<()> {
    let mut index = 0;
    let processes = processes(events);
    for event in events {
        let process = |at: u32| match event.process {
            Process::Client(number) => (number + u64::from(at) * processes).to_string(),
            Process::Nemesis => ":nemesis".to_owned(),
        };
        match (event.process, event.block) {
            (Process::Nemesis, _) => line(out, event, index, &process(0), &text(&event.value))?,
            (Process::Client(_), None) if matches!(event.op, Op::Add | Op::Audit) => {
                line(out, event, index, &process(0), &text(&event.value))?;
            }
            (Process::Client(_), None) => continue,
            (Process::Client(_), Some(first)) => {
                for at in 0..event.span {
                    let register = first + u64::from(at);
                    let value = register_value(event, at as usize);
                    let value = match block {
                        None => format!("[{register} {value}]"),
                        Some(block) if block == register => value,
                        Some(_) => continue,
                    };
                    line(out, event, index, &process(at), &value)?;
                    index += 1;
                }
                continue;
            }
        }
        index += 1;
    }
    Ok(())
}

/// Every process number is below this.
fn processes(events: &[Event]) -> u64 {
    let above = |event: &Event| match event.process {
        Process::Client(number) => number + 1,
        Process::Nemesis => 0,
    };
    events.iter().map(above).max().unwrap_or(0)
}

fn line(
    out: &mut impl Write,
    event: &Event,
    index: u64,
    process: &str,
    value: &str,
) -> io::Result<()> {
    let kind = match event.kind {
        Kind::Invoke => "invoke",
        Kind::Ok => "ok",
        Kind::Fail => "fail",
        Kind::Info => "info",
    };
    let op = match event.op {
        // Jepsen models the entries as a set, so an audit is a read.
        Op::Read | Op::Audit => "read",
        // To Knossos zeroes are a write like any other.
        Op::Write | Op::Zero | Op::Discard => "write",
        Op::Cas => "cas",
        Op::Flush => "flush",
        Op::Attach => "attach",
        Op::Add => "add",
        Op::Fault => "fault",
        Op::Heal => "heal",
        Op::Replace => "replace",
        Op::Copies => "copies",
        Op::Stage => "stage",
        Op::State => "state",
        Op::Store => "store",
        Op::Log => "log",
        Op::Content => "content",
        Op::Reign => "reign",
        Op::Memory => "memory",
        Op::Coded => "coded",
        Op::Manage => "manage",
        Op::Health => "health",
        Op::Evict => "evict",
    };
    write!(
        out,
        "{{:index {index}, :time {}, :type :{kind}, :process {process}, :f :{op}, :value {value}",
        event.time
    )?;
    if let Some(error) = &event.error {
        write!(out, ", :error {}", quoted(error))?;
    }
    writeln!(out, "}}")
}

fn register_value(event: &Event, at: usize) -> String {
    match &event.value {
        Value::One(value) => number(*value),
        Value::Many(pair) if event.op == Op::Cas => {
            let numbers: Vec<_> = pair.iter().copied().map(number).collect();
            format!("[{}]", numbers.join(" "))
        }
        Value::Many(each) => each.get(at).copied().map_or_else(|| "nil".to_owned(), number),
        Value::None | Value::Text(_) => "nil".to_owned(),
    }
}

fn number(value: i64) -> String {
    if value == UNWRITTEN { "nil".to_owned() } else { value.to_string() }
}

fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => quoted(text),
        Value::One(number) => number.to_string(),
        Value::Many(entries) => {
            let entries: Vec<_> = entries.iter().map(ToString::to_string).collect();
            format!("#{{{}}}", entries.join(" "))
        }
        Value::None => "nil".to_owned(),
    }
}

fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        if matches!(c, '"' | '\\') {
            out.push('\\');
        }
        out.push(if c == '\n' { ' ' } else { c });
    }
    out.push('"');
    out
}
