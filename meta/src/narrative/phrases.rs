//! The wording of each event.

use super::pattern::{self, Captures};
use crate::state::rows::EventKind as Kind;

/// A kind, a pattern for the stored detail, and the sentence. The first row that matches applies.
///
/// A sentence can use the pattern's placeholders, `{reason}`, and the subject: bare as `{subject}`, or quoted as
/// `{name}`. Events are combined only if their sentence has the subject as `{segments}`, `{snapshots}` or `{volumes}`.
/// Combined events agree in every placeholder except `{servers}`, which lists the servers of them all.
#[rustfmt::skip]
const PHRASES: &[(Kind, &str, &str)] = &[
    (Kind::ClusterCreated, "", "Created cluster {subject}"),
    (Kind::ClusterRestored, "{count} segments, {}, given up: [], {}", "Recovered the replica sets of the cluster, {count} in all"),
    (Kind::ClusterRestored, "{count} segments, {}, given up: [{servers}], {}", "Recovered the replica sets of the cluster, {count} in all, without {servers}"),
    (Kind::FeatureLevelRaised, "level {level}", "Raised the feature level to {level}"),
    (Kind::LayoutChanged, "default replicas {count}", "Set the default number of replicas to {count}"),
    (Kind::LayoutChanged, "is {role}", "Meta node {subject} is {role}"),
    (Kind::LayoutChanged, "chosen {role}", "Meta node {subject} was chosen {role}"),
    (Kind::ServerRegistered, "{address}", "Chunkserver {subject} joined at {address}"),
    (Kind::ServerRestarted, "{}", "Chunkserver {subject} restarted"),
    (Kind::ServerDown, "shutdown", "Chunkserver {subject} is shutting down"),
    (Kind::ServerDown, "no heartbeats", "Chunkserver {subject} is down: the meta leader receives no heartbeats from it"),
    (Kind::ServerUp, "after {elapsed} ms", "Chunkserver {subject} is up again after {elapsed}"),
    (Kind::ServerCordoned, "", "Cordoned chunkserver {subject}"),
    (Kind::ServerUncordoned, "", "Uncordoned chunkserver {subject}"),
    (Kind::ServerDrained, "", "Started to drain chunkserver {subject}"),
    (Kind::ServerDrainEnded, "finished", "Finished draining chunkserver {subject}, which holds no data now"),
    (Kind::ServerDrainEnded, "cancelled", "Cancelled the drain of chunkserver {subject}"),
    (Kind::ServerSlow, "", "Chunkserver {subject} became much slower than its peers"),
    (Kind::ServerWell, "", "Chunkserver {subject} is as fast as its peers again"),
    (Kind::ServerRemoved, "{}", "Removed chunkserver {subject}"),
    (Kind::DeviceChanged, "{devices} devices, {failed} failed", "Chunkserver {subject} has {devices}, of which {failed} failed"),
    (Kind::DeviceChanged, "{device} is {state}", "Device {device} of chunkserver {subject} is {state}"),
    (Kind::HostChanged, "removed", "Removed host {name}"),
    (Kind::HostChanged, "removal cancelled", "Cancelled the removal of host {name}"),
    (Kind::HostChanged, "{work} {change}", "The {work} of host {name} {change}"),
    (Kind::VolumeCreated, "{}, {size} bytes, {replicas} replicas", "Created volume {name} of {size} with {replicas}"),
    (Kind::VolumeResized, "{size} bytes", "Resized volume {name} to {size}"),
    (Kind::VolumeRenamed, "to {new}", "Renamed volume {name} to {new}"),
    (Kind::VolumeDeleted, "{id}", "Moved volume {name} to the trash as {id}"),
    (Kind::VolumeRestored, "{}", "Restored volume {name} from the trash"),
    (Kind::VolumePurged, "{}", "Purged volume {name}"),
    (Kind::VolumeUnpinned, "", "Unpinned volume {name}"),
    (Kind::ReplicasChanged, "from {old} to {replicas} replicas", "Changed volume {name} from {old} to {replicas}"),
    (Kind::LimitsChanged, "{settings}", "Changed the settings of volume {name} to: {settings}"),
    (Kind::LabelsChanged, "{changes}", "Changed the labels of volume {name}: {changes}"),
    (Kind::KeysChanged, "{keys}", "Volume {name} now has {keys}"),
    (Kind::Attached, "{} incoming", "Attached {volumes} for a handover"),
    (Kind::Attached, "{} exclusive {}", "Attached {volumes} exclusively"),
    (Kind::Attached, "{} readonly {}", "Attached {volumes} read-only"),
    (Kind::Attached, "{}", "Attached {volumes}"),
    (Kind::Detached, "{}", "Ended an attachment of {volumes}"),
    (Kind::HandoverChanged, "to host {host}", "The handover of volume {name} to host {host} is {reason}"),
    (Kind::HandoverChanged, "{cause}", "The handover of volume {name} has {reason}: {cause}"),
    (Kind::SegmentPlaced, "{} of {servers}", "Placed {segments} on {servers}"),
    (Kind::MemberRemoved, "on {server}: {}", "Took the replica on {server} of {segments} out of service"),
    (Kind::MemberRemoved, "{}", "Took a replica of {segments} out of service"),
    (Kind::MemberLost, "on {server}: {}", "Lost the replica on {server} of {segments}"),
    (Kind::MemberLost, "{}", "Lost a replica of {segments}"),
    (Kind::MemberDamaged, "on {server}: {}", "Found damage in the replica on {server} of {segments}"),
    (Kind::MemberDamaged, "{}", "Found a damaged replica of {segments}"),
    (Kind::MemberPromoted, "on {server}: {}", "The replica on {server} of {segments} caught up"),
    (Kind::MemberPromoted, "{}", "A replica of {segments} caught up"),
    (Kind::PromotionWithdrawn, "{}", "Reactivated {segments} with the same replicas"),
    (Kind::PrimaryMoved, "on {server}: {} primary {servers} of {}", "Moved the primary of {segments} from {server} to {servers}"),
    (Kind::PrimaryMoved, "{} primary {servers} of {}", "Moved the primary of {segments} to {servers}"),
    (Kind::PrimaryReplaced, "on {server}: {} primary {servers} of {}", "Failed over {segments} from {server} to {servers}"),
    (Kind::PrimaryReplaced, "{} primary {servers} of {}", "Failed over {segments} to {servers}"),
    (Kind::SetForced, "{} primary {servers} of {}", "Forced {segments} onto {servers}"),
    (Kind::SetRecovering, "{} primary {servers} of {}", "Started to recover {segments} from {servers}"),
    (Kind::SetReturned, "{} of {servers}", "Returned {segments} to the earlier replicas on {servers}"),
    (Kind::ReplicaCompared, "{} on {servers}: {}", "Compared the returning replica of {segments} on {servers}"),
    (Kind::ReplicaCompared, "{} on {servers}", "Compared the returning replica of {segments} on {servers}"),
    (Kind::LearnerAdded, "{} on {servers}", "Started to replicate {segments} to {servers}"),
    (Kind::CopyRetired, "{} on {servers}", "Retired a replica of {segments} on {servers}"),
    (Kind::BaseChanged, "{} is building as {scheme} on {servers}", "Started to encode {segments} as {scheme} on {servers}"),
    (Kind::BaseChanged, "{} is ready {}", "Encoded {segments}"),
    (Kind::BaseChanged, "{} is draining", "Started to drain the coded data of {segments}"),
    (Kind::BaseChanged, "{} is retired", "Retired the coded data of {segments}"),
    (Kind::FragmentChanged, "{} on {servers} is given up", "Abandoned a fragment of {segments} on {servers}"),
    (Kind::FragmentChanged, "{} on {servers} is damaged", "Found a damaged fragment of {segments} on {servers}"),
    (Kind::FragmentChanged, "{} on {servers} will replace {}", "Started to rebuild a fragment of {segments} on {servers}"),
    (Kind::FragmentChanged, "{} on {servers} has replaced {}", "Rebuilt a fragment of {segments} on {servers}"),
    (Kind::CodingChanged, "thaw", "Started to thaw {volumes}"),
    (Kind::CodingChanged, "off", "Turned off erasure coding for volume {name}"),
    (Kind::CodingChanged, "encode as {scheme}", "Started to encode volume {name} as {scheme}"),
    (Kind::CodingChanged, "{policy}", "Set the erasure coding of volume {name} to {policy}"),
    (Kind::SnapshotChanged, "created", "Created {snapshots}"),
    (Kind::SnapshotChanged, "deleted", "Deleted {snapshots}"),
    (Kind::SnapshotChanged, "cloned as {clone}", "Cloned {snapshots} as volume {clone}"),
    (Kind::SnapshotChanged, "released as {new}", "Released {snapshots} as {new}"),
    (Kind::SnapshotChanged, "flattened", "Flattened volume {name}"),
    (Kind::SnapshotChanged, "scheduled every {span} ms, keeping {count}", "Scheduled a snapshot of volume {name} every {span}, keeping {count}"),
    (Kind::SnapshotChanged, "schedule removed", "Removed the snapshot schedule of volume {name}"),
    (Kind::SnapshotChanged, "rollback undone", "Undid a rollback, at {snapshots}"),
    (Kind::SnapshotChanged, "rollback {change}", "The rollback to {snapshots} {change}"),
    (Kind::SnapshotChanged, "incomplete: {cause}", "Found {snapshots} incomplete: {cause}"),
    (Kind::SnapshotChanged, "found clone {id}", "Found clone {id} of {snapshots}"),
    (Kind::SnapshotChanged, "found {place}", "Found {snapshots} {place}"),
    (Kind::BackupChanged, "repository forgotten", "Forgot backup repository {name}"),
    (Kind::BackupChanged, "restored from {backup}", "Restored volume {name} from {backup}"),
    (Kind::BackupChanged, "not expected", "Backups of {volumes} are no longer expected"),
    (Kind::BackupChanged, "expected every {span} ms", "Backups of {volumes} are expected every {span}"),
    (Kind::StandbyChanged, "follows {source}", "Standby {name} now follows {source}"),
    (Kind::StandbyChanged, "updates expected every {span} ms", "Updates of standby {name} are expected every {span}"),
    (Kind::StandbyChanged, "updates expected {when}", "Updates of standby {name} are expected {when}"),
    (Kind::StandbyChanged, "demoted; follows {source}", "Demoted volume {name} to a standby of {source}"),
    (Kind::StandbyChanged, "promoted {how}", "Promoted standby {name} {how}"),
    (Kind::JobChanged, "{job} {change}", "The {job} job of volume {name} was {change}"),
    (Kind::MigrationChanged, "migration {id}: {state}", "Migration {id} of volume {name} is now in state {state}"),
    (Kind::DecisionChanged, "decision {id}: {state}", "Decision {id} about volume {name} is now {state}"),
    (Kind::PredictChanged, "retraining requested", "Asked the planner to retrain its models"),
    (Kind::PredictChanged, "volume {change}", "Volume {change}"),
    (Kind::PredictChanged, "{settings}", "Set the planner to {settings}"),
    (Kind::TierPolicyChanged, "removed", "Removed the tier policy of {name}"),
    (Kind::TierPolicyChanged, "{policy}", "Set the tier policy of {name} to: {policy}"),
    (Kind::SloChanged, "cleared", "Cleared the SLO of {name}"),
    (Kind::SloChanged, "{targets}", "Set the SLO of {name} to {targets}"),
    (Kind::PolicyRan, "{work}", "Policy {name} {work}"),
    (Kind::PolicyChanged, "{change}", "Policy {name} was {change}"),
    (Kind::QuotaChanged, "none", "Removed the quota of {name}"),
    (Kind::QuotaChanged, "{size} bytes", "Set the quota of prefix {name} to {size}"),
    (Kind::QuotaChanged, "overcommit {ratio}", "Set the cluster's overcommit ratio to {ratio}"),
    (Kind::ProgramChanged, "{phase}, generation {}, instance none", "Program {name} is {phase}"),
    (Kind::ProgramChanged, "{phase}, generation {}, instance {instance}", "Program {name} is {phase} on instance {instance}"),
    (Kind::JoinTokenChanged, "{change}; for {holder}", "The {subject} is now {change}, for {holder}"),
    (Kind::JoinTokenChanged, "{change}; hosts left: {hosts}", "The {subject} is now {change}, with {hosts} left"),
    (Kind::CertificateAdded, "the issuer is now {issuer}", "The issuer of certificates is now {issuer}"),
    (Kind::CertificateAdded, "certificate {serial}", "Issued certificate {serial} to {name}"),
    (Kind::RevocationsPublished, "revoked certificates: {certificates}", "Published revocation lists that name {certificates}"),
    (Kind::WebhookChanged, "{change}", "The {subject} webhook was {change}"),
    (Kind::ConsoleAction, "{command}", "Started `{command}` in the console"),
];

