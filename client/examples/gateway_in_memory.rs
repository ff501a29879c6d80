//! Exports a 64 MiB in-memory block device over NBD. No cluster is required.

use std::rc::Rc;

use tidewater_client::{
    MemDevice,
    gateway::{Export, GatewayMetrics, Listeners, Server},
};
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let listeners = Listeners::bind(&["127.0.0.1:0".parse()?], &[]).await?;
    let exports = vec![Export::new("disk", "64 MiB of memory", MemDevice::new(64 << 20))];
    println!("nbd://{}/disk", listeners.addresses()[0]);
    let server = Rc::new(Server::new(exports, 64, GatewayMetrics::default()));
    LocalSet::new().run_until(server.serve(listeners, CancellationToken::new())).await;
    Ok(())
}
