#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Sets webhooks, and maintains the queue of notifications.

use super::{Step, events::Note};
use crate::state::{
    failover::Agent,
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
    webhooks::{Change, Cursor, Event, Hook, Kind, Notification, Op, QUEUED_MAX, Topic, bounded},
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Set { kind, hook } => Ok(set(step, *kind, hook.as_ref())),
        Op::Announce(changes) => announce(step, changes),
        Op::Delivered { through } => Ok(delivered(step, *through)),
    }
}

fn set(step: &mut Step<'_>, kind: Kind, hook: Option<&Hook>) -> Applied {
    let tables = &mut step.state.monitoring.webhooks;
    if !tables.hooks.set(kind.name().to_owned(), hook.cloned()) {
        return Applied::Unchanged;
    }
    if kind == Kind::Notifications && hook.is_none() {
        tables.announced.clear();
        delivered(step, u64::MAX);
    }
    let detail = if hook.is_some() { "set" } else { "removed" };
    step.event(EventKind::WebhookChanged, Note::by("operator", kind.name(), detail));
    Applied::Done
}

fn announce(step: &mut Step<'_>, changes: &[Change]) -> Outcome {
    if step.state.monitoring.webhooks.hook(Kind::Notifications).is_none() {
        return Err(Rejected::not_found("no webhook is set"));
    }
    for change in changes {
        let announced = &mut step.state.monitoring.webhooks.announced;
        match change {
            Change::Raise { topic, message } if !announced.contains(&topic.key()) => {
                announced.insert(topic.key(), topic.clone());
                enqueue(step, Event::Raised, topic.clone(), message);
            }
            Change::Raise { .. } => {}
            Change::Clear { key } => {
                if let Some(topic) = announced.remove(key) {
                    enqueue(step, Event::Cleared, topic, "");
                }
            }
        }
    }
    Ok(Applied::Done)
}

fn delivered(step: &mut Step<'_>, through: u64) -> Applied {
    let tables = &mut step.state.monitoring.webhooks;
    let cursor = tables.position();
    let through = through.min(cursor.issued);
    if through <= cursor.delivered {
        return Applied::Unchanged;
    }
    let ids: Vec<_> = tables.queue.range(..=through).map(|(&id, _)| id).collect();
    for id in ids {
        tables.queue.remove(&id);
    }
    tables.cursor.insert(Single, Cursor { delivered: through, ..cursor });
    Applied::Done
}

/// Queues the notification of a failover in the log entry that performs it, so that no change of leader can lose it.
pub(super) fn failed_over(step: &mut Step<'_>, program: &str, to: &Agent, reason: &str) {
    if step.state.monitoring.webhooks.hook(Kind::Notifications).is_none() {
        return;
    }
    let topic = Topic {
        code: String::new(),
        severity: "warning".to_owned(),
        subject: bounded(program),
        host: bounded(&to.topology.host),
    };
    let message = format!("the program is failing over to instance {}: {reason}", to.instance);
    enqueue(step, Event::Failover, topic, &message);
}

fn enqueue(step: &mut Step<'_>, event: Event, topic: Topic, message: &str) {
    let notification =
        Notification { event, time_ms: step.now_ms, topic, message: bounded(message) };
    let tables = &mut step.state.monitoring.webhooks;
    let mut cursor = tables.position();
    cursor.issued += 1;
    tables.cursor.insert(Single, cursor);
    tables.queue.insert(cursor.issued, notification);
    if let Some(oldest) = cursor.issued.checked_sub(QUEUED_MAX as u64) {
        tables.queue.remove(&oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{command::Command, webhooks::SecretUrl},
        testing::World,
    };

    const URL: &str = "http://127.0.0.1:9/s3cret";

    fn set_hook(is_set: bool) -> Command {
        let hook = is_set.then(|| Hook { url: SecretUrl::new(URL.to_owned()), every_ms: 0 });
        Command::Webhooks(Op::Set { kind: Kind::Notifications, hook })
    }

    fn raise(subject: usize) -> Change {
        let topic = Topic { code: "X".into(), subject: subject.to_string(), ..Topic::default() };
        Change::Raise { topic, message: "é".repeat(1_000) }
    }

    fn queued(world: &World) -> Vec<(u64, Event)> {
        world.state.monitoring.webhooks.queue.iter().map(|(&id, one)| (id, one.event)).collect()
    }

    #[test]
    fn repeated_announcements_are_queued_once() {
        let mut world = World::new(0);
        let announce = |change| Command::Webhooks(Op::Announce(vec![change]));
        assert!(world.run(announce(raise(1))).is_err(), "no webhook is set");
        world.run(set_hook(true)).expect("set");
        let clear = Change::Clear { key: "X 1".to_owned() };
        for change in [raise(1), raise(1), clear.clone(), clear] {
            world.run(announce(change)).expect("applied");
        }
        assert_eq!(queued(&world), [(1, Event::Raised), (2, Event::Cleared)]);
        world.run(Command::Webhooks(Op::Delivered { through: 1 })).expect("applied");
        assert_eq!(queued(&world), [(2, Event::Cleared)]);
    }

    #[test]
    fn a_full_queue_drops_its_oldest_notifications_and_removal_empties_it() {
        let mut world = World::new(0);
        world.run(set_hook(true)).expect("set");
        let changes = (0..QUEUED_MAX + 5).map(raise).collect();
        world.run(Command::Webhooks(Op::Announce(changes))).expect("applied");
        assert_eq!((queued(&world).len(), queued(&world)[0].0), (QUEUED_MAX, 6));
        world.run(set_hook(false)).expect("removed");
        let tables = &world.state.monitoring.webhooks;
        assert_eq!((tables.queue.len(), tables.announced.len()), (0, 0));
    }

    #[test]
    fn neither_the_command_nor_the_state_prints_the_url() {
        let mut world = World::new(0);
        world.run(set_hook(true)).expect("set");
        let printed = format!("{:?} {:?}", set_hook(true), world.state);
        assert!(printed.contains("WebhookChanged") && !printed.contains("s3cret"), "{printed}");
    }
}
