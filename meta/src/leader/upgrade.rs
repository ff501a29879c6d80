//! Raises a cluster of an old release to feature level [`OLDEST`], and reports the processes that are too old.
//!
//! The raise is an ordinary log entry, so every meta node first applies the old entries by the old rules. Until then,
//! [`Consensus::led_term`] keeps the other loops idle, and `service::access` refuses most calls.

use std::time::Duration;

use futures::future::join_all;
use tidewater_proto::{
    feature_level::{OLDEST, SUPPORTED},
    ids::MetaId,
    rpc::ProcessLevel,
};
use tokio::time::{sleep, timeout};

use super::jobs::await_heartbeats;
use crate::{
    consensus::{Consensus, Reply},
    diagnosis::{Finding, Problem, Warnings},
    fleet::Millis,
    reports::Fleet,
    state::{command::Command, outcome::UPGRADE_REMEDY},
};

const TICK: Duration = Duration::from_secs(1);
/// Replaces [`TICK`] before the raise, for which chunkservers and clients are waiting.
const RAISE_TICK: Duration = Duration::from_millis(250);
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longest wait for heartbeats. A chunkserver with an old data directory sends none before the raise.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the chunkservers to convert their directories after the raise, before their silence starts repairs.
const CONVERSION_MS: Millis = 15_000;

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, fleet: &Fleet, warnings: &Warnings) {
    loop {
        let mut blockers = Vec::new();
        if consensus.live.awaits_raise() && consensus.check_leads().is_ok() {
            match try_raise(consensus, fleet).await {
                Ok(found) => blockers = found,
                Err(error) => tracing::debug!(%error, "cannot raise the feature level yet"),
            }
        }
        warnings.set(Finding::UpgradeBlocked, blockers);
        if consensus.live.awaits_raise() {
            sleep(RAISE_TICK).await;
            continue;
        }
        // Ask for the peers' levels now, so that the first replication after an election does not have to wait for them.
        let is_in_doubt = |node| consensus.peers.level(node).is_none_or(|level| level < OLDEST);
        let levels = meta_levels(consensus, is_in_doubt).await;
        warnings.set(Finding::ServerOutdated, outdated(&levels));
        sleep(TICK).await;
    }
}

/// Raises the level, or returns what prevents the raise.
async fn try_raise(consensus: &Consensus, fleet: &Fleet) -> Reply<Vec<Problem>> {
    // The rest of the log may contain a raise, or the end of a restore.
    let term = consensus.linearized().await?;
    if !consensus.live.awaits_raise() {
        return Ok(Vec::new());
    }
    fleet.overview().detector.lead(term, consensus.now());
    // A server that stays silent does not block the raise, so the timeout is no error.
    timeout(HEARTBEAT_TIMEOUT, await_heartbeats(consensus, fleet)).await.unwrap_or_default();
    let mut processes = meta_levels(consensus, |_| true).await;

    let _level = fleet.level_change.write().await;
    processes.extend(server_levels(consensus, fleet));
    let is_restoring = consensus.view().state.restoring().is_some();
    let blockers = blockers(MetaId(consensus.id), is_restoring, &processes);
    if blockers.is_empty() {
        // The other loops start as soon as the raise is applied.
        fleet.overview().detector.heartbeats.await_conversions(consensus.now() + CONVERSION_MS);
        consensus.propose(Command::RaiseFeatureLevel { level: OLDEST }).await?;
        tracing::info!(level = OLDEST, "raised the feature level of an older cluster");
    }
    Ok(blockers)
}

/// Asks the selected other meta nodes for the highest level that they support.
async fn meta_levels(
    consensus: &Consensus,
    is_selected: impl Fn(u64) -> bool,
) -> Vec<ProcessLevel> {
    let members = consensus.members();
    let mut queries = Vec::new();
    for (&node, member) in members.membership().nodes() {
        if node != consensus.id && is_selected(node) {
            queries.push(async move {
                let asked = consensus.peers.ask_level(node, &member.addr, STATUS_TIMEOUT);
                ProcessLevel { name: MetaId(node).to_string(), supported_level: asked.await }
            });
        }
    }
    join_all(queries).await
}

/// The highest level that each chunkserver supports, according to its heartbeats.
pub(crate) fn server_levels(consensus: &Consensus, fleet: &Fleet) -> Vec<ProcessLevel> {
    let view = consensus.view();
    let now = consensus.now();
    let overview = fleet.overview();
    let levels = view.state.servers.iter().map(|(&id, row)| {
        // Ignore a heartbeat from before the server's restart, because that process may have run another release.
        let beat = overview.detector.beat(id).filter(|beat| beat.run == row.run);
        let beat = beat.filter(|_| !overview.detector.heartbeats.judge_last_run(id, now).is_dead());
        let supported_level = beat.map(|beat| beat.older_level.unwrap_or(SUPPORTED));
        ProcessLevel { name: id.to_string(), supported_level }
    });
    levels.collect()
}

