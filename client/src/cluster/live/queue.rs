//! Decides which chunk a live restore copies next: demands, then read-ahead, then the source's order, then the rest.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

/// Concurrent copies.
const COPIES_MAX: usize = 16;
/// The copies that a demand can always use, and that others leave free while clients are asking.
const RESERVED: usize = 4;
/// Clients repeat the demands that exceed this.
const DEMANDS_MAX: usize = 1024;
/// Chunks that are copied ahead of a sequential reader. The window doubles with each of its demands.
const WINDOW_MIN: u64 = 4;
const WINDOW_MAX: u64 = 128;
/// Recent demands that are remembered as the possible start of a sequential read.
const READERS_MAX: usize = 32;

/// A set of chunks, at one bit each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Chunks(BTreeMap<u64, u64>);

impl Chunks {
    pub(super) fn insert(&mut self, chunk: u64) {
        *self.0.entry(chunk / 64).or_default() |= 1 << (chunk % 64);
    }

    fn contains(&self, chunk: u64) -> bool {
        self.0.get(&(chunk / 64)).is_some_and(|word| word >> (chunk % 64) & 1 == 1)
    }

    fn remove(&mut self, chunk: u64) -> bool {
        let was_present = self.contains(chunk);
        if let Some(word) = self.0.get_mut(&(chunk / 64)) {
            *word &= !(1 << (chunk % 64));
            if *word == 0 {
                self.0.remove(&(chunk / 64));
            }
        }
        was_present
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn len(&self) -> u64 {
        self.0.values().map(|word| u64::from(word.count_ones())).sum()
    }

    fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|(&at, &word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        })
    }
}

/// A copy that may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fetch {
    pub(super) chunk: u64,
    /// A client waits, so even a chunk of zeroes must be copied.
    pub(super) is_demanded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Copied,
    /// The chunk has only zeroes, as it will when the restore has finished, so nothing was copied.
    Skipped,
    Damaged,
    /// The source or the cluster is unavailable.
    Failed,
}

#[derive(Debug)]
struct Running {
    is_demanded: bool,
    /// The chunk was taken from [`Queue::missing`].
    is_due: bool,
}

/// A client that may be reading sequentially.
#[derive(Debug)]
struct Reader {
    /// The chunks after its last demand that are copied in advance.
    ahead: Range<u64>,
    /// The part of `ahead` that has yet to be started.
    pending: Range<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The chunks of the present pass that have not been started.
    missing: Chunks,
    skipped: Chunks,
    /// The chunks that were damaged when they were last read, and that the volume still lacks.
    damaged: Chunks,
    order: VecDeque<u64>,
    demanded: VecDeque<u64>,
    /// Newest first.
    readers: VecDeque<Reader>,
    running: BTreeMap<u64, Running>,
}

impl Queue {
    pub(super) fn set_order(&mut self, order: Vec<u64>) {
        self.order = order.into();
    }

    /// Begins a pass over the chunks that the volume lacks. Returns false if none of them needs a copy.
    pub(super) fn begin_pass(&mut self, mut lacking: Chunks) -> bool {
        for chunk in self.skipped.iter() {
            lacking.remove(chunk);
        }
        for chunk in self.damaged.clone().iter().filter(|&chunk| !lacking.contains(chunk)) {
            self.damaged.remove(chunk);
        }
        self.missing = lacking;
        !self.missing.is_empty()
    }

    pub(super) fn is_pass_over(&self) -> bool {
        self.missing.is_empty() && !self.running.values().any(|running| running.is_due)
    }

    /// The number of chunks that the volume is known to lack.
    pub(super) fn remaining(&self) -> u64 {
        let is_due = |chunk: &u64| self.running.get(chunk).is_some_and(|running| running.is_due);
        let due = self.running.keys().filter(|chunk| is_due(chunk)).count();
        let given_up = self.damaged.iter().filter(|at| !self.missing.contains(*at) && !is_due(at));
        self.missing.len() + (due + given_up.count()) as u64
    }

    /// The damaged chunks, as ascending ranges.
    pub(super) fn damaged(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for chunk in self.damaged.iter() {
            match ranges.last_mut() {
                Some(last) if last.end == chunk => last.end += 1,
                _ => ranges.push(chunk..chunk + 1),
            }
        }
        ranges
    }

    pub(super) fn demand(&mut self, chunk: u64) {
        if let Some(running) = self.running.get_mut(&chunk) {
            if std::mem::replace(&mut running.is_demanded, true) {
                return;
            }
        } else if self.demanded.len() < DEMANDS_MAX && !self.demanded.contains(&chunk) {
            self.demanded.push_back(chunk);
        } else {
            return;
        }
        self.follow_reader(chunk);
    }

    /// A sequential reader asks for a chunk that is being copied in advance, or for the first one after those.
    fn follow_reader(&mut self, chunk: u64) {
        let continues = |reader: &Reader| (reader.ahead.start..=reader.ahead.end).contains(&chunk);
        let known = self.readers.iter().position(continues).and_then(|at| self.readers.remove(at));
        let window = known.map_or(0, |reader| {
            (2 * (reader.ahead.end - reader.ahead.start)).clamp(WINDOW_MIN, WINDOW_MAX)
        });
        let ahead = chunk + 1..chunk + 1 + window;
        self.readers.push_front(Reader { pending: ahead.clone(), ahead });
        self.readers.truncate(READERS_MAX);
    }

