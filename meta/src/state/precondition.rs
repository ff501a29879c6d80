#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Preconditions for commands that refer to objects by name. After a user confirms a command and before the command is
//! applied, the name may pass to another object, or the volume may be attached.

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, reason::Reason, template::former_name};

use super::{ClusterState, outcome::Rejected, rows::Liveness};

/// A condition that must hold when a command is applied. It also holds if its object does not exist, because the
/// command itself then reports the error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Precondition {
    Volume {
        name: String,
        id: u64,
    },
    Snapshot {
        volume: String,
        name: String,
        id: u64,
    },
    Policy {
        name: String,
        id: u64,
    },
    /// The volume has only probe or expiring attachments, and renaming it to `to` keeps its policies and backup schedules.
    HarmlessRename {
        name: String,
        to: String,
    },
}

impl Precondition {
    /// Requires that the volume called `name` has the id `id`. Returns `None` if `id` is 0.
    pub(crate) fn volume(name: &str, id: u64) -> Option<Self> {
        (id != 0).then(|| Self::Volume { name: name.to_owned(), id })
    }

    /// Like [`Self::volume`], for a snapshot.
    pub(crate) fn snapshot(volume: &str, name: &str, id: u64) -> Option<Self> {
        (id != 0).then(|| Self::Snapshot { volume: volume.to_owned(), name: name.to_owned(), id })
    }

    /// Like [`Self::volume`], for a policy.
    pub(crate) fn policy(name: &str, id: u64) -> Option<Self> {
        (id != 0).then(|| Self::Policy { name: name.to_owned(), id })
    }

    pub(crate) fn check(&self, state: &ClusterState) -> Result<(), Rejected> {
        match self {
            Self::Volume { name, id } => {
                check_id("volume", name, *id, state.volume_named(name).map(|row| row.id.0))
            }
            Self::Snapshot { volume, name, id } => {
                let found = state.snapshot_named(volume, name).ok().map(|(key, _)| key.id);
                check_id("snapshot", &format!("{volume}@{name}"), *id, found)
            }
            Self::Policy { name, id } => {
                check_id("policy", name, *id, state.policy_named(name).ok().map(|row| row.id))
            }
            Self::HarmlessRename { name, to } => check_rename(state, name, to),
        }
    }
}

fn check_id(kind: &str, name: &str, expected: u64, found: Option<u64>) -> Result<(), Rejected> {
    if found.is_none_or(|id| id == expected) {
        return Ok(());
    }
    let message = format!(
        "the name {name:?} has passed to another {kind}, which was not changed; check the {kind} before you \
         repeat the command"
    );
    Err(Rejected::conflict(message).because(Reason::OtherObject))
}

fn check_rename(state: &ClusterState, name: &str, to: &str) -> Result<(), Rejected> {
    // Forcing the rename would not help if the new name is taken, so the command reports that instead.
    let Some(volume) = state.volume_named(name).filter(|_| state.volume_named(to).is_none()) else {
        return Ok(());
    };
    let mut harms = Vec::new();
    // An expiring attachment belongs to a CLI command, which does not reconnect by name.
    let mut holders = state.attachments_of(volume.id);
    if let Some(row) = holders.find(|row| row.liveness != Liveness::Expiring && !row.is_probe()) {
        harms.push(format!(
            "program {:?} on host {:?} has it attached, and would lose it on reconnecting under the old name",
            row.holder.program, row.holder.host
        ));
    }
    // Retiring a template is meant to end its protection.
    if former_name(to, volume.id).is_none() {
        harms.extend(lost_protection(state, volume.id, to));
    }
    if harms.is_empty() {
        return Ok(());
    }
    let message = format!("cannot rename volume {name:?}: {}", harms.join("; "));
    Err(Rejected::conflict(message).because(Reason::HarmfulRename))
}

