//! An instance leaves nothing behind, however it ends.

use std::{fs, path::Path};

use tidewater_proto::rpc::ProgramPhase;

use super::stage::{LIMIT, PROGRAM, STORAGE, Stage, status, until};

#[test]
fn killing_an_agent_during_fsync_leaves_no_process_mount_or_loop_device() {
    let Some(mut stage) = Stage::start(&[]) else { return };
    let data = stage.path("data");
    let marker = stage.path("synced");
    let script = format!(
        "while :; do dd if=/dev/urandom of={data}/file bs=64k count=4 conv=fsync status=none; touch {marker}; done"
    );
    let active = stage.deploy(&["data"], "", "--driver=fuse", &script).active_instance;
    until("a write", || fs::metadata(&marker).map_err(|error| error.to_string()));
    for daemon in STORAGE {
        stage.cluster.pause(daemon).expect("paused");
    }
    let mut polls = 0;
    let processes = until("a process to stay blocked", || {
        let processes = stage.processes(&active);
        let is_blocked =
            processes.iter().any(|(pid, _)| status(*pid).is_some_and(|(state, _)| state == 'D'));
        polls = if is_blocked { polls + 1 } else { 0 };
        if polls > 5 { Ok(processes) } else { Err(format!("{processes:?}")) }
    });
    let mounts = fs::read_to_string(format!("/proc/{}/mounts", processes[0].0)).expect("readable");
    let mount = mounts.lines().find(|line| line.contains(&data)).expect("the volume is mounted");
    let device = Path::new("/sys/block").join(&mount[5..mount.find(' ').expect("a device")]);
    // The sequence number changes when the device is released, even if another test takes it at once.
    let sequence = || fs::read_to_string(device.join("diskseq")).ok();
    let attached = sequence();
    assert!(device.join("loop/backing_file").exists() && attached.is_some());

    stage.agents.remove(&active);
    for (pid, line) in processes {
        until(&line, || {
            status(pid).filter(|(state, _)| *state != 'Z').map_or(Ok(()), |s| Err(format!("{s:?}")))
        });
    }
    until("the loop device to be released", || {
        if sequence() == attached { Err(String::new()) } else { Ok(()) }
    });
    assert!(!fs::read_to_string("/proc/self/mounts").expect("readable").contains(&data));
    assert_eq!(fs::read_dir(&data).expect("exists").count(), 0, "the program wrote to the host");
}

#[test]
fn a_program_that_keeps_crashing_is_restarted_once_per_generation_and_then_fails() {
    let Some(mut stage) = Stage::start(&[]) else { return };
    let runs = stage.path("runs");
    let broken = stage.path("broken");
    let script = format!(
        "echo $TIDEWATER_INSTANCE >>{runs}; sleep 1000 & while [ ! -e {broken} ]; do sleep 0.1; done; exit 3"
    );
    let first =
        stage.deploy(&[], "max_failovers = 1\ndead_after = '20s'", "", &script).active_instance;
    fs::write(&broken, "").expect("written");
    let failed = stage
        .cluster
        .await_program(PROGRAM, LIMIT, |program| program.phase() == ProgramPhase::Failed);
    assert!(failed.expect("the program fails").reason.contains("exited with code 3"));
    let second = super::stage::other(&first);
    assert!(
        fs::read_to_string(&runs).expect("readable").lines().eq([&*first, &*first, second, second])
    );
    for instance in [&*first, second] {
        until("its processes to exit", || {
            stage.processes(instance).pop().map_or(Ok(()), |(_, line)| Err(line))
        });
    }
    fs::remove_file(&broken).expect("removed");
    stage.tidewater(&["program", "start", PROGRAM]);
    stage.serving(0, 1);
}
