//! The leader's task that expires unused announcements and the attachments of dead commands, and reports other dead
//! holders and failed mounts.

use std::{sync::Arc, time::Duration};

use tidewater_proto::rpc::MountProblem;

use crate::{
    consensus::group::Group as _,
    health::holders::Verdict,
    node::Node,
    state::{command::Command, handover::Op},
};

const TICK: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    let watch = async {
        loop {
            tokio::time::sleep(TICK).await;
            let Verdict { commands, dead } = review(&node).await.unwrap_or_default();
            node.warnings.set("HOLDER_DEAD", dead);
            node.warnings.set("WRITES_LOST", lost_writes(&node));
            node.warnings.set("MOUNT_LOST", failed_mounts(&node, MountProblem::Lost));
            node.warnings.set("MOUNT_NOT_GROWN", failed_mounts(&node, MountProblem::NotGrown));
            let proposals = commands.into_iter().map(|command| node.propose(command));
            for result in futures::future::join_all(proposals).await {
                if let Err(error) = result {
                    tracing::debug!(%error, "cannot release what a dead command holds");
                }
            }
        }
    };
    node.closing.run_until_cancelled(Box::pin(watch)).await;
}

fn lost_writes(node: &Node) -> Vec<(String, String)> {
    let view = node.live.read();
    node.holders().losses(&view.state)
}

/// The volume's name and a message for each mount with this problem.
fn failed_mounts(node: &Node, problem: MountProblem) -> Vec<(String, String)> {
    let reports = node.mounts().current(problem, node.now());
    let volumes = &node.live.read().state.volumes;
    reports
        .into_iter()
        .filter_map(|(id, message)| Some((volumes.get(&id)?.name.clone(), message)))
        .collect()
}

/// Returns `None` unless a quorum confirms this leader. Without one, heartbeats are refused.
async fn review(node: &Node) -> Option<Verdict> {
    node.raft.led_term()?;
    let term = node.linearized().await.ok()?;
    node.check_decides().ok()?;
    let view = node.live.read();
    let (mut verdict, now_ms) =
        (node.holders().review(&view.state, term, node.now()), node.wall_ms());
    let expired = view
        .state
        .volumes
        .iter()
        .filter(|(_, row)| row.handover.as_ref().is_some_and(|h| h.has_expired(now_ms)));
    verdict.commands.extend(expired.map(|(&volume, _)| Command::Handover(Op::Expire { volume })));
    Some(verdict)
}
