//! Register access through a client subprocess that can be killed or paused. The subprocess is this same
//! binary. It exchanges one JSON line per request and reply, and each reply carries its wall-clock time.

use std::{
    io::{self, BufRead, BufReader, Write},
    process::{ChildStdin, ChildStdout, Stdio},
    time::SystemTime,
};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tidewater_client::{Open, blocking::Disk};
use tidewater_launcher::{PARENT_VARIABLE, follow_parent};

use super::{Device, Failure, Registers, open};
use crate::{
    clients::{Client, Clients},
    command::own_program,
    content::Layout,
    history::RegisterValue,
};

/// This program's command for a client.
const COMMAND: &str = "client";

/// A client's configuration, sent as the first line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Role {
    pub(super) endpoints: Vec<String>,
    pub(super) only_reads: bool,
    pub(super) layout: Layout,
    /// Whether the client runs in the clients' network namespace, if there is one.
    pub(super) away: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Ask {
    Read { first: u64, span: u32 },
    Write { first: u64, span: u32, value: RegisterValue },
    Zero { first: u64, span: u32, discard: bool },
    Cas { register: u64, from: RegisterValue, to: RegisterValue },
    Flush,
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Done,
    Found(Vec<RegisterValue>),
    Compared(bool),
}

type Reply = Result<Answer, Failure>;

#[derive(Serialize, Deserialize)]
struct Response {
    reply: Reply,
    /// Time of the reply, by the client's wall clock.
    at: SystemTime,
}

// ---------- parent process ----------

/// A client, started when it is needed.
pub(super) struct Remote<'a> {
    clients: &'a Clients,
    role: Role,
    process: Option<Process<'a>>,
}

struct Process<'a> {
    client: Client<'a>,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl<'a> Remote<'a> {
    pub(super) fn new(clients: &'a Clients, role: Role) -> Self {
        Self { clients, role, process: None }
    }

    fn ask(&mut self, ask: &Ask) -> Reply {
        let mut process = self.process.take().ok_or_else(|| no_client(&"it was not started"))?;
        let reply =
            process.exchange(ask).map_err(|error| Failure { maybe: true, ..no_client(&error) })?;
        self.process = Some(process);
        reply
    }

    fn done(&mut self, ask: &Ask) -> Result<(), Failure> {
        self.ask(ask).map(drop)
    }
}

fn no_client(why: &dyn ToString) -> Failure {
    Failure { maybe: false, fenced: false, text: format!("the client: {}", why.to_string()) }
}

impl<'a> Process<'a> {
    /// Starts a client and waits until it has attached the volume.
    fn start(clients: &'a Clients, role: &Role) -> anyhow::Result<Self> {
        let mut command = clients.command(&own_program()?, role.away);
        command.arg(COMMAND).env(PARENT_VARIABLE, std::process::id().to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let pipes = |child: &mut std::process::Child| (child.stdin.take(), child.stdout.take());
        let (client, (to, from)) = clients.start(&mut command, pipes)?;
        let to = to.context("a pipe")?;
        let from = BufReader::new(from.context("a pipe")?);
        let mut process = Self { client, to, from };
        process.exchange(role)?.map_err(|failure| anyhow::anyhow!(failure.text))?;
        Ok(process)
    }

    /// Sends one line and returns the reply.
    fn exchange(&mut self, line: &impl Serialize) -> io::Result<Reply> {
        let asked = SystemTime::now();
        write_line(&mut self.to, line)?;
        let mut output = String::new();
        self.from.read_line(&mut output)?;
        // Parsing fails on an empty or partial line if the client was killed.
        let Response { reply, at } = serde_json::from_str(&output)?;
        if !(asked..=SystemTime::now()).contains(&at) {
            self.client.note_wrong_time();
        }
        Ok(reply)
    }
}

fn write_line(to: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    to.write_all(&text)?;
    to.flush()
}

impl Registers for Remote<'_> {
    fn session(&mut self) -> Result<Option<u64>, Failure> {
        if self.process.is_none() {
            let started = Process::start(self.clients, &self.role);
            self.process = Some(started.map_err(|error| no_client(&format!("{error:#}")))?);
        }
        Ok(None)
    }

