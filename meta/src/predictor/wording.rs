#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The sentences that explain a decision. The leader writes them, so that the CLI and the console agree.

use std::time::Duration;

use tidewater_predict::{balancer::Arrival, planner::ScoreEffect};
use tidewater_proto::{
    rpc,
    units::{Span, gain_text},
};

use super::{account::Account, follow::Proximity, outcome::Effect};
use crate::state::{
    apply::predict::ACTOR,
    migration::{Phase, Reason},
    predict::Status,
};

fn percent(fraction: f64) -> String {
    format!("{:.0}%", 100.0 * fraction)
}

fn mark(is_assumed: bool) -> &'static str {
    if is_assumed { " (assumed)" } else { "" }
}

/// The cause of the decision, and the gain that was expected.
pub(super) fn why(account: &Account<'_>) -> String {
    let explanation = &account.evidence.explanation;
    let cause = match &account.evidence.proximity {
        Some(proximity) => distance(account, proximity),
        None => overload(account),
    };
    let gain = explanation.promised_gain_seconds;
    let expectation = if let Some(name) = &explanation.room_for {
        format!("This volume is quiet, and makes room for volume {name:?} to leave that server.")
    } else if gain > 0.0 {
        format!("The move was expected to avoid {} of {}.", gain_text(gain), cost(account))
    } else if let Some(proximity) = &account.evidence.proximity {
        match proximity.arrival {
            Arrival::Holder => "The segments were idle, so no gain was expected yet.".to_owned(),
            _ => "No gain was expected before the program arrives there.".to_owned(),
        }
    } else {
        "The move lowers the overload over the whole period, so no gain was expected for one peak."
            .to_owned()
    };
    format!("{cause} {expectation}")
}

