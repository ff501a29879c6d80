//! Background metadata writes, so that meta node faults hit writes in flight.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use tidewater_client::{Cluster, rpc};

/// Timeout of one metadata write.
const LIMIT: Duration = Duration::from_secs(1);
/// Pause between rounds.
const EVERY: Duration = Duration::from_millis(100);
/// Name of the dummy program that is registered and removed.
const PROGRAM: &str = "jepsen-pulse";

/// Registers and removes a dummy program until `stop` is set, ignoring errors.
pub(crate) fn run(endpoints: &[String], stop: &AtomicBool) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return;
    };
    let Ok(cluster) = Cluster::builder().endpoints(endpoints).timeout(LIMIT).build() else {
        return;
    };
    let name = PROGRAM.to_owned();
    while !stop.load(Ordering::Relaxed) {
        let program = rpc::RegisterProgramRequest { name: name.clone(), instances: Vec::new() };
        let gone = rpc::RemoveProgramRequest { name: name.clone(), instance: String::new() };
        runtime.block_on(async {
            if cluster.register_program(program).await.is_ok() {
                drop(cluster.remove_program(gone).await);
            }
        });
        thread::sleep(EVERY);
    }
}