/// Replaces the sentence of a `learner-added` event once its replica has caught up.
pub(super) const REPLICATED: &str = "Replicated {segments} to {servers}";
/// The stored reason for retiring the replica that a repair has replaced.
pub(super) const REPLACED: &str = "set is full";
/// The stored reason for removing the replica that a drain has replaced.
const DRAINED: &str = "a replacement replica has joined";

/// The sentence for an event, and the values in its detail.
pub(super) fn find<'a>(
    kind: &str,
    reason: &str,
    detail: &'a str,
) -> Option<(&'static str, Captures<'a>)> {
    // Below feature level 6, a drain moves a primary with the same kind of event as a failover.
    let is_drain = kind == Kind::PrimaryReplaced.name() && reason == DRAINED;
    let kind = if is_drain { Kind::PrimaryMoved.name() } else { kind };
    let mut rows = PHRASES.iter().filter(|(own, ..)| own.name() == kind);
    rows.find_map(|&(_, stored, sentence)| Some((sentence, pattern::parse(stored, detail)?)))
}

pub(super) fn is_about_segment(kind: &str, reason: &str) -> bool {
    // The planner thaws single segments and gives a reason, whereas an operator thaws a volume.
    if kind == Kind::CodingChanged.name() {
        return !reason.is_empty();
    }
    PHRASES.iter().any(|(own, _, sentence)| own.name() == kind && sentence.contains("{segments}"))
}

/// Rewords a stored reason. Returns `None` if it adds nothing to the sentence.
pub(super) fn reason<'a>(kind: &str, stored: &'a str) -> Option<&'a str> {
    let self_evident =
        [Kind::ServerRestarted, Kind::ServerSlow, Kind::ServerWell, Kind::SegmentPlaced];
    if self_evident.iter().any(|own| own.name() == kind) {
        return None;
    }
    Some(match stored {
        "" | "operator" | "detached" | "asked to purge" | "caught-up" | "copy-lost"
        | "copy-damaged" => return None,
        "silent" => "the replica's server did not respond",
        "no-space" | "full" => "the replica's server had no space",
        "device-resumed" => "the primary's device returned to service",
        "member is dead" => "the replica's server was down",
        "primary is dead" => "the primary's server was down",
        "learner is dead" => "the new replica's server was down",
        "member is gone" => "another replica was needed",
        "member's server is slow" => "the replica's server was slow",
        "member's server is shutting down" => "the replica's server was shutting down",
        "learner's server is slow or drained" => "the new replica's server was slow or draining",
        "learner's server has no space" => "the new replica's server had no space",
        "former member is back" => "an outdated replica had to catch up",
        REPLACED => "enough other replicas exist",
        other => other,
    })
}
