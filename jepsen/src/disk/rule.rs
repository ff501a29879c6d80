//! Rules that select which disk operations fail, and how.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng};

use super::Class;

/// Kind of disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A read.
    Read,
    /// A write, file creation or space allocation.
    Write,
    /// Durability: fsync, fdatasync, and each write to a file opened with `O_DSYNC`.
    Sync,
    /// An allocation of more space than has been freed since the rule took effect, or a query of the free space.
    Grow,
    /// A write to allocated space while a `Grow` rule has filled the file system. The write then needs new space, as on
    /// a copy-on-write file system with a snapshot.
    Overwrite,
    /// A read of a file of the chunkserver's device `dN`.
    ReadDevice(u8),
    /// A write to a file of the chunkserver's device `dN`.
    WriteDevice(u8),
}

/// The fault applied to a matching operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The operation fails with this errno. As on Linux, a later sync does not persist the data of a failed
    /// one.
    Fail(i32),
    /// A write is acknowledged and not done.
    Lose,
    /// A write is acknowledged, and its second half is not done.
    Tear,
    /// A write is acknowledged and lands 4 KiB further on.
    Misdirect,
    /// A bit of what is read is flipped, this time only.
    Flip,
    /// A sync is acknowledged and not done.
    Lie,
    /// Done at once, answered later.
    Delay(Duration),
    /// Done at once, answered when the rule is lifted.
    Hang,
    /// A write is done at once, and answered when a disk of this many bytes per second would have finished it.
    Throttle(u64),
}

/// One fault of a disk, until it is lifted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The kind of operation affected.
    pub access: Access,
    /// The class of files affected, or `None` for all.
    pub class: Option<Class>,
    /// The fault to apply.
    pub effect: Effect,
    /// A matching operation is hit with probability 1 / `one_in`.
    pub one_in: u32,
}

/// Identifies an active rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleId(u64);

/// The rules in force, each with the operations it has hit.
#[derive(Debug, Default)]
pub(super) struct Rules {
    next: u64,
    rules: Vec<(RuleId, Rule, u64)>,
}

impl Rules {
    pub(super) fn add(&mut self, rule: Rule) -> RuleId {
        let id = RuleId(self.next);
        self.next += 1;
        self.rules.push((id, rule, 0));
        id
    }

    /// Takes a rule away; says how many operations it hit.
    pub(super) fn remove(&mut self, id: RuleId) -> u64 {
        let at = self.rules.iter().position(|(other, _, _)| *other == id);
        at.map_or(0, |at| self.rules.remove(at).2)
    }

    /// Operations that a rule has hit so far.
    pub(super) fn hits(&self, id: RuleId) -> u64 {
        self.rules.iter().find(|(other, _, _)| *other == id).map_or(0, |(_, _, hits)| *hits)
    }

    pub(super) fn clear(&mut self) {
        self.rules.clear();
    }

    pub(super) fn has_hang(&self) -> bool {
        self.rules.iter().any(|(_, rule, _)| rule.effect == Effect::Hang)
    }

    /// Returns the effect of the oldest rule that hits this operation, and counts the hit.
    pub(super) fn judge(
        &mut self,
        access: Access,
        class: Class,
        random: &mut StdRng,
    ) -> Option<Effect> {
        let hit = |rule: &Rule, random: &mut StdRng| {
            rule.access == access
                && rule.class.is_none_or(|of| of == class)
                && random.random_range(0..rule.one_in.max(1)) == 0
        };
        let (_, rule, hits) = self.rules.iter_mut().find(|(_, rule, _)| hit(rule, random))?;
        *hits += 1;
        Some(rule.effect)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn a_fault_rule_matches_only_its_accesses_and_file_classes_and_counts_hits() {
        let mut rules = Rules::default();
        let mut random = StdRng::seed_from_u64(1);
        let access = Access::Write;
        let class = Some(Class::Slots);
        let every = rules.add(Rule { access, class, effect: Effect::Lose, one_in: 1 });
        let mut judge = |access, class| rules.judge(access, class, &mut random);
        assert_eq!(judge(Access::Write, Class::Slots), Some(Effect::Lose));
        assert_eq!(judge(Access::Read, Class::Slots), None);
        assert_eq!(judge(Access::Write, Class::Journal), None);
        assert_eq!(rules.hits(every), 1);
        assert_eq!(rules.remove(every), 1);
        assert_eq!(rules.judge(access, Class::Slots, &mut random), None);
        let some = rules.add(Rule { access, class: None, effect: Effect::Tear, one_in: 10 });
        for _ in 0..1000 {
            rules.judge(access, Class::Other, &mut random);
        }
        assert!((50..200).contains(&rules.hits(some)), "{}", rules.hits(some));
    }
}