    /// Returns the next copy, if there is room for one. `is_in_use` means that a client has asked for a chunk recently.
    pub(super) fn start(&mut self, is_in_use: bool) -> Option<Fetch> {
        let demands = self.running.values().filter(|running| running.is_demanded).count();
        if (self.running.len() < COPIES_MAX || demands < RESERVED)
            && let Some(chunk) = self.demanded.pop_front()
        {
            let is_due = self.missing.remove(chunk);
            self.running.insert(chunk, Running { is_demanded: true, is_due });
            return Some(Fetch { chunk, is_demanded: true });
        }
        let limit = if is_in_use { COPIES_MAX - RESERVED } else { COPIES_MAX };
        while self.running.len() < limit && !self.missing.is_empty() {
            let ahead = self.readers.iter_mut().find_map(|reader| reader.pending.next());
            let chunk =
                ahead.or_else(|| self.order.pop_front()).or_else(|| self.missing.iter().next())?;
            if !self.missing.remove(chunk) {
                continue;
            }
            if let Some(running) = self.running.get_mut(&chunk) {
                running.is_due = true;
            } else {
                self.running.insert(chunk, Running { is_demanded: false, is_due: true });
                return Some(Fetch { chunk, is_demanded: false });
            }
        }
        None
    }

    /// Records the end of a copy. Returns whether a client waits for this outcome.
    pub(super) fn finish(&mut self, chunk: u64, outcome: Outcome) -> bool {
        let Running { is_demanded, is_due } =
            self.running.remove(&chunk).expect("the copy was started");
        match outcome {
            Outcome::Copied => {
                self.damaged.remove(chunk);
            }
            Outcome::Damaged => self.damaged.insert(chunk),
            Outcome::Skipped => {
                self.damaged.remove(chunk);
                self.skipped.insert(chunk);
                if is_demanded {
                    self.demanded.push_front(chunk);
                }
            }
            Outcome::Failed if is_due => self.missing.insert(chunk),
            Outcome::Failed => {}
        }
        is_demanded && matches!(outcome, Outcome::Copied | Outcome::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn chunks(all: impl IntoIterator<Item = u64>) -> Chunks {
        let mut set = Chunks::default();
        all.into_iter().for_each(|chunk| set.insert(chunk));
        set
    }

    fn start_all(queue: &mut Queue, is_in_use: bool) -> Vec<u64> {
        std::iter::from_fn(|| queue.start(is_in_use)).map(|fetch| fetch.chunk).collect()
    }

    #[test]
    fn demands_precede_the_order_and_always_find_room() {
        let mut queue = Queue::default();
        queue.begin_pass(chunks(0..1000));
        queue.set_order(vec![700, 5000, 300, 700]);
        queue.demand(900);
        let started = start_all(&mut queue, false);
        assert_eq!((&started[..5], started.len()), (&[900, 700, 300, 0, 1][..], COPIES_MAX));
        for chunk in [500, 600, 800, 850] {
            queue.demand(chunk);
        }
        assert_eq!(start_all(&mut queue, true), [500, 600, 800]);
    }

    #[test]
    fn a_sequential_reader_gets_a_growing_window() {
        let mut queue = Queue::default();
        queue.begin_pass(chunks(0..1000));
        let mut serve = |chunk| {
            queue.demand(chunk);
            let started = start_all(&mut queue, true);
            for &chunk in &started {
                queue.finish(chunk, Outcome::Copied);
            }
            started.into_iter().filter(|&chunk| chunk >= 500).collect::<Vec<_>>()
        };
        assert_eq!(serve(500), [500]);
        assert_eq!(serve(501), [501, 502, 503, 504, 505]);
        assert_eq!(serve(506), (506..515).collect::<Vec<_>>());
    }

    proptest! {
        #[test]
        fn passes_end_only_when_every_chunk_with_data_is_copied(
            order in vec(0..200_u64, 0..20), events in vec((0..200_u64, 0..6_u8), 0..300),
        ) {
            let is_hole = |chunk: u64| chunk.is_multiple_of(7);
            let mut queue = Queue::default();
            queue.set_order(order);
            let mut copied = BTreeSet::new();
            let mut running: Vec<Fetch> = Vec::new();
            let mut events = events.into_iter();
            for step in 0.. {
                prop_assert!(step < 10_000, "the restore never ends");
                let lacking = || chunks((0..150).filter(|chunk| !copied.contains(chunk)));
                if queue.is_pass_over() && !queue.begin_pass(lacking()) {
                    break;
                }
                let (number, event) = events.next().unwrap_or((0, 5));
                if event < 2 {
                    queue.demand(number);
                }
                while let Some(fetch) = queue.start(event % 2 == 0) {
                    prop_assert!(running.iter().all(|other| other.chunk != fetch.chunk));
                    running.push(fetch);
                }
                prop_assert!(running.len() <= COPIES_MAX + RESERVED);
                if !running.is_empty() {
                    let Fetch { chunk, is_demanded } = running.remove(number as usize % running.len());
                    let outcome = match event {
                        2 => Outcome::Failed,
                        3 => Outcome::Damaged,
                        _ if is_hole(chunk) && !is_demanded => Outcome::Skipped,
                        _ => Outcome::Copied,
                    };
                    copied.extend((outcome == Outcome::Copied).then_some(chunk));
                    let is_awaited = queue.finish(chunk, outcome);
                    prop_assert!(is_awaited || !is_demanded || outcome == Outcome::Failed);
                }
            }
            prop_assert!((0..150).all(|chunk| is_hole(chunk) || copied.contains(&chunk)));
            prop_assert_eq!(queue.remaining(), 0);
        }
    }
}