    fn read(&mut self, first: u64, span: u32) -> Result<Vec<RegisterValue>, Failure> {
        match self.ask(&Ask::Read { first, span })? {
            Answer::Found(values) => Ok(values),
            other => Err(no_client(&format!("{other:?} to a read"))),
        }
    }

    fn write(&mut self, first: u64, span: u32, value: RegisterValue) -> Result<(), Failure> {
        self.done(&Ask::Write { first, span, value })
    }

    fn zero(&mut self, first: u64, span: u32, discard: bool) -> Result<(), Failure> {
        self.done(&Ask::Zero { first, span, discard })
    }

    fn cas(
        &mut self,
        register: u64,
        from: RegisterValue,
        to: RegisterValue,
    ) -> Result<bool, Failure> {
        match self.ask(&Ask::Cas { register, from, to })? {
            Answer::Compared(is_set) => Ok(is_set),
            other => Err(Failure { maybe: true, ..no_client(&format!("{other:?} to a compare")) }),
        }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.done(&Ask::Flush)
    }
}

// ---------- client process ----------

/// Runs as a client subprocess, serving requests until standard input closes.
///
/// # Errors
///
/// Fails on a malformed request or a broken pipe.
pub fn be_a_client() -> anyhow::Result<()> {
    follow_parent();
    let mut lines = io::stdin().lines();
    let mut out = io::stdout();
    let role = lines.next().context("no role on standard input")??;
    let mut device = match attach(&serde_json::from_str(&role)?) {
        Ok(device) => device,
        Err(error) => {
            let failure = Failure { maybe: false, fenced: false, text: format!("{error:#}") };
            return Ok(exchange(&mut out, Err(failure))?);
        }
    };
    exchange(&mut out, Ok(Answer::Done))?;
    for line in lines {
        exchange(&mut out, answer(&mut device, &serde_json::from_str(&line?)?))?;
    }
    Ok(())
}

fn exchange(to: &mut impl Write, reply: Reply) -> io::Result<()> {
    write_line(to, &Response { reply, at: SystemTime::now() })
}

fn attach(role: &Role) -> anyhow::Result<Device<tidewater_client::Volume>> {
    let options = if role.only_reads { Open::read_only() } else { Open::shared() };
    let volume = open(&role.endpoints, options)?;
    Ok(Device::new(Disk::new(volume)?, role.layout))
}

fn answer(device: &mut impl Registers, ask: &Ask) -> Reply {
    let done = match *ask {
        Ask::Read { first, span } => return device.read(first, span).map(Answer::Found),
        Ask::Cas { register, from, to } => {
            return device.cas(register, from, to).map(Answer::Compared);
        }
        Ask::Write { first, span, value } => device.write(first, span, value),
        Ask::Zero { first, span, discard } => device.zero(first, span, discard),
        Ask::Flush => device.flush(),
    };
    done.map(|()| Answer::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        nemesis::{Clock, Clocks, can_jump},
        net::Place,
        workload::Workload,
    };

    #[test]
    fn an_answer_shows_whether_its_clients_clock_is_right() {
        if let Err(why) = can_jump() {
            tidewater_proto::testing::skip(&why);
            return;
        }
        let program = own_program().expect("known");
        assert!(program.is_file(), "{} is not built", program.display());
        let directory = tempfile::tempdir().expect("a directory");
        let clocks = Clocks::create(directory.path(), [Place::Clients]).expect("clocks");
        let clients = Clients::new(None, clocks.variables(Place::Clients));
        let layout = Workload::Shared.layout(1);
        let nowhere = Role { endpoints: Vec::new(), only_reads: false, layout, away: false };
        let mut ask = |off_s| {
            let clock = Clock { off_s, ..Clock::default() };
            clocks.set(Place::Clients, clock).expect("set");
            let refused = Remote::new(&clients, nowhere.clone()).session().expect_err("no cluster");
            assert!(!refused.maybe, "{refused:?}");
            clients.wrong_times()
        };
        assert_eq!([0, -3600, 3600, 0].map(&mut ask), [0, 1, 2, 2]);
    }
}
