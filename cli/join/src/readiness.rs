//! Waits for the servers of a new machine.

use std::time::Duration;

use tidewater_base::{
    failure::{Code, Failure},
    status_of,
};
use tidewater_client::Cluster;
use tidewater_proto::rpc;

use super::{
    machine::Machine,
    services::{Service, Start},
    settings,
};

/// Time for a meta node to catch up, and for a chunkserver to write its journals.
pub(super) const START_TIMEOUT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(200);

/// Waits until meta node `id` answers. Returns false if it has yet to be started by hand.
pub(super) async fn meta_node(address: &str, id: u64, start: Start) -> Result<bool, Failure> {
    let answers = async || match status_of(address).await {
        Ok(status) if status.node == id => Ok(()),
        Ok(status) => Err(format!("{address} belongs to meta node {}", status.node)),
        Err(error) => Err(error.to_string()),
    };
    if start == Start::None {
        return Ok(answers().await.is_ok());
    }
    await_server("the meta node to answer", answers).await.map(|()| true)
}

/// Waits until the cluster lists the machine's chunkserver, if this command has started one.
pub(super) async fn chunkserver(
    machine: &Machine,
    cluster: &Cluster,
    start: Start,
) -> Result<(), Failure> {
    if start == Start::None || !machine.member.runs(Service::Chunkserver) {
        return Ok(());
    }
    let address = settings::chunkserver_address(&machine.config_file(Service::Chunkserver))?;
    let is_ours =
        |server: &rpc::Server| server.address.as_ref().is_some_and(|a| a.control == address);
    let is_up = async || match cluster.list_servers(rpc::Empty {}).await {
        Ok(list) if list.servers.iter().any(|server| server.alive && is_ours(server)) => Ok(()),
        Ok(_) => Err(format!("the cluster lists no live chunkserver at {address}")),
        Err(error) => Err(error.to_string()),
    };
    await_server("the chunkserver to register", is_up).await
}

async fn await_server(
    what: &str,
    check: impl AsyncFn() -> Result<(), String>,
) -> Result<(), Failure> {
    eprintln!("waiting for {what}");
    let began = tokio::time::Instant::now();
    while let Err(reason) = check().await {
        if began.elapsed() >= START_TIMEOUT {
            return Err(Failure::new(
                Code::TimedOut,
                format!("timed out waiting for {what}: {reason}"),
            )
            .hint("correct the cause in the server's log, then run this command again"));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
