//! An instance that loses only a part of its storage.

use super::stage::{Stage, other, until};

#[test]
fn a_program_fails_over_if_its_instance_loses_a_primary_of_a_later_segment() {
    let Some(mut stage) = Stage::start(&[]) else { return };
    // With one replica, no primary can move to a server that the instance reaches.
    stage.replicas = 1;
    let program = stage.deploy(&["data", "log"], "", "--driver=fuse", "exec sleep 1000");
    let led = |name: &str| {
        let request = tidewater_proto::rpc::GetVolumeRequest { name: name.to_owned() };
        let volume = stage.cluster.block_on(stage.cluster.control().get_volume(request));
        stage.cluster.led(volume.map_err(|e| e.to_string())?.id).map_err(|e| e.to_string())
    };
    let [data, log] = ["data", "log"].map(|name| until("the segments", || led(name)));
    let leads_first = |server: &&_| data.get(*server).is_some_and(|led| led.contains(&0));
    let server = *log.keys().find(|server| !leads_first(server)).expect("segments are spread");

    stage.isolate(&program.active_instance, &[server]);
    let moved = stage.serving(program.generation, 0);
    assert_eq!(moved.active_instance, other(&program.active_instance));
}
