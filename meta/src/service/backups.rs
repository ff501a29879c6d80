//! The `Backups` gRPC service.

use tidewater_proto::{
    ids::VolumeId,
    rpc::{self, backups_server},
};

use super::unary_service;
use crate::{
    consensus::failure::Failure,
    node::Node,
    state::{backup::Op, command::Command},
};

unary_service! {
    backups_server::Backups, backups_server::BackupsServer<Service>;
    record_backup(RecordBackupRequest) -> Empty;
    expect_backups(ExpectBackupsRequest) -> Empty;
}

async fn run(node: &Node, op: Op) -> Result<rpc::Empty, Failure> {
    node.propose(Command::Backup(op)).await.map(|_| rpc::Empty {})
}

async fn record_backup(
    node: &Node,
    request: rpc::RecordBackupRequest,
) -> Result<rpc::Empty, Failure> {
    let rpc::RecordBackupRequest { volume, backup, snapshot_id, snapshot_ms } = request;
    run(node, Op::Record { volume: VolumeId(volume), backup, snapshot_id, snapshot_ms }).await
}

async fn expect_backups(
    node: &Node,
    rpc::ExpectBackupsRequest { volume, every_ms }: rpc::ExpectBackupsRequest,
) -> Result<rpc::Empty, Failure> {
    run(node, Op::Expect { volume, every_ms: (every_ms != 0).then_some(every_ms) }).await
}
