#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Sets quotas, and checks changes of volumes against them.

use tidewater_proto::{rpc, units::ByteSize};

use super::{Step, events::Note, volumes::is_name};
use crate::state::{
    ClusterState,
    command::CreateVolume,
    outcome::{Applied, Limit, Outcome, Rejected},
    quota::{Op, PERMILLE, of_cluster, of_prefix, pending_name},
    rows::{EventKind, VolumeRow},
    table::Single,
};

const PREFIXES_MAX: usize = 1_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    let tables = &mut step.state.policies.quotas;
    let (has_changed, subject, detail) = match op {
        Op::Prefix { prefix, limit_bytes } => {
            if !is_name(prefix) {
                return Err(Rejected::BadName);
            }
            let is_new = limit_bytes.is_some() && !tables.prefixes.contains(prefix);
            if is_new && tables.prefixes.len() >= PREFIXES_MAX {
                return Err(Rejected::LimitReached { what: Limit::Quotas, limit: PREFIXES_MAX });
            }
            let detail = limit_bytes.map(|bytes| format!("{bytes} bytes"));
            (tables.prefixes.set(prefix.clone(), *limit_bytes), prefix.as_str(), detail)
        }
        Op::Cluster { permille } => {
            let detail = permille.map(|n| format!("overcommit {}", n as f64 / PERMILLE as f64));
            (tables.overcommit.set(Single, *permille), "cluster", detail)
        }
    };
    if !has_changed {
        return Ok(Applied::Unchanged);
    }
    let subject = subject.to_owned();
    let detail = detail.unwrap_or_else(|| "none".to_owned());
    step.event(EventKind::QuotaChanged, Note::by("operator", subject, detail));
    Ok(Applied::Done)
}

/// A volume's claim on quotas.
#[derive(Clone, Copy, Default)]
struct Charge<'a> {
    name: &'a str,
    /// An import also counts under its final name, so that it cannot be refused after copying its data.
    pending_name: Option<&'a str>,
    size_bytes: u64,
    replicas: u8,
}

impl<'a> Charge<'a> {
    fn of(state: &'a ClusterState, volume: &'a VolumeRow) -> Self {
        let size_bytes = if volume.trashed.is_some() { 0 } else { volume.size_bytes };
        let pending_name = pending_name(state, volume.id);
        Self { name: &volume.name, pending_name, size_bytes, replicas: volume.replicas }
    }

    fn under(self, prefix: &str) -> u64 {
        let mut names = self.pending_name.into_iter().chain([self.name]);
        if names.any(|name| name.starts_with(prefix)) { self.size_bytes } else { 0 }
    }

    fn replicated(self) -> u64 {
        self.size_bytes.saturating_mul(self.replicas.into())
    }
}

/// Checks new volumes together. `pending_name` is the final name of an import.
pub(super) fn check_new(
    state: &ClusterState,
    volumes: &[CreateVolume],
    pending_name: Option<&str>,
) -> Result<(), Rejected> {
    let charges = volumes.iter().map(|&CreateVolume { ref name, size_bytes, replicas, .. }| {
        Charge { name, pending_name, size_bytes, replicas }
    });
    check(state, Charge::default(), &charges.collect::<Vec<_>>())
}

/// Checks that `volume` may replace its stored row.
pub(super) fn check_change(state: &ClusterState, volume: &VolumeRow) -> Result<(), Rejected> {
    let before = state.volumes.get(&volume.id).map(|row| Charge::of(state, row));
    check(state, before.unwrap_or_default(), &[Charge::of(state, volume)])
}

/// Only growth is refused, so volumes above a lowered cap can still be renamed.
fn check(state: &ClusterState, before: Charge<'_>, after: &[Charge<'_>]) -> Result<(), Rejected> {
    for (prefix, &limit) in state.policies.quotas.prefixes.iter() {
        let total = after.iter().map(|charge| charge.under(prefix)).fold(0, u64::saturating_add);
        if let growth @ 1.. = total.saturating_sub(before.under(prefix)) {
            check_growth(&of_prefix(state, prefix, limit), growth)?;
        }
    }
    let total = after.iter().map(|charge| charge.replicated()).fold(0, u64::saturating_add);
    if let growth @ 1.. = total.saturating_sub(before.replicated())
        && let Some(quota) = of_cluster(state)
    {
        check_growth(&quota, growth)?;
    }
    Ok(())
}

