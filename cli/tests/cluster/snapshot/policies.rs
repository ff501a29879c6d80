//! Protection policies on real processes.

use std::thread;

use super::*;

pub(crate) const GUIDE: [&str; 3] =
    ["Creating a policy", "Keeping volumes together", "Changing a policy"];

fn ready<'a>(list: &'a Value, policy: &str) -> Vec<&'a Value> {
    let items = list["items"].as_array().into_iter().flatten();
    items.filter(|item| item["policy"] == policy && item["state"] == "ready").collect()
}

/// Waits for a snapshot of `volume` by `policy` with an id above `after`.
fn await_snapshot(cluster: &mut Cluster, volume: &str, policy: &str, after: &Value) -> Value {
    let newer = |list: &Value| {
        ready(list, policy).pop().filter(|item| item["id"].as_u64() > after["id"].as_u64()).cloned()
    };
    newer(&await_output(cluster, &format!("snapshot list {volume}"), |list| newer(list).is_some()))
        .unwrap()
}

#[test]
fn the_commands_of_the_policy_guide_run() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let mut cluster = Cluster::start(spec(3)).unwrap();
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for name in ["prod/web", "shop/data", "shop/log", "mail"] {
        ok(&cluster, &format!("volume create {name} --size 1MiB"));
    }
    for text in GUIDE.into_iter().flat_map(section) {
        shell.run(&text);
    }
    await_snapshot(&mut cluster, "mail", "standard", &Value::Null);
    await_snapshot(&mut cluster, "prod/web", "standard", &Value::Null);
    let cluster = &cluster;
    assert_eq!(pinned(cluster, "policy show", "standard")["keep"]["daily"], 14);
    assert_eq!(pinned(cluster, "policy list", "--volume mail")["items"][0]["name"], "standard");
    pinned(cluster, "policy remove", "standard mail");
    assert_eq!(
        pinned(cluster, "policy purge", "standard --confirm standard")["items"][0]["kind"],
        "snapshot"
    );
    assert!(!ready(&ok(cluster, "snapshot list prod/web"), "standard").is_empty());
    refused(cluster, "volume rename prod/web web", 4, "would stop protecting it");
    ok(cluster, "volume rename prod/web web --force");
    refused(cluster, "volume rename web prod/web", 1, "will cover the volume again");
    ok(cluster, "volume rename web prod/web --confirm web");
    ok(cluster, "volume rename prod/web web --force");

    pinned(cluster, "policy create", "many");
    thread::scope(|scope| {
        for number in 0..6 {
            scope.spawn(move || ok(cluster, &format!("policy add many v{number}")));
        }
    });
    assert_eq!(pinned(cluster, "policy add", "many v6")["volumes"].as_array().unwrap().len(), 7);
    assert_eq!(
        pinned(cluster, "policy set", "many --at 2pm --time-zone asia/tokyo")["timeZone"],
        "Asia/Tokyo"
    );
    refused(cluster, "policy create many --every 2h", 4, "already exists");
    refused(cluster, "policy create a/b", 2, "policy name");
    refused(cluster, "policy set many --time-zone Mars", 2, "unknown time zone");
    refused(cluster, "policy set many --keep-hourly 0 --keep-daily 0", 2, "1 to 250");
    pinned(cluster, "policy delete", "many");
    refused(cluster, "policy show many", 3, "no policy");

    ok(cluster, "snapshot schedule set web --every 1h --keep 24");
    let replaced = run(cluster, "snapshot schedule set web --every 1d --keep 14").expect_code(0);
    assert!(
        replaced.stderr.contains("replaces the schedule `--every 1h --keep 24`"),
        "{}",
        replaced.stderr
    );
}

#[test]
fn a_frequent_policy_keeps_its_recent_snapshots_by_default() {
    let mut cluster = Cluster::start(spec(1)).unwrap();
    ok(&cluster, "volume create v --size 1MiB --replicas 1");
    ok(&cluster, "policy create often --volume v --every 1s");
    await_output(&mut cluster, "snapshot list v", |list| ready(list, "often").len() >= 6);

    ok(&cluster, "policy create later --volume w");
    assert_eq!(ok(&cluster, "policy set later --every 15m")["keep"]["last"], 24);
    let chosen = ok(&cluster, "policy create chosen --volume x --every 15m --keep-last 2");
    assert_eq!(chosen["keep"]["last"], 2);
}

