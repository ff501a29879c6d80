#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Attachments that a holder uses on behalf of another program, as a gateway does for a virtual machine.
//!
//! That program's instance is registered for as long as it has such an attachment, so a dead host leaves none behind.

use tidewater_proto::ids::SessionId;

use super::{Step, programs};
use crate::state::{
    outcome::{Applied, Outcome, Rejected},
    rows::{Holder, Instance},
};

pub(super) fn set(
    step: &mut Step<'_>,
    session: SessionId,
    to: Option<&(String, String)>,
) -> Outcome {
    let row = step.state.attachments.get(&session).ok_or(Rejected::UnknownSession { session })?;
    let old = row.holder.clone();
    let own = (old.own_names().0.clone(), old.own_names().1.clone());
    let (program, instance) = to.unwrap_or(&own).clone();
    if to.is_some() {
        let supervised = &step.state.failover.programs;
        if let Some(name) = [&own.0, &program].into_iter().find(|name| supervised.contains(name)) {
            return Err(Rejected::conflict(format!("program {name:?} is supervised")));
        }
        let place = Instance { host: old.host.clone(), topology: old.topology.clone() };
        programs::register(step, &program, &[(instance.clone(), place)])?;
    }
    if let Some(row) = step.state.attachments.get_mut(&session) {
        let attached_as = to.map(|_| Box::new(own));
        row.holder = Holder { program, instance, attached_as, ..old.clone() };
    }
    release(step, &old);
    Ok(Applied::Done)
}

/// Unregisters the instance to which `former` was attributed, unless it has another attachment.
pub(super) fn release(step: &mut Step<'_>, former: &Holder) {
    let Holder { program, instance, attached_as: Some(_), .. } = former else { return };
    let is_same = |holder: &Holder| holder.program == *program && holder.instance == *instance;
    if step.state.failover.programs.contains(program)
        || step.state.attachments.iter().any(|(_, row)| is_same(&row.holder))
    {
        return;
    }
    if let Some(row) = step.state.programs.get_mut(program) {
        row.instances.remove(instance);
        if row.instances.is_empty() {
            step.state.programs.remove(program);
        }
    }
}
