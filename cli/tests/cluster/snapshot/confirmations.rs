//! A destructive command affects only the object that its user confirmed, and a rename harms nobody by default.

use super::*;

/// Runs `command` at a terminal, runs `meanwhile` while it waits at its prompt, and then types `answer`.
fn confirm_late(shell: &Shell, command: &str, meanwhile: &str, answer: &str) {
    let typist = format!(
        "until grep -qE 'y/N|to confirm' prompt; do sleep 0.05; done; ({meanwhile}) >&2; echo {answer}"
    );
    let script =
        format!(": >prompt; ({typist}) | script -qec 'tidewater {command}' /dev/null >prompt");
    assert_eq!(shell.code_of(&script), Some(4), "{command}\n{}", shell.printed());
    shell.run("grep 'has passed to another' prompt");
}

fn shell_of(cluster: &Cluster) -> Shell {
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell
}

#[test]
fn a_name_that_passes_on_during_the_prompt_is_refused() {
    if !have(&["bash", "script"]) {
        return;
    }
    let cluster = Cluster::start(spec(3)).unwrap();
    let shell = shell_of(&cluster);
    let writers = ["a", "b"].map(|name| Writer::create(&cluster, name, BLOCK, Durability::Sync));
    // The snapshots of a group have the same id, so only the volume's id distinguishes them.
    ok(&cluster, "snapshot create a@s b@s");
    let [a, b] = writers.map(|mut writer| {
        writer.write(&cluster, 0, BLOCK);
        writer.close(&cluster)
    });
    let swap =
        "tidewater volume rename a c; tidewater volume rename b a; tidewater volume rename c b";
    let retake = "tidewater snapshot delete a@s --confirm a; tidewater snapshot create a@s";
    for command in ["snapshot rollback a@s", "snapshot delete a@s"] {
        confirm_late(&shell, command, swap, "a");
    }
    assert_contents(&cluster, "a", &a);
    assert_contents(&cluster, "b", &b);
    for command in ["snapshot rollback a@s", "snapshot delete a@s"] {
        confirm_late(&shell, command, retake, "a");
    }
    confirm_late(&shell, "volume delete a", swap, "y");
    assert_eq!(ok(&cluster, "snapshot list")["items"].as_array().unwrap().len(), 2);

    ok(&cluster, "policy create p --volume a --every 365d");
    shell.await_code("tidewater snapshot list a | grep 'auto-p.*ready'", 0);
    ok(&cluster, "policy delete p");
    let replace = "s=$(tidewater snapshot list a -o name | grep auto-p); \
                   tidewater snapshot delete $s --confirm a; tidewater snapshot create $s";
    confirm_late(&shell, "policy purge p", replace, "p");
}

#[test]
fn a_command_of_the_console_keeps_to_the_ids_of_its_form() {
    let cluster = Cluster::start(spec(1)).unwrap();
    let mut shell = shell_of(&cluster);
    ok(&cluster, "volume create v --size 1MiB --replicas 1");
    let snapshot = ok(&cluster, "snapshot create v@s")["items"][0]["id"].to_string();
    ok(&cluster, "policy create p");
    let commands = [
        "policy set p --keep-last 1 --confirm p",
        "policy delete p",
        "snapshot rollback v@s --confirm v",
        "snapshot delete v@s --confirm v",
        "volume delete v --yes",
    ];
    let form =
        |volume| json!({ "volume": volume, "snapshot": snapshot, "policy": "1" }).to_string();
    shell.set("TIDEWATER_FORM_IDS", form("2"));
    for command in commands {
        assert_eq!(shell.code_of(&format!("tidewater {command}")), Some(4), "{command}");
    }
    shell.set("TIDEWATER_FORM_IDS", form("1"));
    for command in &commands[2..] {
        shell.run(&format!("tidewater {command}"));
    }
}

#[test]
fn renaming_a_volume_that_is_exported_or_backed_up_needs_force() {
    let mut cluster = Cluster::start(spec(1)).unwrap();
    let shell = shell_of(&cluster);
    ok(&cluster, "volume create guest --size 1MiB --replicas 1");
    cluster.add_gateway(&[ExportSpec::exclusive("guest")]).unwrap();
    refused(&cluster, "volume rename guest other", 4, "has it attached");
    ok(&cluster, "volume rename guest other --force");

    ok(&cluster, "volume create prod/a --size 1MiB --replicas 1");
    let schedule = shell.start("tidewater backup schedule --every 1h --prefix prod/ --repo repo");
    shell.await_code("tidewater backup list --repo repo | grep prod/a", 0);
    assert!(schedule.stop().success());
    ok(&cluster, "volume rename prod/a prod/b");
    refused(&cluster, "volume rename prod/b b", 4, "--force");
    ok(&cluster, "volume rename prod/b b --force");
}
