//! A meta leader that was deposed while paused must not serve stale reads.

use std::time::Duration;

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon};
use tidewater_client::Cluster as Control;
use tidewater_proto::rpc::{self, Durability, meta_client::MetaClient};
use tokio::{runtime::Runtime, task::JoinSet};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

use crate::scene::HEAL_LIMIT;

/// Repetitions, because a resumed node processes queued messages in no fixed order.
const ROUNDS: u32 = 4;
/// Requests of each kind queued at the paused node.
const QUESTIONS: usize = 16;
/// How long to check that the paused node does not respond.
const MOMENT: Duration = Duration::from_millis(300);
/// Timeout for responses after the node resumes.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Pending lookups, each yielding the RPC name and whether the volume was found.
type Answers = JoinSet<(&'static str, Result<bool, Status>)>;

/// Sends concurrent lookups of a volume to one node, without following redirects.
fn ask(channel: &Channel, name: &str) -> Answers {
    let mut answers = Answers::new();
    for _ in 0..QUESTIONS {
        let mut client = MetaClient::new(channel.clone());
        let name = name.to_owned();
        let request = rpc::GetVolumeRequest { name: name.clone() };
        answers.spawn(async move {
            let found = match client.get_volume(request).await {
                Ok(_) => Ok(true),
                Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
                Err(status) => Err(status),
            };
            ("get-volume", found)
        });
        let mut client = MetaClient::new(channel.clone());
        answers.spawn(async move {
            let listed = client.list_volumes(rpc::ListVolumesRequest::default()).await;
            let named =
                |reply: &rpc::ListVolumesReply| reply.volumes.iter().any(|v| v.name == name);
            ("list-volumes", listed.map(|reply| named(reply.get_ref())))
        });
    }
    answers
}

/// Waits for a leader that confirms the volume exists, and returns a channel to it.
fn await_answering_leader(
    cluster: &mut Cluster,
    runtime: &Runtime,
    name: &str,
) -> (Daemon, Channel) {
    let found = cluster.await_condition("a leader that answers", HEAL_LIMIT, |cluster| {
        let leader = cluster.leader().ok_or("nobody leads")?;
        let Daemon::Meta(index) = leader else { panic!("{leader} leads") };
        let address = format!("http://{}", cluster.endpoints()[index]);
        runtime.block_on(async {
            let channel = Endpoint::from_shared(address).expect("an address").connect_lazy();
            let mut answers = ask(&channel, name);
            while let Some(answer) = answers.join_next().await {
                let (question, there) = answer.expect("asked");
                // The node may have lost leadership meanwhile; retry in that case.
                let there = there.map_err(|status| status.to_string())?;
                assert!(there, "{question}: {name} is not there");
            }
            Ok((leader, channel))
        })
    });
    found.expect("one leads")
}

/// Waits for a new leader and returns a client that avoids the paused node `old`.
fn await_successor(cluster: &mut Cluster, old: Daemon) -> Control {
    let others = (0..cluster.spec().metas).filter(|&index| Daemon::Meta(index) != old);
    let others: Vec<_> = others.collect();
    let next = cluster.await_condition("another leader", HEAL_LIMIT, |cluster| {
        let leads = |index: &usize| {
            let status = cluster.status_of(Daemon::Meta(*index));
            status.is_ok_and(|status| status.leader == Some(status.node))
        };
        others.iter().copied().find(leads).ok_or_else(|| "none yet".to_owned())
    });
    let endpoint = &cluster.endpoints()[next.expect("elected")];
    Control::builder().endpoints([endpoint]).timeout(HEAL_LIMIT).build().expect("an endpoint")
}

#[test]
fn a_leader_deposed_during_a_stall_refuses_or_returns_the_newer_state() {
    let spec = ClusterSpec { chunkservers: 0, ..ClusterSpec::for_tests() };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let runtime = Runtime::new().expect("a runtime");
    cluster.create_volume("v0", 4096, 1, Durability::Sync).expect("created");
    let mut refused = 0;
    let mut newer = 0;
    for round in 0..ROUNDS {
        let old = format!("v{round}");
        let new = format!("v{}", round + 1);
        let (leader, channel) = await_answering_leader(&mut cluster, &runtime, &old);
        cluster.pause(leader).expect("paused");
        let control = await_successor(&mut cluster, leader);
        let rename = rpc::RenameVolumeRequest { name: old.clone(), to: new, ..Default::default() };
        cluster.block_on(control.rename_volume(rename)).expect("renamed");
        // Queue requests so that the node sees them before it learns of the new leader.
        let mut answers = runtime.block_on(async {
            let mut answers = ask(&channel, &old);
            let early = tokio::time::timeout(MOMENT, answers.join_next()).await;
            assert!(early.is_err(), "a paused node responded: {early:?}");
            answers
        });
        cluster.resume(leader).expect("resumed");
        runtime.block_on(async {
            let all = async {
                while let Some(answer) = answers.join_next().await {
                    match answer.expect("asked") {
                        (question, Ok(true)) => panic!("{question} returned a stale name: {old}"),
                        (_, Ok(false)) => newer += 1,
                        (_, Err(_)) => refused += 1,
                    }
                }
            };
            tokio::time::timeout(ANSWER_LIMIT, all).await.expect("it answers when it is woken");
        });
    }
    println!("{refused} questions refused, {newer} answered with the newer state");
    assert_eq!(refused + newer, 2 * QUESTIONS * ROUNDS as usize);
}