fn check_growth(quota: &rpc::Quota, growth_bytes: u64) -> Result<(), Rejected> {
    if quota.provisioned_bytes.saturating_add(growth_bytes) <= quota.limit_bytes {
        return Ok(());
    }
    let scope = match quota.overcommit {
        Some(factor) => format!("the cluster ({factor} times its capacity, counting all replicas)"),
        None => format!("prefix {:?}", quota.prefix),
    };
    let [used, limit, growth] =
        [quota.provisioned_bytes, quota.limit_bytes, growth_bytes].map(ByteSize);
    let figures = format!("{used} of {limit} is provisioned, and the request needs {growth} more");
    Err(Rejected::QuotaExceeded { scope, figures })
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
    use tidewater_proto::ids::VolumeId;

    use super::*;
    use crate::{
        state::{command::Command, job, quota::list},
        testing::{MIB, World, volume},
    };

    fn cap(prefix: &str, bytes: u64) -> Command {
        Command::Quota(Op::Prefix { prefix: prefix.to_owned(), limit_bytes: Some(bytes) })
    }

    fn random_command(random: &mut StdRng) -> Command {
        let names = ["a", "a/1", "a/2", "a/b/1", "a/b/2", "b", "c"];
        let [name, to] = [(); 2].map(|()| (*names.choose(random).unwrap()).to_owned());
        let size_bytes = random.random_range(1..5_u64) * 64 * MIB;
        let replicas = random.random_range(1..4);
        let id = VolumeId(random.random_range(1..9));
        let volume = CreateVolume { size_bytes, ..volume(&name, replicas) };
        match random.random_range(0..9) {
            0 => Command::CreateVolume(volume),
            1 => Command::ResizeVolume { name, size_bytes },
            2 => Command::RenameVolume { name, to },
            3 => Command::DeleteVolume { name, keep_ms: 1 },
            4 => Command::RestoreVolume { id, name },
            5 => Command::SetReplicas { name, replicas },
            6 => Command::Job(job::Op::BeginImport {
                volume,
                name: to,
                plan: job::JobSize::default(),
            }),
            7 => Command::Quota(Op::Cluster { permille: Some(replicas.into()) }),
            _ => cap(["a/", "a/b/"].choose(random).unwrap(), size_bytes),
        }
    }

    #[test]
    fn a_command_is_refused_exactly_if_it_would_grow_past_a_quota() {
        let mut refusals = 0;
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut world = World::new(1);
            for _ in 0..100 {
                let command = random_command(&mut random);
                let mut uncapped = World { state: world.state.clone(), revision: world.revision };
                let quotas = std::mem::take(&mut uncapped.state.policies.quotas);
                let is_valid = uncapped.run(command.clone()).is_ok();
                uncapped.state.policies.quotas = quotas;
                let before = list(&world.state);
                let exceeds = before.iter().zip(list(&uncapped.state)).any(|(before, after)| {
                    after.provisioned_bytes > before.provisioned_bytes.max(before.limit_bytes)
                });
                let is_accepted = world.run(command.clone()).is_ok();
                assert_eq!(is_accepted, is_valid && !exceeds, "seed {seed}: {command:?}");
                assert!(is_accepted || list(&world.state) == before, "seed {seed}: {command:?}");
                refusals += u32::from(exceeds);
            }
        }
        assert!(refusals > 100, "{refusals}");
    }

    #[test]
    fn quotas_need_feature_level_3_and_are_bounded() {
        World::at_level(2, 0).run(cap("a", 0)).unwrap_err();
        let mut world = World::new(0);
        for index in 0..=PREFIXES_MAX {
            assert_eq!(world.run(cap(&index.to_string(), 0)).is_ok(), index < PREFIXES_MAX);
        }
        assert_eq!(world.run(cap("0", 1)), Ok(Applied::Done));
    }
}
