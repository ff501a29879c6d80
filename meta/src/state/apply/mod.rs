#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! `apply`: the one way the state changes. Total and deterministic; a rejected command changes
//! nothing.

pub(crate) mod attachments;
mod attribution;
pub(crate) mod backup;
pub(crate) mod batch;
mod certificates;
mod clients;
mod cluster;
pub(crate) mod erasure;
mod events;
pub(crate) mod failover;
mod handover;
mod hosts;
mod inventory;
pub(crate) mod job;
pub(crate) mod join;
mod keys;
mod labels;
mod layout;
mod limits;
mod live;
pub(crate) mod migration;
pub(super) mod old_logs;
mod pins;
pub(crate) mod predict;
mod programs;
pub(crate) mod protection;
mod quota;
pub(crate) mod recovery;
pub(crate) mod repository_checks;
pub(crate) mod restore;
mod revocations;
pub(crate) mod segments;
pub(crate) mod servers;
pub(crate) mod sets;
mod settings;
pub(crate) mod slo;
pub(crate) mod snapshot;
pub(crate) mod standby;
mod templates;
pub(crate) mod tiering;
mod trail;
mod volumes;
mod webhooks;

#[cfg(test)]
mod audit;
#[cfg(test)]
mod random;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use tidewater_proto::{
    ids::{Revision, VolumeId},
    record::SegmentRecord,
};

pub(crate) use self::{cluster::raise_offline, sets::floor};
use super::{
    ClusterState,
    command::{Command, Proposal},
    outcome::{Outcome, Rejected},
    precondition::Precondition,
    rows::Counters,
    table::Single,
};

/// A command being applied.
struct Step<'a> {
    state: &'a mut ClusterState,
    revision: Revision,
    now_ms: u64,
}

impl Step<'_> {
    /// Allocates the next id from `counter`.
    fn draw(&mut self, counter: fn(&mut Counters) -> &mut u64) -> u64 {
        let mut counters = self.state.header.counters.get(&Single).cloned().unwrap_or_default();
        let next = counter(&mut counters);
        *next += 1;
        let drawn = *next;
        self.state.header.counters.insert(Single, counters);
        drawn
    }

    /// Stores a changed segment record under this command's revision.
    fn put_segment(&mut self, record: SegmentRecord) {
        self.state.put_segment(SegmentRecord { revision: self.revision, ..record });
    }

    /// Copies of the records of a volume's segments, for changing them.
    fn records_of(&self, volume: VolumeId) -> impl Iterator<Item = SegmentRecord> + use<> {
        let records: Vec<_> = self.state.segments_of(volume, 0).cloned().collect();
        records.into_iter().map(Arc::unwrap_or_clone)
    }
}

fn guarded(step: &mut Step<'_>, preconditions: &[Precondition], command: &Command) -> Outcome {
    preconditions.iter().try_for_each(|precondition| precondition.check(step.state))?;
    apply(step.state, step.revision, &Proposal { now_ms: step.now_ms, command: command.clone() })
}

