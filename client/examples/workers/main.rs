//! A multithreaded service that survives the failure of a thread and of a whole instance.
//!
//! ```text
//! cargo run --example workers -- 127.0.0.1:7400 a 127.0.0.1:7601
//! cargo run --example workers -- 127.0.0.1:7400 b 127.0.0.1:7602
//! ```
//!
//! The arguments are a meta node, the instance's id and the address for its clients. Each instance also runs a
//! redirector, so either address reaches the active instance. Connect with `nc` and send `add` or `hang`.

mod service;

use tidewater_client::{
    Cluster, CreateOptions, MetaCode,
    agent::AgentConfig,
    redirector::{Redirector, RedirectorConfig},
    rpc,
};

const NAME: &str = "counter";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let [endpoint, instance, listen] = &args[..] else {
        anyhow::bail!("usage: workers META_ADDRESS INSTANCE LISTEN_ADDRESS");
    };
    let cluster = Cluster::connect([endpoint]).await?;
    let options = CreateOptions::default().replicas(3);
    match cluster.volume(NAME).create_with(1 << 20, options).await {
        Err(error) if error.code() != Some(MetaCode::Exists) => return Err(error.into()),
        _ => {}
    }
    let spec = rpc::ProgramSpec {
        name: NAME.to_owned(),
        volumes: vec![NAME.to_owned()],
        tcp_ports: vec![service::PORT.to_owned()],
        udp_ports: vec![service::PORT.to_owned()],
        ..Default::default()
    };
    cluster.apply_program(spec).await?;

    let mut config = RedirectorConfig::new(NAME);
    config.tcp.push((service::PORT.to_owned(), listen.parse()?));
    config.udp.clone_from(&config.tcp);
    let redirector = Redirector::bind(&cluster, config).await?;
    println!("listening on {}", redirector.tcp_addresses()[0]);
    service::run(&cluster, AgentConfig::new(NAME, instance, "127.0.0.1:0".parse()?)).await
}
