//! FUSE replies that are delayed, or held until released.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard},
    time::{Duration, Instant},
};

/// Callback that sends the operation's result, or an error if the disk is gone.
pub(super) type Answer = Box<dyn FnOnce(Outcome) + Send>;

/// How a deferred operation completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Gone,
}

/// When to send a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    Now,
    After(Duration),
    /// Hold the reply until it is released.
    Held,
    /// Fail immediately, because the disk is gone.
    Never,
}

#[derive(Default)]
struct Queue {
    due: Vec<(Instant, Answer)>,
    held: Vec<Answer>,
    is_over: bool,
}

/// Queue of deferred replies, shared by the FUSE thread and the fault injector.
#[derive(Default)]
pub(super) struct Held {
    queue: Mutex<Queue>,
    changed: Condvar,
}

impl Held {
    /// Creates the queue and its timer thread, which runs until [`Held::close`].
    pub(super) fn start() -> std::io::Result<Arc<Self>> {
        let held = Arc::<Self>::default();
        let own = held.clone();
        std::thread::Builder::new().name("held-answers".to_owned()).spawn(move || own.work())?;
        Ok(held)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no panic while held")
    }

    pub(super) fn give(&self, when: When, answer: Answer) {
        match when {
            When::Now => answer(Outcome::Done),
            When::After(time) => self.queue().due.push((Instant::now() + time, answer)),
            When::Held => self.queue().held.push(answer),
            When::Never => answer(Outcome::Gone),
        }
        self.changed.notify_one();
    }

    /// Number of replies currently held.
    pub(super) fn count(&self) -> usize {
        self.queue().held.len()
    }

    /// Sends all held and delayed replies now.
    pub(super) fn let_go(&self, outcome: Outcome) {
        let (due, held) = {
            let mut queue = self.queue();
            (std::mem::take(&mut queue.due), std::mem::take(&mut queue.held))
        };
        let due = due.into_iter().map(|(_, answer)| answer);
        held.into_iter().chain(due).for_each(|answer| answer(outcome));
    }

    pub(super) fn close(&self) {
        self.queue().is_over = true;
        self.changed.notify_one();
        self.let_go(Outcome::Gone);
    }

    fn work(&self) {
        let mut queue = self.queue();
        while !queue.is_over {
            let now = Instant::now();
            let ready = queue.due.iter().position(|(due, _)| *due <= now);
            if let Some(at) = ready {
                let (_, answer) = queue.due.swap_remove(at);
                drop(queue);
                answer(Outcome::Done);
                queue = self.queue();
                continue;
            }
            let next = queue.due.iter().map(|(due, _)| *due).min();
            queue = match next {
                Some(due) => {
                    let wait = due.saturating_duration_since(now);
                    self.changed.wait_timeout(queue, wait).expect("no panic while held").0
                }
                None => self.changed.wait(queue).expect("no panic while held"),
            };
        }
    }
}
