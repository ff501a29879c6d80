//! The `Backups` gRPC service.

use tidewater_proto::{
    ids::VolumeId,
    rpc::{self, backups_server},
};

use super::unary_service;
use crate::{
    consensus::{Consensus, Reply},
    state::{backup::Op, command::Command},
};

unary_service! {
    backups_server::Backups, backups_server::BackupsServer<Service>;
    record_backup(consensus; RecordBackupRequest) -> Empty;
    expect_backups(consensus; ExpectBackupsRequest) -> Empty;
}

async fn run(consensus: &Consensus, op: Op) -> Reply<rpc::Empty> {
    consensus.execute(Command::Backup(op)).await
}

async fn record_backup(
    consensus: &Consensus,
    request: rpc::RecordBackupRequest,
) -> Reply<rpc::Empty> {
    let rpc::RecordBackupRequest { volume, backup, snapshot_id, snapshot_ms } = request;
    run(consensus, Op::Record { volume: VolumeId(volume), backup, snapshot_id, snapshot_ms }).await
}

async fn expect_backups(
    consensus: &Consensus,
    rpc::ExpectBackupsRequest { volume, every_ms }: rpc::ExpectBackupsRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::Expect { volume, every_ms: (every_ms != 0).then_some(every_ms) }).await
}