/// Returns what prevents the raise. A silent process does not prevent it, but is refused if it returns with an old release.
fn blockers(leader: MetaId, is_restoring: bool, processes: &[ProcessLevel]) -> Vec<Problem> {
    let mut blockers = outdated(processes);
    // This is a deadlock: the raise is rejected during a restore, and the restore needs chunkservers that wait for the raise.
    if is_restoring {
        let message = format!(
            "an older release began to restore the metadata of {leader}, and that restore cannot finish; stop \
             {leader}, remove its data directory, and run `tidewater meta restore` again with this release"
        );
        blockers.push((leader.to_string(), message));
    }
    blockers
}

fn outdated(processes: &[ProcessLevel]) -> Vec<Problem> {
    let older =
        processes.iter().filter(|one| one.supported_level.is_some_and(|level| level < OLDEST));
    let describe = |ProcessLevel { name, .. }: &ProcessLevel| {
        (name.clone(), format!("{name} is older than release 0.4.0: {UPGRADE_REMEDY}"))
    };
    older.map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::BasicNode;
    use tidewater_proto::{
        meta_client::endpoint,
        rpc::{self, meta_client::MetaClient},
    };

    use super::*;
    use crate::{
        MetaConfig, MetaNode,
        raft::Metrics,
        state::command::InitCluster,
        testing::{MIB, register},
    };

    const DEADLINE: Duration = Duration::from_mins(1);

    fn process(name: &str, supported_level: Option<u32>) -> ProcessLevel {
        ProcessLevel { name: name.to_owned(), supported_level }
    }

    #[test]
    fn current_and_silent_processes_allow_the_raise() {
        let processes = [
            process("m2", Some(OLDEST)),
            process("m3", None),
            process("s1", Some(SUPPORTED)),
            process("s2", None),
        ];
        assert_eq!(blockers(MetaId(1), false, &processes), []);
    }

    #[test]
    fn every_live_older_process_blocks_the_raise_and_is_named() {
        let processes =
            [process("m2", Some(OLDEST - 1)), process("s1", Some(OLDEST)), process("s2", Some(0))];
        let found = blockers(MetaId(1), false, &processes);
        assert_eq!(found.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["m2", "s2"]);
        for (name, message) in found {
            assert!(message.starts_with(&name) && message.ends_with(UPGRADE_REMEDY), "{message}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_raises_the_level_once_the_older_server_is_silent() {
        let dir = tempfile::tempdir().expect("tempdir");
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 0).into(), dir.path().to_owned());
        let node = MetaNode::start(config).await.expect("starts");
        let consensus = &node.node.consensus;
        let alone = BTreeMap::from([(1, BasicNode::new(node.address()))]);
        consensus.raft.initialize(alone).await.expect("a group of one");
        let leads = |metrics: &Metrics| metrics.state.is_leader();
        consensus.raft.wait(Some(DEADLINE)).metrics(leads, "leads").await.expect("leads");
        let channel = endpoint(&node.address().to_string()).expect("an address").connect_lazy();
        let mut client = MetaClient::new(channel);
        let beat = rpc::HeartbeatRequest {
            server: 1,
            run: 1,
            supported_level: OLDEST - 1,
            ..Default::default()
        };

        // The lock holds back the raise until the old server has been heard.
        let setup = node.node.fleet.level_change.read().await;
        let init = InitCluster { uuid: "c".to_owned(), segment_bytes: MIB, level: OLDEST - 1 };
        consensus.propose(Command::InitCluster(init)).await.expect("created");
        consensus.propose(Command::RegisterServer(register(1, 1))).await.expect("registered");
        client.heartbeat(beat.clone()).await.expect("served before the raise");
        drop(setup);

        let is_named = async {
            loop {
                client.heartbeat(beat.clone()).await.expect("served before the raise");
                let list = client.list_volumes(rpc::ListVolumesRequest::default()).await;
                let refusal = list.expect_err("not served before the raise");
                assert_eq!(refusal.code(), tonic::Code::Unavailable);
                if refusal.message().contains("s1 is older") {
                    return;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(DEADLINE, is_named).await.expect("the refusal names the server");
        assert_eq!(consensus.led_term(), None);

        let is_raised = |_: &_| (!consensus.live.awaits_raise()).then_some(());
        consensus.wait_until(DEADLINE, "the raise", is_raised).await.expect("raised");
        assert_eq!(consensus.view().state.feature_level(), OLDEST);
        client.list_volumes(rpc::ListVolumesRequest::default()).await.expect("served");
        let refusal = client.heartbeat(beat).await.expect_err("too old");
        assert!(refusal.message().ends_with(UPGRADE_REMEDY), "{refusal}");
        drop(client);
        node.stop().await;
    }

    #[test]
    fn an_unfinished_restore_must_be_repeated() {
        let found = blockers(MetaId(4), true, &[]);
        let [(name, message)] = &found[..] else { panic!("{found:?}") };
        assert_eq!(name, "m4");
        assert!(message.contains("`tidewater meta restore` again"), "{message}");
    }
}
