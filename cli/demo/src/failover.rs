//! `demo --scenario failover`: hangs a thread of a service, kills its instance and switches it over, checking
//! that no acknowledged increment is lost.

use std::{net::UdpSocket, time::Instant};

use anyhow::ensure;
use tidewater_base::failure::{Code, Failure};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_proto::rpc;

use super::{DEMO_LIMIT, Options, Watchdog, overdue, report::Screen};
use crate::counter::{Counter, NAME};

/// Increments between two faults.
const INCREMENTS: u64 = 50;

pub(super) fn run(args: &Options) -> Result<(), Failure> {
    tidewater_launcher::stop_at_signal()?;
    let screen = Screen::lines();
    let watchdog = Watchdog::start(DEMO_LIMIT, overdue).map_err(anyhow::Error::from)?;
    screen.print_line(
        "tidewater demo: a four-thread counter service with a standby, behind a redirector",
    );
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 3,
        parent: args.dir.clone(),
        ..ClusterSpec::default()
    };
    let mut cluster = Cluster::start_named(spec)?;
    let _console = super::announce(args, &cluster, &screen)?;
    let played = play(&cluster, &screen);
    drop(watchdog);
    match played {
        Ok(()) => Ok(()),
        Err(_) if tidewater_launcher::is_interrupted() => {
            Err(Failure::new(Code::Interrupted, "interrupted"))
        }
        Err(error) => {
            cluster.keep_directory();
            Err(Failure::new(Code::Unhealthy, format!("{error:#}"))
                .hint(format!("logs of every process are in {}", cluster.directory().display())))
        }
    }
}

fn play(cluster: &Cluster, screen: &Screen) -> anyhow::Result<()> {
    let mut counter = Counter::start(cluster)?;
    let udp = UdpSocket::bind("127.0.0.1:0")?;
    let mut acknowledged = 0;
    let mut count = |counter: &Counter| {
        let mut session = counter.connect()?;
        for _ in 0..INCREMENTS {
            acknowledged += 1;
            let value = session.ask("add")?.value;
            ensure!(
                value == acknowledged,
                "the counter is {value} after {acknowledged} increments"
            );
        }
        let value = counter.ask_udp(&udp)?.value;
        ensure!(value == acknowledged, "a datagram read {value} instead of {acknowledged}");
        ensure!(!tidewater_launcher::is_interrupted());
        screen.print_line(&format!(
            "verified   the counter is {value} over TCP, and on the same UDP socket as ever"
        ));
        Ok(())
    };
    let first = cluster.await_serving(NAME, 0, 1)?;
    screen.print_line(&format!(
        "serving    instance {} at {}",
        first.active_instance, counter.address
    ));
    count(&counter)?;

    let mut victim = counter.connect()?;
    let worker = victim.ask("get")?.worker;
    let mut idle = counter.connect()?;
    while idle.ask("get")?.worker != worker {
        idle = counter.connect()?;
    }
    screen.print_line(&format!("fault      thread {worker} hangs"));
    let began = Instant::now();
    ensure!(victim.ask("hang").is_err(), "the hung thread answered");
    let sibling = idle.ask("get")?.worker;
    let seconds = began.elapsed().as_secs_f64();
    screen.print_line(&format!(
        "recovered  its idle connection continues on thread {sibling} after {seconds:.1} s"
    ));
    count(&counter)?;

    screen.print_line(&format!("fault      instance {} is killed", first.active_instance));
    let began = Instant::now();
    counter.instances.remove(&first.active_instance);
    counter.ask("get")?;
    let seconds = began.elapsed().as_secs_f64();
    let second = cluster.await_serving(NAME, first.generation, 0)?;
    screen.print_line(&format!(
        "recovered  a new connection waited {seconds:.1} s; instance {} fenced the volume and serves",
        second.active_instance
    ));
    count(&counter)?;

    counter.start_instance(cluster, &first.active_instance)?;
    cluster.await_serving(NAME, first.generation, 1)?;
    screen.print_line(&format!(
        "planned    switchover to the restarted instance {}",
        first.active_instance
    ));
    let began = Instant::now();
    cluster.block_on(cluster.control().control_program(rpc::ControlProgramRequest {
        name: NAME.to_owned(),
        action: rpc::ProgramAction::Switchover.into(),
        to: first.active_instance,
        generation: second.generation,
    }))?;
    cluster.await_serving(NAME, second.generation, 0)?;
    counter.ask("get")?;
    screen.print_line(&format!("recovered  after {:.1} s", began.elapsed().as_secs_f64()));
    count(&counter)?;
    screen.print_line(&format!(
        "result     {acknowledged} increments acknowledged, none lost or repeated"
    ));
    Ok(())
}
