//! Thread-safe recording of the history.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufWriter, Write as _},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use crate::history::{Event, Kind, Op, Process, RegisterValue, Value, write_json};

/// The most events in one run, which take about a gigabyte of memory. A run that reaches this limit ends early.
const EVENTS_MAX: usize = 4_000_000;
/// A written value is the process number shifted by this many bits, plus a counter. It fits JSON's 53-bit
/// integers.
const COUNTER_BITS: u32 = 24;

/// Records the history of a run in progress. The lock orders the events of all threads by time.
pub(crate) struct Recorder {
    begun: Instant,
    next_process: AtomicU64,
    state: Mutex<Recording>,
}

struct Recording {
    events: Vec<Event>,
    /// Processes with an operation in flight.
    open: BTreeSet<u64>,
    out: BufWriter<File>,
    /// The first error in writing the history file. Such an error invalidates the run.
    broken: Option<io::Error>,
}

impl Recorder {
    /// Records into a file of JSON lines.
    pub(crate) fn new(file: File) -> Self {
        let out = BufWriter::new(file);
        let state = Recording { events: Vec::new(), open: BTreeSet::new(), out, broken: None };
        Self { begun: Instant::now(), next_process: AtomicU64::new(0), state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, Recording> {
        self.state.lock().expect("no panic while held")
    }

    /// Nanoseconds since the run began.
    pub(crate) fn now(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64
    }

    /// Timestamps an event and appends it to the history.
    fn put(&self, event: Event) {
        let mut state = self.state();
        let event = Event { time: self.now(), ..event };
        if let Process::Client(process) = event.process {
            if event.kind == Kind::Invoke {
                state.open.insert(process);
            } else {
                state.open.remove(&process);
            }
        }
        if let Err(error) = write_json(&mut state.out, &event) {
            state.broken.get_or_insert(error);
        }
        state.events.push(event);
    }

    /// Records what the nemesis does.
    pub(crate) fn nemesis(&self, op: Op, text: impl Into<String>) {
        self.put(Event::nemesis(0, op, text));
    }

    /// Operations in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.state().open.len()
    }

    /// Events so far.
    pub(crate) fn len(&self) -> usize {
        self.state().events.len()
    }

    /// Whether `condition` holds for the events recorded so far.
    pub(crate) fn satisfies(&self, condition: impl Fn(&[Event]) -> bool) -> bool {
        condition(&self.state().events)
    }

    /// Whether the history has reached its size limit.
    pub(crate) fn is_full(&self) -> bool {
        self.len() >= EVENTS_MAX
    }

    /// Allocates an unused process number.
    fn new_process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Flushes the file and returns all events.
    ///
    /// # Errors
    ///
    /// If any of it could not be written to the file.
    pub(crate) fn finish(self) -> io::Result<Vec<Event>> {
        let mut state = self.state.into_inner().expect("no panic while held");
        state.out.flush()?;
        state.broken.map_or(Ok(state.events), Err)
    }
}

/// Records the operations of one logical process, one at a time. Takes a new process number after an
/// operation of unknown outcome.
pub(crate) struct ProcessLog<'a> {
    recorder: &'a Recorder,
    process: u64,
    counter: u64,
    pub(crate) session: Option<u64>,
}

/// An operation and its arguments.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) op: Op,
    pub(crate) block: Option<u64>,
    pub(crate) span: u32,
    pub(crate) value: Value,
}

impl<'a> ProcessLog<'a> {
    pub(crate) fn new(recorder: &'a Recorder, session: Option<u64>) -> Self {
        Self { recorder, process: recorder.new_process(), counter: 0, session }
    }

    pub(crate) fn process(&self) -> u64 {
        self.process
    }

    /// A value that no other write of the run has.
    pub(crate) fn fresh(&mut self) -> RegisterValue {
        self.counter += 1;
        ((self.process << COUNTER_BITS) | self.counter).cast_signed()
    }

    fn event(&self, kind: Kind, call: &Call) -> Event {
        Event {
            time: 0,
            process: Process::Client(self.process),
            kind,
            op: call.op,
            block: call.block,
            span: call.span,
            value: call.value.clone(),
            session: self.session,
            error: None,
        }
    }

    /// Records the start of an operation.
    pub(crate) fn invoke(&self, call: &Call) {
        self.recorder.put(self.event(Kind::Invoke, call));
    }

    /// Records success. `found` is the result of a read.
    pub(crate) fn ok(&self, call: &Call, found: Option<Value>) {
        let event = self.event(Kind::Ok, call);
        let value = found.unwrap_or_else(|| call.value.clone());
        self.recorder.put(Event { value, ..event });
    }

    /// Records that the operation did not take effect.
    pub(crate) fn fail(&self, call: &Call, error: impl Into<String>) {
        let event = self.event(Kind::Fail, call);
        self.recorder.put(Event { error: Some(error.into()), ..event });
    }

    /// Records an unknown outcome and switches to a new process number.
    pub(crate) fn info(&mut self, call: &Call, error: impl Into<String>) {
        let event = self.event(Kind::Info, call);
        self.recorder.put(Event { error: Some(error.into()), ..event });
        self.process = self.recorder.new_process();
        self.counter = 0;
    }
}