/// Describes each policy and backup schedule that covers the volume, but would not under the name `to`.
fn lost_protection(state: &ClusterState, volume: VolumeId, to: &str) -> Vec<String> {
    let mut losses = Vec::new();
    for policy in state.policies.protection.rows.values() {
        if state.covers(policy, volume) && !state.covers_as(policy, volume, to) {
            losses.push(format!("policy {:?} would stop protecting it", policy.name));
        }
    }
    // No schedule backs up a standby.
    if state.standby(volume).is_some() {
        return losses;
    }
    for (old, _) in state.schedules_of(state.volume_name(volume), false) {
        if state.schedules_of(to, false).all(|(new, _)| new.location != old.location) {
            losses
                .push(format!("the schedule for prefix {:?} would stop backing it up", old.prefix));
        }
    }
    losses
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        feature_level::RELEASE_0_4,
        rpc::{KeepRules, PolicySettings},
        template::retired_name,
    };

    use super::*;
    use crate::{
        state::{
            command::{Attach, Command, Terms},
            outcome::Outcome,
            protection,
            rows::{AttachMode, Holder},
        },
        testing::{World, volume},
    };

    fn guarded(precondition: Precondition, command: Command) -> Command {
        Command::Guarded { preconditions: vec![precondition], command: command.into() }
    }

    fn rename(world: &mut World, name: &str, to: &str) -> Outcome {
        let harmless = Precondition::HarmlessRename { name: name.into(), to: to.into() };
        world.run(guarded(harmless, Command::RenameVolume { name: name.into(), to: to.into() }))
    }

    fn protected_volume() -> World {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("prod/a", 1))).unwrap();
        let settings = Box::new(PolicySettings {
            prefixes: vec!["prod/".into()],
            every_ms: 1_000,
            keep: Some(KeepRules { last: 1, ..KeepRules::default() }),
            ..PolicySettings::default()
        });
        let create = protection::Op::Set { name: "p".into(), settings, revision: 0 };
        world.run(Command::Protection(create)).unwrap();
        world
    }

    #[test]
    fn a_command_spares_the_volume_that_has_taken_the_confirmed_name() {
        let delete = |id| {
            let command = Command::DeleteVolume { name: "v".into(), keep_ms: 1 };
            guarded(Precondition::Volume { name: "v".into(), id }, command)
        };
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        rename(&mut world, "v", "former").unwrap();
        assert_eq!(world.run(delete(1)), Err(Rejected::UnknownVolume { name: "v".into() }));
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        assert_eq!(world.run(delete(1)).unwrap_err().reason(), Reason::OtherObject);
        assert!(world.state.index.trashed.is_empty());
        world.run(delete(2)).unwrap();
        assert!(delete(2).required_level() > RELEASE_0_4);
    }

    #[test]
    fn a_rename_must_keep_the_policies_of_a_volume_unless_it_retires_the_volume() {
        let mut world = protected_volume();
        rename(&mut world, "prod/a", "prod/b").unwrap();
        assert_eq!(rename(&mut world, "prod/b", "b").unwrap_err().reason(), Reason::HarmfulRename);
        let assign = protection::Op::Assign { volume: "prod/b".into(), policy: Some("p".into()) };
        world.run(Command::Protection(assign)).unwrap();
        rename(&mut world, "prod/b", "b").unwrap();
        rename(&mut world, "b", &retired_name("b", VolumeId(1))).unwrap();
    }

    #[test]
    fn only_a_lasting_attachment_prevents_a_rename() {
        for (liveness, is_refused) in [(Liveness::Expiring, false), (Liveness::Monitored, true)] {
            let mut world = protected_volume();
            let attach = Attach {
                volume: "prod/a".into(),
                mode: AttachMode::ReadOnly,
                holder: Holder::default(),
                take_over: false,
                take_over_own: false,
                request: String::new(),
                liveness,
                terms: Terms::default(),
            };
            world.run(Command::Attach(attach)).unwrap();
            assert_eq!(rename(&mut world, "prod/a", "prod/b").is_err(), is_refused);
        }
    }
}
