#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The feature level of each command.

use tidewater_proto::{
    feature_level::{
        BASE, DATA_SERVICES, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, SEGMENT_PLANNING,
    },
    record::SetChange,
};

use super::{
    backup,
    command::{Attach, ChangeSet, Command, CreateVolume, RegisterServer},
    erasure, failover, handover, job, join, layout, limits, migration, predict, quota,
    rows::{Liveness, is_default},
    slo, snapshot, standby, tiering,
};

impl Command {
    /// The lowest feature level at which every meta node can read the command.
    ///
    /// `apply` rejects the command below that level, and old logs contain such rejected commands. The result for an
    /// existing command must therefore never change. The matches have no wildcard arm, so that a new variant must
    /// choose a level.
    pub(crate) fn required_level(&self) -> u32 {
        let of_volume = |volume: &CreateVolume| match volume.keys {
            _ if !volume.labels.is_empty() => RELEASE_0_5,
            Some(_) => RELEASE_0_3,
            None => BASE,
        };
        let of_attach = |attach: &Attach| match attach.liveness {
            _ if !is_default(&attach.terms) => RELEASE_0_2,
            Liveness::Monitored | Liveness::Expiring => SEGMENT_PLANNING,
            Liveness::Unmonitored => BASE,
        };
        match self {
            Self::ChangeSet(ChangeSet { change: SetChange::Return { .. }, .. })
            | Self::ChangeLabels(_)
            | Self::Settings(_)
            | Self::Webhooks(_)
            | Self::Inventory(_)
            | Self::Trail(_)
            | Self::Clients(_) => RELEASE_0_5,
            Self::Failover(failover::Op::Define { definition, .. })
                if !is_default(&definition.arguments) =>
            {
                RELEASE_0_5
            }
            Self::ReportLogs { reports, .. } if reports.iter().any(|one| one.is_damaged) => {
                RELEASE_0_5
            }
            Self::ChangeSet(ChangeSet { change: SetChange::Recover { .. }, .. })
            | Self::RegisterServer(RegisterServer { is_unverified: true, .. })
            | Self::RecordConsoleAction { .. }
            | Self::ReportLogs { .. }
            | Self::Certificates(_)
            | Self::Protection(_)
            | Self::Host(_)
            | Self::Layout(
                layout::Op::DefaultReplicas { .. }
                | layout::Op::Role { .. }
                | layout::Op::ChooseLeader { .. },
            ) => RELEASE_0_4,
            Self::SetKeys(_) => RELEASE_0_3,
            Self::AttributeAttachment { .. }
            | Self::GrowVolume { .. }
            | Self::ResumeAttachment { process: Some(_), .. }
            | Self::Quota(quota::Op::Prefix { .. } | quota::Op::Cluster { .. }) => RELEASE_0_2,
            Self::ExpireAttachments { .. }
            | Self::ResumeAttachment { .. }
            | Self::PublishRevocations(_) => SEGMENT_PLANNING,
            Self::SetReplicas { .. }
            | Self::Slo(
                slo::Op::Set { .. } | slo::Op::Clear { .. } | slo::Op::SetInterval { .. },
            )
            | Self::Erasure(
                erasure::Op::SetPolicy { .. }
                | erasure::Op::Encode { .. }
                | erasure::Op::Thaw { .. }
                | erasure::Op::Segment { .. },
            )
            | Self::Failover(
                failover::Op::Define { .. }
                | failover::Op::SetEnabled { .. }
                | failover::Op::SetPaused { .. }
                | failover::Op::Advance { .. },
            ) => DATA_SERVICES,
            Self::InitCluster(_)
            | Self::RegisterServer(_)
            | Self::UpdateServer(_)
            | Self::RemoveServer { .. }
            | Self::ResizeVolume { .. }
            | Self::RenameVolume { .. }
            | Self::DeleteVolume { .. }
            | Self::RestoreVolume { .. }
            | Self::AgeTrash { .. }
            | Self::PurgeVolume { .. }
            | Self::RegisterProgram { .. }
            | Self::RemoveProgram { .. }
            | Self::AttachReady { .. }
            | Self::Detach { .. }
            | Self::CreateSegment(_)
            | Self::ChangeSet(_)
            | Self::AddLearner(_)
            | Self::Retire { .. }
            | Self::ReportActive { .. }
            | Self::ReportDeleted { .. }
            | Self::ReportCopies(_)
            | Self::FinishRestore { .. }
            | Self::RaiseFeatureLevel { .. } => BASE,
            Self::CreateVolume(volume) => of_volume(volume),
            Self::Attach(attach) => of_attach(attach),
            Self::Batch(commands) => {
                commands.iter().map(Self::required_level).fold(DATA_SERVICES, u32::max)
            }
            Self::By { command, .. } => command.required_level().max(DATA_SERVICES),
            Self::Guarded { command, .. } => command.required_level().max(RELEASE_0_5),
            Self::Backup(op) => {
                use backup::Op;
                match op {
                    Op::ReportCheck(_) => RELEASE_0_5,
                    Op::RecordIn { .. } | Op::Report(_) | Op::Forget { .. } => RELEASE_0_3,
                    Op::Record { .. } | Op::Expect { .. } => SEGMENT_PLANNING,
                }
            }
            Self::Handover(op) => {
                use handover::Op;
                match op {
                    Op::Decline { .. } => RELEASE_0_5,
                    Op::SkipSnapshot { .. } => RELEASE_0_3,
                    Op::Announce { .. }
                    | Op::Withdraw { .. }
                    | Op::Expire { .. }
                    | Op::Claim { .. }
                    | Op::Yield { .. } => RELEASE_0_2,
                }
            }
            Self::Job(op) => {
                use job::Op;
                match op {
                    Op::Live(_) => RELEASE_0_5,
                    Op::BeginImport { volume, .. } => of_volume(volume).max(SEGMENT_PLANNING),
                    Op::BeginRollback { .. }
                    | Op::LockRollback { .. }
                    | Op::BeginFlatten { .. }
                    | Op::FinishImport { .. }
                    | Op::Progress { .. }
                    | Op::Abandon { .. }
                    | Op::Cancel { .. }
                    | Op::CancelEncode { .. }
                    | Op::CancelThaw { .. } => SEGMENT_PLANNING,
                }
            }
            Self::Join(op) => {
                use join::Op;
                match op {
                    Op::CreateForHosts { .. } | Op::Enrol { .. } => RELEASE_0_4,
                    Op::Create { .. }
                    | Op::Claim { .. }
                    | Op::Finish { .. }
                    | Op::Delete { .. }
                    | Op::Sweep
                    | Op::RetireMetaId { .. } => SEGMENT_PLANNING,
                }
            }
            Self::Limits(op) => {
                let (changes, created) = match op {
                    limits::Op::Set { changes, .. } => (changes, BASE),
                    limits::Op::Create { changes, volume } => (changes, of_volume(volume)),
                };
                let levels = changes.iter().map(|(setting, _)| setting.definition().level);
                levels.fold(created.max(SEGMENT_PLANNING), u32::max)
            }
            Self::Migration(op) => {
                use migration::Op;
                match op {
                    Op::Unpin { .. } => SEGMENT_PLANNING,
                    Op::Start(_)
                    | Op::Advance { .. }
                    | Op::Age { .. }
                    | Op::SetPaused { .. }
                    | Op::RollBack { .. }
                    | Op::Certify(_)
                    | Op::Release(_) => DATA_SERVICES,
                }
            }
            Self::Predict(op) => {
                use predict::Op;
                match op {
                    Op::Decide { recommendation, .. } | Op::HandOver { recommendation }
                        if recommendation.reason == migration::Reason::Proximity =>
                    {
                        RELEASE_0_3
                    }
                    Op::SetFollowing { .. } => RELEASE_0_3,
                    Op::Decide { recommendation, .. } if !recommendation.moves.is_empty() => {
                        SEGMENT_PLANNING
                    }
                    Op::HandOver { .. } | Op::ApproveHandover { .. } | Op::Tally(_) => {
                        SEGMENT_PLANNING
                    }
                    Op::Set { .. }
                    | Op::Retrain { .. }
                    | Op::Decide { .. }
                    | Op::Approve { .. }
                    | Op::Veto { .. }
                    | Op::Settle { .. } => DATA_SERVICES,
                }
            }
            Self::Snapshot(op) => {
                use snapshot::Op;
                match op {
                    Op::Begin(args) | Op::Prepare(args) if args.policy.is_some() => RELEASE_0_4,
                    Op::Begin(args) | Op::Prepare(args) if !args.followers.is_empty() => {
                        RELEASE_0_2
                    }
                    Op::Begin(args) if args.temporary || !args.owner.is_empty() => SEGMENT_PLANNING,
                    Op::Attach { attach, .. } => of_attach(attach).max(DATA_SERVICES),
                    Op::SizedClone { .. } => RELEASE_0_2,
                    Op::LabelledClone { .. }
                    | Op::CloneGroup { .. }
                    | Op::LockGroupRollback(_)
                    | Op::FinishGroupRollback(_) => RELEASE_0_5,
                    Op::Prepare(_)
                    | Op::Hold { .. }
                    | Op::Restart { .. }
                    | Op::Release { .. }
                    | Op::DeleteOwn { .. } => SEGMENT_PLANNING,
                    Op::Begin(_)
                    | Op::Finish { .. }
                    | Op::Abort { .. }
                    | Op::Delete { .. }
                    | Op::Clone { .. }
                    | Op::FinishRollback { .. }
                    | Op::FinishFlatten { .. }
                    | Op::SetSchedule { .. }
                    | Op::Reconcile(_) => DATA_SERVICES,
                }
            }
            Self::Standby(op) => {
                use standby::Op;
                match op {
                    Op::Commit { commits, .. } if commits.iter().any(|one| one.keys.is_some()) => {
                        RELEASE_0_3
                    }
                    Op::Prepare { volume, .. } => of_volume(volume).max(RELEASE_0_2),
                    Op::Commit { .. }
                    | Op::Expect { .. }
                    | Op::BeginUpdate { .. }
                    | Op::Promote { .. } => RELEASE_0_2,
                }
            }
            Self::Tiering(op) => {
                use tiering::Op;
                match op {
                    Op::SetPolicy { policy: Some(policy), .. } if policy.no_prediction => {
                        RELEASE_0_2
                    }
                    Op::SetPolicy { .. } | Op::Drain { .. } | Op::SetOwners(_) => DATA_SERVICES,
                }
            }
        }
    }
}
