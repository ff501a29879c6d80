//! Deliberate bugs that prove the checks work. They alter the simulated environment, not the production code.

use clap::ValueEnum;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mutant {
    /// Every disk acknowledges syncs and does nothing.
    LyingDisks,
    /// The network forges a grant for every lease request.
    ForgedLease,
    /// The network changes the bytes of an entry on its way to one member, checksums and all.
    AlteredEntry,
    /// One server's lease clock runs at half the rate of the others.
    SlowClock,
    /// A restarted process reuses its run id, so it can serve in its old epoch.
    ReusedRun,
    /// Every request's token is raised to the current one, which defeats fencing.
    UncheckedToken,
    /// Members report empty logs to a new primary, so it assumes its own log is the longest.
    SkippedTail,
    /// Recovery silently drops the journal entries that follow a corrupt one.
    EndAtRot,
    /// Clients accept data whose checksums do not match.
    UncheckedSums,
    /// Clients use a new operation number for each retry, which defeats deduplication.
    NumberPerTry,
    /// The leader certifies a migration's new replicas although no primary has compared them.
    ForgedCertificate,
    /// A new leader does not resume a running migration.
    ForgottenMigration,
    /// The network changes a chunk that a migration copies, checksums and all.
    AlteredCopy,
    /// Primaries do not hold writes during the cut of a snapshot.
    UnheldWrites,
    /// The leader retires a draining base although the primary has not found it unreferenced.
    EarlyRetirement,
    /// The leader swaps in a replacement fragment before its server has built it.
    EarlySwap,
    /// A purge orders the servers to delete their replicas, but not their fragments.
    UnpurgedFragments,
    /// Servers take no orders to probe, like those of release 0.3.
    NoProbes,
    /// The records that servers receive never show that a set is recovering.
    UnflaggedRecovery,
    /// A server registers an older directory as if it were current.
    UnreportedStaleness,
    /// A client's lease clock stops while its process is paused.
    StoppedLeaseClock,
    /// The renewal of a lease on locations lists no released slots.
    UnreportedReleases,
    /// A primary repeats a chunk's previous checksums, although blocks have been written since.
    StaleLocations,
}

impl Mutant {
    /// Every mutant.
    pub const ALL: [Self; 23] = [
        Self::LyingDisks,
        Self::ForgedLease,
        Self::AlteredEntry,
        Self::SlowClock,
        Self::ReusedRun,
        Self::UncheckedToken,
        Self::SkippedTail,
        Self::EndAtRot,
        Self::UncheckedSums,
        Self::NumberPerTry,
        Self::ForgedCertificate,
        Self::ForgottenMigration,
        Self::AlteredCopy,
        Self::UnheldWrites,
        Self::EarlyRetirement,
        Self::EarlySwap,
        Self::UnpurgedFragments,
        Self::NoProbes,
        Self::UnflaggedRecovery,
        Self::UnreportedStaleness,
        Self::StoppedLeaseClock,
        Self::UnreportedReleases,
        Self::StaleLocations,
    ];

    /// Whether the bug shows only under lasting faults.
    pub(crate) fn needs_lasting_faults(self) -> bool {
        matches!(self, Self::NoProbes | Self::UnflaggedRecovery | Self::UnreportedStaleness)
    }

    /// Whether the bug shows only with direct reads.
    pub(crate) fn needs_direct_reads(self) -> bool {
        matches!(self, Self::StoppedLeaseClock | Self::UnreportedReleases | Self::StaleLocations)
    }

    /// Whether the bug shows only with erasure coding.
    pub(crate) fn needs_coding(self) -> bool {
        matches!(self, Self::EarlyRetirement | Self::EarlySwap | Self::UnpurgedFragments)
    }

    /// Whether the bug shows only in a migration. Runs with any other bug start none.
    pub(crate) fn needs_migrations(self) -> bool {
        matches!(self, Self::ForgedCertificate | Self::ForgottenMigration | Self::AlteredCopy)
    }
}
