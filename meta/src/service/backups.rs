//! The `Backups` gRPC service, which also serves the protection policies.

use tidewater_proto::{
    ids::VolumeId,
    rpc::{self, backups_server},
};

use super::{access, policies, unary_service};
use crate::{
    consensus::{Consensus, Reply},
    diagnosis::backup_failures::BackupFailures,
    health::standbys,
    state::{
        apply::{
            backup::{PROBLEMS_MAX, reported},
            repository_checks::{self, DAMAGED_VOLUMES_MAX},
        },
        backup::{
            CheckReport, CheckRow, Coverage, DamagedBackups, Grantee, LastBackup, Op, Problem,
            Report, Stored,
        },
        command::Command,
    },
};

const TEXT_BYTES_MAX: usize = 768;

unary_service! {
    backups_server::Backups, backups_server::BackupsServer<Service>;
    record_backup(consensus, backup_failures; RecordBackupRequest) -> Empty;
    report_backup_failure(consensus, backup_failures; BackupFailure) -> Empty;
    expect_backups(consensus; ExpectBackupsRequest) -> Empty;
    report_schedule(consensus; ScheduleReport) -> Empty;
    list_standby_problems(consensus; Empty) -> ListStandbyProblemsReply;
    report_repository_check(consensus; RepositoryCheck) -> Empty;
    forget_repository(consensus; ForgetRepositoryRequest) -> Empty;
    set_policy(consensus; SetPolicyRequest) -> SetPolicyReply in policies;
    delete_policy(consensus; DeletePolicyRequest) -> Empty in policies;
    list_policies(consensus; ListPoliciesRequest) -> ListPoliciesReply in policies;
    get_policy_version(consensus; Empty) -> PolicyVersion in policies;
    list_policy_volumes(consensus; ListPolicyVolumesRequest) -> ListPolicyVolumesReply in policies;
    assign_policy(consensus; AssignPolicyRequest) -> Empty in policies;
    record_policy_backup(consensus, backup_failures; RecordPolicyBackupRequest) -> Empty in policies;
}

fn grantee() -> Option<Grantee> {
    let program = access::program()?;
    Some(Grantee { name: program.name.clone(), volumes: program.volumes.clone() })
}

async fn run(consensus: &Consensus, op: Op) -> Reply<rpc::Empty> {
    consensus.execute(Command::Backup(op)).await
}

async fn record_backup(
    consensus: &Consensus,
    failures: &BackupFailures,
    request: rpc::RecordBackupRequest,
) -> Reply<rpc::Empty> {
    let rpc::RecordBackupRequest { volume, backup, snapshot_id, snapshot_ms, location, repository } =
        request;
    let volume = VolumeId(volume);
    failures.clear(volume, &location);
    if location.is_empty() {
        return run(consensus, Op::Record { volume, backup, snapshot_id, snapshot_ms }).await;
    }
    let last = LastBackup { id: backup, snapshot_id, snapshot_ms, finished_ms: 0 };
    run(consensus, Op::RecordIn { volume, location, stored: Stored { repository, last } }).await
}

/// Bounds a client's text for a finding.
fn line(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}

async fn report_backup_failure(
    consensus: &Consensus,
    failures: &BackupFailures,
    request: rpc::BackupFailure,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let program = access::program();
    let location = line(&request.location);
    let message = line(&request.message);
    for volume in request.volumes.iter().filter_map(|&id| state.volumes.get(&VolumeId(id))) {
        if program.as_ref().is_none_or(|own| own.may_use(&volume.name)) {
            failures.record(volume.id, &location, &message, consensus.now());
        }
    }
    Ok(rpc::Empty {})
}

async fn expect_backups(
    consensus: &Consensus,
    rpc::ExpectBackupsRequest { volume, every_ms }: rpc::ExpectBackupsRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::Expect { volume, every_ms: (every_ms != 0).then_some(every_ms) }).await
}

async fn report_schedule(consensus: &Consensus, request: rpc::ScheduleReport) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    let rpc::ScheduleReport { location, prefix, follows, every_ms, problems, .. } = request;
    let coverage = Coverage { location, prefix, follows, program: grantee() };
    let own = problems.iter().filter(|one| one.volume.is_empty() || coverage.includes(&one.volume));
    let own = own.take(PROBLEMS_MAX).map(|one| Problem {
        volume: line(&one.volume),
        kind: one.kind().into(),
        message: line(&one.message),
    });
    let problems = own.collect();
    let report = Report {
        coverage,
        every_ms: (every_ms != 0).then_some(every_ms),
        replaces_interval: request.replaces_interval,
        problems,
        is_partial: request.is_partial,
    };
    // A schedule repeats its report every time that it searches for volumes. Propose only changes, so that the log does not fill.
    let is_known = {
        let state = &consensus.view().state;
        let row = reported(state, &report, consensus.wall_ms())?;
        row.as_ref() == state.policies.backups.schedules.get(&report.coverage.key())
    };
    if is_known { Ok(rpc::Empty {}) } else { run(consensus, Op::Report(Box::new(report))).await }
}

async fn list_standby_problems(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListStandbyProblemsReply> {
    consensus.linearized().await?;
    let view = consensus.view();
    let program = access::program();
    let all = standbys::problems(&view.state).map(|(_, known)| known.problem.clone());
    let visible = all.filter(|one| program.as_ref().is_none_or(|own| own.may_use(&one.volume)));
    let problems = visible.map(|Problem { volume, kind, message }| rpc::StandbyProblem {
        volume,
        kind,
        message,
    });
    Ok(rpc::ListStandbyProblemsReply { problems: problems.collect() })
}

async fn report_repository_check(
    consensus: &Consensus,
    rpc::RepositoryCheck { location, verified_ms, damaged }: rpc::RepositoryCheck,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    let damaged = damaged.into_iter().take(DAMAGED_VOLUMES_MAX);
    let damaged = damaged.map(|rpc::DamagedBackups { volume, count, newest }| {
        (volume, DamagedBackups { count, newest })
    });
    let found = CheckRow { verified_ms, damaged: damaged.collect() };
    let report = CheckReport { location, program: grantee(), found };
    // Every backup and the backup service repeat the report, so propose only changes.
    let is_known = {
        let state = &consensus.view().state;
        let row = repository_checks::reported(state, &report, consensus.wall_ms())?;
        state.policies.backups.checks.get(&report.location) == Some(&row)
    };
    if is_known {
        Ok(rpc::Empty {})
    } else {
        run(consensus, Op::ReportCheck(Box::new(report))).await
    }
}

async fn forget_repository(
    consensus: &Consensus,
    rpc::ForgetRepositoryRequest { location }: rpc::ForgetRepositoryRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::Forget { location, program: grantee() }).await
}