/// The cost in which the decision's gain is counted.
fn cost(account: &Account<'_>) -> &'static str {
    if account.evidence.proximity.is_some() { "waiting" } else { "overload" }
}

fn distance(account: &Account<'_>, proximity: &Proximity) -> String {
    let role = match proximity.arrival {
        Arrival::Announced => "to which the program is moving",
        Arrival::Standby => "which runs the program's standby",
        _ => "which uses the volume",
    };
    let assumed = account.evidence.assumed.as_ref().map_or([false; 2], |a| a.round_trips);
    let [before, after] = [0, 1]
        .map(|side| format!("{:.2} ms{}", proximity.distances[side] * 1e3, mark(assumed[side])));
    format!(
        "The move shortens the round trip from host {}, {role}: {before} -> {after}.",
        proximity.host
    )
}

fn overload(account: &Account<'_>) -> String {
    let evidence = &account.evidence;
    let explanation = &evidence.explanation;
    let Some(trigger) = &explanation.trigger else {
        let load = percent(explanation.source_utilisation);
        return format!("A server was expected to reach {load} of its capacity.");
    };
    let server = &trigger.server;
    let mut assumed = evidence.assumed.iter().flat_map(|assumed| &assumed.capacities);
    let is_assumed = assumed.any(|id| id.to_string() == *server);
    let load =
        format!("{} of its capacity{}", percent(explanation.source_utilisation), mark(is_assumed));
    let limit = percent(trigger.limit);
    let lead_ms = explanation.peak_step.saturating_sub(1) as u64 * evidence.step_ms();
    if explanation.source_utilisation <= trigger.limit {
        format!("{server} was too slow for the latency target of a busy volume, even at {load}.")
    } else if account.row.recommendation.reason == Reason::Reactive {
        format!("{server} was overloaded: the demand was {load}, and its limit is {limit}.")
    } else if trigger.is_irregular {
        format!(
            "{server} had reached up to {load} at varying times of earlier periods, and its limit is {limit}."
        )
    } else if lead_ms == 0 {
        format!(
            "{server} was forecast to reach {load} in the next interval, and its limit is {limit}."
        )
    } else {
        let lead = Span(Duration::from_millis(lead_ms));
        format!("{server} was forecast to reach {load} in {lead}, and its limit is {limit}.")
    }
}

/// What has come of the decision.
pub(super) fn outcome(account: &Account<'_>) -> String {
    let verdict = match account.effect() {
        Effect::NotMoved => return not_moved(account),
        Effect::Abandoned => return abandoned(account),
        Effect::Copying => {
            "The migration is running. The measurement starts when it has taken effect."
        }
        Effect::Measuring => "The move has taken effect, and is being measured.",
        Effect::Helped => "The move helped.",
        Effect::StillOverloaded => "The move helped, but one of its servers was still overloaded.",
        Effect::FellShort => "The move achieved less than 20% of its expected gain.",
        Effect::Harmed => "The move did harm: it overloaded a server more than it relieved any.",
        Effect::Harmless => "The move did no harm.",
        Effect::Inconclusive => "Too little was measured to judge the move.",
    };
    let mut sentences = vec![verdict.to_owned()];
    if account.after().is_some() {
        let gain = account.outcome.realised_gain_seconds;
        let verb = if gain < 0.0 { "added" } else { "avoided" };
        sentences.push(format!("It {verb} {} of {}.", gain_text(gain.abs()), cost(account)));
    }
    let actual = account.after().and_then(|after| after.utilisation);
    if let Some((actual, undone)) = actual.zip(account.outcome.utilisation_if_undone) {
        let [actual, undone] = [actual, undone].map(|load| percent(load.into()));
        sentences.push(format!(
            "Its busiest server reached {actual}, against an estimated {undone} without the move."
        ));
    }
    if account.status == Status::Vetoed && account.effective_ms.is_some() {
        sentences.push("A veto then undid the move.".to_owned());
    }
    sentences.join(" ")
}

fn not_moved(account: &Account<'_>) -> String {
    match (account.status, account.expiry) {
        (_, Some(cause)) => {
            format!("Nothing moved. The decision expired because {}.", cause.describe())
        }
        (Status::Shadow, _) => "Nothing moved, because the planner was in shadow mode.".to_owned(),
        (Status::Pending, _) => "Nothing moves until the decision is approved.".to_owned(),
        (status, _) => format!("Nothing moved. The decision is {}.", status.name()),
    }
}

fn abandoned(account: &Account<'_>) -> String {
    let Some(migration) = account.migration else {
        return "The migration was abandoned.".to_owned();
    };
    let fate = match migration.phase {
        Phase::RollingBack => "is being rolled back",
        Phase::RolledBack => "was rolled back",
        _ => "was cancelled",
    };
    format!("Migration {} {fate}: {}.", migration.id, migration.detail)
}

pub(super) fn score_effect(account: &Account<'_>) -> &'static str {
    match account.evidence.explanation.score_effect {
        Some(ScoreEffect::Unchanged) => {
            "With equal scores, the planner would have decided the same."
        }
        Some(ScoreEffect::Altered) => {
            "With equal scores, the planner would have chosen other segments or servers."
        }
        Some(ScoreEffect::Decisive) => {
            "With equal scores, the planner would not have made this move in that round."
        }
        None => "The effect of the scores was not recorded.",
    }
}

/// What has happened to the decision, oldest first.
pub(super) fn history(account: &Account<'_>) -> Vec<rpc::DecisionStep> {
    let Account { row, outcome, effective_ms, .. } = account;
    let mut steps = Vec::new();
    let mut add =
        |time_ms, text: &str| steps.push(rpc::DecisionStep { time_ms, text: text.to_owned() });
    add(row.created_ms, "the planner made the decision");
    if let Some(act) = row.course.started.as_ref().filter(|act| act.actor != ACTOR) {
        add(act.at_ms, &format!("{} approved the decision", act.actor));
    }
    if let Some(at_ms) = *effective_ms {
        add(at_ms, "the move took effect");
    }
    if let Some((first_ms, last_ms)) = outcome.measured_ms {
        add(first_ms, "the measurement began");
        add(last_ms, "the measurement ended");
    }
    match &row.course.ended {
        Some(act) if row.status == Status::Vetoed => {
            add(act.at_ms, &format!("{} vetoed the decision", act.actor));
        }
        Some(act) => add(act.at_ms, "the decision expired"),
        None => {}
    }
    if let Some(migration) = account.migration
        && let Some(at_ms) = migration.ended_ms()
    {
        add(at_ms, &format!("migration {} ended as {}", migration.id, migration.phase.name()));
    }
    steps.sort_by_key(|step| step.time_ms);
    steps
}
