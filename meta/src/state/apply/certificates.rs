#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to the records of the cluster's issuer.

use tidewater_proto::feature_level::RELEASE_0_5;

use super::{Step, events::Note};
use crate::state::{
    certificates::{LineRow, Op},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

const LINES_MAX: usize = 20_000;
/// A smaller table keeps its unlisted rows. If the clock is ahead, they belong to valid certificates, which could no
/// longer be revoked by name.
const PRUNED_FROM_LINES: usize = 2_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::SetIssuer { name, chain } => {
            step.state.security.certificates.issuer.insert(Single, chain.clone());
            let note = Note::by("operator", "cluster", format!("the issuer is now {name}"));
            step.event(EventKind::CertificateAdded, note);
        }
        Op::Record { line, row } => record(step, line.clone(), LineRow::clone(row))?,
        Op::OrderList(order) => {
            step.state.security.certificates.next_list.insert(Single, order.clone());
        }
    }
    Ok(Applied::Done)
}

fn record(step: &mut Step<'_>, line: String, mut row: LineRow) -> Result<(), Rejected> {
    let role =
        row.role().ok_or_else(|| Rejected::invalid("a certificate needs a name and one role"))?;
    let now_seconds = (step.now_ms / 1_000).cast_signed();
    let always_prunes = step.state.feature_level() < RELEASE_0_5;
    let lines = &mut step.state.security.certificates.lines;
    if let Some(known) = lines.get_mut(&line) {
        row.users.append(&mut known.users);
        *known = row;
        return Ok(());
    }
    let is_kept = |row: &LineRow| row.is_listed(now_seconds);
    if lines.values().filter(|row| is_kept(row)).count() >= LINES_MAX {
        return Err(Rejected::conflict(
            "limit reached: 20,000 current or recently expired certificates",
        ));
    }
    if always_prunes || lines.len() >= PRUNED_FROM_LINES {
        lines.retain(is_kept);
    }
    let subject = format!("{}:{}", role.name(), row.name);
    let note = Note::by("issuer", subject, format!("certificate {}", hex::encode(&row.serial)));
    lines.insert(line, row);
    step.event(EventKind::CertificateAdded, note);
    Ok(())
}