#[test]
fn a_schedule_that_would_delete_snapshots_needs_confirmation() {
    let mut cluster = Cluster::start(spec(1)).unwrap();
    ok(&cluster, "volume create v --size 1MiB --replicas 1");
    ok(&cluster, "snapshot schedule set v --every 1s --keep 100");
    let count = |list: &Value| list["items"].as_array().map_or(0, Vec::len);
    await_output(&mut cluster, "snapshot list v", |list| count(list) >= 3);
    refused(&cluster, "snapshot schedule set v --every 1d --keep 1", 1, "not confirmed");
    ok(&cluster, "snapshot schedule set v --every 1d --keep 1 --confirm v");
    await_output(&mut cluster, "snapshot list v", |list| count(list) == 1);
}

#[test]
fn group_is_consistent_across_leaders_and_health_reports_an_outage() {
    let mut cluster = Cluster::start(ClusterSpec { metas: 3, ..spec(3) }).unwrap();
    let volumes = ["db/log", "db/data"]
        .map(|name| Writer::create(&cluster, name, BLOCK, Durability::Flush).volume);
    ok(&cluster, "policy create yearly --volume db/log --every 365d");
    refused(
        &cluster,
        "policy create often --group db/ --every 1s --keep-last 250",
        4,
        "room for 212",
    );
    refused(&cluster, "snapshot schedule set db/log --every 1h --keep 250", 4, "room for 212");
    ok(&cluster, "policy create often --group db/ --every 1s --keep-last 212");
    let yearly = await_snapshot(&mut cluster, "db/log", "yearly", &Value::Null);

    // Each number goes to the log first, so a consistent cut has the data at the same number or one behind.
    let mut number = 0_u64;
    let mut write_across_cuts = |cluster: &mut Cluster| {
        let count = |cluster: &Cluster| {
            let request = rpc::ListSnapshotsRequest { volume: "db/data".into() };
            cluster
                .block_on(cluster.control().list_snapshots(request))
                .map(|list| list.snapshots.len())
        };
        let mut first = None;
        let written = cluster.await_condition("three cuts", LIMIT, |cluster| {
            for _ in 0..100 {
                number += 1;
                for volume in &volumes {
                    cluster
                        .block_on(volume.write_at(0, number.to_le_bytes().repeat(BLOCK / 8)))
                        .unwrap();
                }
            }
            let count = count(cluster).map_err(|error| error.to_string())?;
            if count >= *first.get_or_insert(count) + 3 { Ok(()) } else { Err(count.to_string()) }
        });
        written.unwrap();
    };
    write_across_cuts(&mut cluster);
    let leader = cluster.await_leader().unwrap();
    cluster.kill(leader).unwrap();
    cluster.await_leader().unwrap();
    write_across_cuts(&mut cluster);
    for volume in volumes {
        cluster.block_on(volume.close()).unwrap();
    }
    let list = ok(&cluster, "snapshot list db/data");
    let cuts = ready(&list, "often");
    assert!(cuts.len() >= 4, "{list}");
    for cut in &cuts {
        let [log, data] = ["db/log", "db/data"].map(|volume| {
            let bytes = contents(&cluster, &format!("{volume}@{}", cut["name"].as_str().unwrap()));
            u64::from_le_bytes(bytes[..8].try_into().unwrap())
        });
        assert!(log == data || log == data + 1, "{cut}: the log has {log}, and the data {data}");
    }

    let oldest = format!("db/data@{}", cuts[0]["name"].as_str().unwrap());
    let preview = ok(&cluster, "policy set often --keep-last 2 --dry-run");
    assert!(preview["expiring"].to_string().contains(&oldest), "{preview}");
    refused(&cluster, "policy set often --keep-last 2", 1, "not confirmed: This change deletes ");
    ok(&cluster, &format!("snapshot show {oldest}"));
    ok(&cluster, "policy set often --keep-last 2 --confirm often");
    let list =
        await_output(&mut cluster, "snapshot list db/log", |list| ready(list, "often").len() <= 3);
    assert_eq!(ready(&list, "yearly")[0]["id"], yearly["id"]);

    // The sleep is the injected outage. It must exceed the 10 s delay that policies tolerate.
    cluster.kill_all().unwrap();
    thread::sleep(Duration::from_secs(12));
    cluster.start_all().unwrap();
    await_output(&mut cluster, "health", |health| health.to_string().contains("until it resumed"));
    ok(&cluster, "volume create db/later --size 1MiB");
    await_output(&mut cluster, "policy show often", |policy| {
        policy["covered"][0]["groupVolumes"] == 3
    });
}