/// Applies the command at log index `revision`.
pub(crate) fn apply(state: &mut ClusterState, revision: Revision, proposal: &Proposal) -> Outcome {
    let initialised = state.cluster().is_some();
    let step = &mut Step { state, revision, now_ms: proposal.now_ms };
    let command = proposal.command.unattributed();
    if !initialised && !matches!(command, Command::InitCluster { .. }) {
        return Err(Rejected::NoCluster);
    }
    if step.state.restoring().is_some() && !command.collects() {
        return Err(Rejected::Restoring);
    }
    // Without the wrapper, because an attributed `InitCluster` is applied before the cluster has a level.
    step.state.check_level(command.required_level())?;
    match &proposal.command {
        Command::InitCluster(args) => cluster::init(step, args),
        Command::RegisterServer(args) => servers::register(step, args),
        Command::UpdateServer(args) => servers::update(step, args),
        Command::RemoveServer { server } => servers::remove(step, *server),
        Command::CreateVolume(args) => volumes::create(step, args),
        Command::ResizeVolume { name, size_bytes } => volumes::resize(step, name, *size_bytes),
        Command::GrowVolume { name, added_bytes, request } => {
            volumes::grow(step, name, *added_bytes, *request)
        }
        Command::RenameVolume { name, to } => volumes::rename(step, name, to),
        Command::DeleteVolume { name, keep_ms } => volumes::delete(step, name, *keep_ms),
        Command::RestoreVolume { id, name } => volumes::restore(step, *id, name),
        Command::AgeTrash { id, deletion, waited_ms } => {
            volumes::age(step, *id, *deletion, *waited_ms)
        }
        Command::PurgeVolume { id, deletion } => volumes::purge(step, *id, *deletion),
        Command::RegisterProgram { name, instances } => programs::register(step, name, instances),
        Command::RemoveProgram { name, instance } => {
            programs::remove(step, name, instance.as_deref())
        }
        Command::AttributeAttachment { session, to } => {
            attribution::set(step, *session, to.as_ref())
        }
        Command::Attach(args) => snapshot::attach_plain(step, args),
        Command::AttachReady { session, token } => attachments::ready(step, *session, *token),
        Command::Detach { session, force } => attachments::detach(step, *session, *force),
        Command::ResumeAttachment { request, process } => {
            attachments::resume(step, request, process.as_deref())
        }
        Command::ExpireAttachments { sessions } => Ok(attachments::expire(step, sessions)),
        Command::CreateSegment(args) => segments::create(step, args),
        Command::ChangeSet(args) => segments::change_set(step, args),
        Command::AddLearner(args) => segments::add_learner(step, args),
        Command::Retire { segment, replica, expected_epoch, reason } => {
            segments::retire(step, *segment, *replica, *expected_epoch, reason)
        }
        Command::ReportActive { server, reports } => {
            Ok(segments::report_active(step, *server, reports))
        }
        Command::ReportLogs { server, reports } => {
            Ok(recovery::report_logs(step, *server, reports))
        }
        Command::ReportDeleted { server, copies } => {
            Ok(segments::report_deleted(step, *server, copies))
        }
        Command::ReportCopies(args) => restore::report(step, args),
        Command::FinishRestore { without } => restore::finish(step, without),
        Command::RaiseFeatureLevel { level } => Ok(cluster::raise_level(step, *level)),
        Command::SetReplicas { name, replicas } => volumes::set_replicas(step, name, *replicas),
        Command::ChangeLabels(change) => labels::change(step, change),
        Command::SetKeys(wanted) => keys::set(step, wanted),
        Command::PublishRevocations(args) => revocations::publish(step, args),
        Command::Certificates(op) => certificates::apply(step, op),
        Command::Clients(op) => clients::apply(step, op),
        Command::RecordConsoleAction { actor, subject, command } => {
            Ok(events::console_action(step, actor, subject, command))
        }
        Command::Batch(commands) => batch::run(step, commands),
        Command::By { actor, command } => events::attribute(step, actor, command),
        Command::Guarded { preconditions, command } => guarded(step, preconditions, command),
        Command::Job(op) => job::apply(step, op),
        Command::Backup(op) => backup::apply(step, op),
        Command::Join(op) => join::apply(step, op),
        Command::Limits(op) => limits::apply(step, op),
        Command::Layout(op) => layout::apply(step, op),
        Command::Protection(op) => protection::apply(step, op),
        Command::Quota(op) => quota::apply(step, op),
        Command::Migration(op) => migration::apply(step, op),
        Command::Snapshot(op) => snapshot::apply(step, op),
        Command::Slo(op) => slo::apply(step, op),
        Command::Predict(op) => predict::apply(step, op),
        Command::Tiering(op) => tiering::apply(step, op),
        Command::Erasure(op) => erasure::apply(step, op),
        Command::Failover(op) => failover::apply(step, op),
        Command::Handover(op) => handover::apply(step, op),
        Command::Host(op) => hosts::apply(step, op),
        Command::Standby(op) => standby::apply(step, op),
        Command::Webhooks(op) => webhooks::apply(step, op),
        Command::Inventory(op) => Ok(inventory::apply(step, op)),
        Command::Settings(op) => settings::apply(step, op),
        Command::Trail(op) => trail::apply(step, op),
    }
}
