//! Restores unusual states with the real binary, and checks that versions never go back.

use crate::backup_trouble::until;
use crate::support::{DevProcess, begin, fulcrum, text};
use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_test_support::wait::TIMEOUT;
use fulcrum_types::{NodeId, Now, Version};
use std::sync::Arc;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn import(dev: &DevProcess, line: &str, records: &str) {
    let imported = fulcrum(&dev.router, &words(line), records.as_bytes());
    assert!(imported.status.success(), "{line}: {}", text(&imported.stderr));
}

#[test]
#[ignore = "slow"]
fn siblings_beyond_the_limits_are_restored_and_a_failed_keyspace_does_not_stop_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&words(line));
    run("keyspace create a --groups 1 --mode leaderless --conflicts counter");
    run("keyspace create b --groups 1 --mode leaderless --replication-factor 1");
    run("keyspace create c --groups 1 --mode leaderless --conflicts last_writer_wins");
    import(&dev, "import a -", &format!("least\t{}\nzero\t0\n", i64::MIN));
    let many: String = (0..75).map(|number| format!("many\t{number}\n")).collect();
    let large = format!("{}\t{}\n", "k".repeat(MAX_KEY_BYTES), "v".repeat(MAX_VALUE_BYTES));
    import(&dev, "import b - --siblings --batch 1", &(many + &large.repeat(5)));
    assert_eq!(dev.exit(&words("put b many more --blind")), Some(1));
    run("put c k v --ttl 1h");
    let backup = folder.path().join("backup").display().to_string();
    assert_eq!(dev.json(&["backup", "create", &backup])["keys"], 83);

    let restore = format!("backup restore {backup} --as a=a2 --as b=b2 --as c=c2");
    assert_eq!(run(&restore).matches("no differences").count(), 3);

    // No single increment leads from this counter to the saved one.
    run("delete a2 least");
    run("increment a2 least 1");
    run("delete c2 k");
    let failed = dev.run(&words(&format!("{restore} --over-existing --yes")));
    assert!(text(&failed.stderr).contains("not restored: a2\n"), "{failed:?}");
    assert_eq!(text(&failed.stdout).matches("no differences").count(), 2);
    assert_eq!((failed.status.code(), run("get c2 k")), (Some(1), "v\n".into()));

    // The continued restore compares a finished keyspace again, and does not bring its deleted key back.
    run("delete b2 many");
    let continued = dev.run(&words(&format!("backup restore {backup} --as b=b2")));
    assert!(text(&continued.stderr).contains("'many' is missing"), "{continued:?}");
    assert_eq!((continued.status.code(), dev.exit(&words("get b2 many"))), (Some(1), Some(3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restores_and_imports_outlast_missing_replicas_and_newer_leaderless_writes_stay() {
    let mut cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let router = cluster.router_address().to_string();
    let attempt = |line: &str| fulcrum(&router, &words(line), b"");
    let run = |line: &str| {
        let output = attempt(line);
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout)
    };
    let folder = tempfile::tempdir().unwrap();
    let [backup, records] = ["backup", "records.tsv"].map(|name| folder.path().join(name).display().to_string());
    std::fs::write(&records, "live\t1\nold\t1\n").unwrap();
    let leaderless = [("counter", "increment"), ("last_writer_wins", "put"), ("siblings", "put")];
    let mut restore = format!("backup restore {backup} --no-verify --over-existing --yes --keyspace strict");
    for (name, _) in leaderless {
        run(&format!("keyspace create {name} --groups 1 --mode leaderless --conflicts {name}"));
        run(&format!("import {name} {records}"));
        restore += &format!(" --keyspace {name}");
    }
    run("keyspace create strict --groups 1 --mode leaderless --write-quorum 3");
    run(&format!("backup create {backup}"));
    for (name, write) in leaderless {
        run(&format!("{write} {name} old 5"));
    }

    // The restore begins in all keyspaces before it writes a record, and the last one makes it wait.
    cluster.crash_node(NodeId(3)).await;
    let is_rejected = || text(&attempt("put strict k v -o json").stderr).contains("NO_QUORUM");
    until("writes are rejected", TIMEOUT, is_rejected);
    let commands = [restore.clone(), format!("import strict {records}")].map(|line| begin(&router, &words(&line)));
    until("the restore has begun", TIMEOUT, || {
        text(&attempt(&format!("{restore} --dry-run")).stderr).contains("continue keyspace 'siblings'")
    });
    for (name, write) in leaderless {
        run(&format!("{write} {name} live 7"));
    }
    // This write began later than those of the commands, so they have been rejected too.
    until("writes are still rejected", TIMEOUT, is_rejected);
    cluster.restart_node(NodeId(3)).await.unwrap();

    for output in commands.map(|command| command.wait_with_output().unwrap()) {
        assert!(output.status.success(), "{output:?}");
    }
    let values = |key| leaderless.map(|(name, _)| run(&format!("get {name} {key}"))).concat();
    assert_eq!([values("old"), values("live"), run("get strict old")], ["1\n1\n1\n", "8\n7\n7\n", "1\n"]);
}

#[test]
#[ignore = "slow"]
fn a_restore_changes_only_the_keyspaces_that_it_names() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&words(line));
    for name in ["dropped", "orders", "users"] {
        run(&format!("keyspace create {name} --groups 1"));
        run(&format!("put {name} k old"));
    }
    let backup = folder.path().join("backup").display().to_string();
    run(&format!("backup create {backup}"));
    run("keyspace drop dropped --yes");
    run("put users k new");
    for (flags, code, said) in [
        ("--as orders=copy", 0, "plan: create keyspace 'copy'"),
        ("--as orders=copy --over-existing", 2, "confirm with --yes"),
        ("--as orders=copy --over-existing --yes", 0, "plan: overwrite data in keyspace 'copy'"),
        ("--over-existing", 1, "--keyspace orders --over-existing"),
        ("--keyspace dropped --keyspace users", 1, "'users' has data"),
        ("--keyspace dropped --keyspace users --over-existing --dry-run", 0, "plan: overwrite"),
    ] {
        let output = dev.run(&words(&format!("backup restore {backup} {flags}")));
        assert!(output.status.code() == Some(code) && text(&output.stderr).contains(said), "{flags}: {output:?}");
    }
    assert_eq!([run("get copy k"), run("get users k")], ["old\n", "new\n"]);
    assert!(!run("keyspace list").contains("dropped"));
}

#[test]
#[ignore = "slow"]
fn versions_rise_across_restores_and_drops() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&words(line));
    run("keyspace create standby --groups 2");
    run("keyspace create locks --groups 2");
    run("put locks saved 1");
    let backup = folder.path().join("backup").display().to_string();
    run(&format!("backup create {backup} --keyspace locks"));
    // The other keys are written only after the backup. Some belong to a group without a saved key.
    let mut highest = 0;
    let mut check = |keyspace: &str| {
        let put = |key| dev.json(&["put", keyspace, key, "2"])["version"].as_u64().unwrap();
        let versions = ["saved", "a", "b", "c", "d", "e"].map(put);
        let is_right = |version: &u64| (highest + 1..1 << 53).contains(version);
        assert!(versions.iter().all(is_right), "{versions:?} after {highest}");
        highest = versions.into_iter().max().unwrap();
    };
    check("locks");
    run("keyspace drop locks --yes");
    run("keyspace create locks --groups 2");
    check("locks");
    for target in ["new", "standby"] {
        run(&format!("backup restore {backup} --as locks={target}"));
        check(target);
    }
}

/// A wall clock that is 2 h behind the clock of the commands.
struct Behind;

impl Clock for Behind {
    fn now(&self) -> Now {
        let now = SystemClock.now();
        let wall_ms = now.wall_ms - 7_200_000;
        Now { wall_ms, ..now }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_fast_clock_of_the_command_drops_no_value_and_raises_no_version() {
    let cluster = LocalCluster::start_with_clock(LocalClusterOptions::default(), Arc::new(Behind));
    let (cluster, folder) = (cluster.await.unwrap(), tempfile::tempdir().unwrap());
    let run = |line: &str| {
        let output = fulcrum(&cluster.router_address().to_string(), &words(line), b"");
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap_or(serde_json::Value::Null)
    };
    let backup = folder.path().join("backup").display().to_string();
    run("keyspace create a --groups 1");
    run("put a k v --ttl 1h");
    run(&format!("backup create {backup}"));
    run(&format!("backup restore {backup} --as a=b"));
    let (saved, restored) = (run("get a k -o json"), run("get b k -o json"));
    assert_eq!(restored["expires_at_ms"], saved["expires_at_ms"]);
    // A keyspace that is dropped and created again starts at the cluster's time.
    assert!(restored["version"].as_u64().unwrap() < Version::bound_at(Behind.now().wall_ms + 60_000).0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_the_primary_zone_unless_the_cluster_lacks_it() {
    let start = |zones| LocalCluster::start(LocalClusterOptions { nodes: 1, zones, ..LocalClusterOptions::default() });
    let (with_zone, without_zone) = (start(1).await.unwrap(), start(0).await.unwrap());
    let run = |cluster: &LocalCluster, line: &str| {
        let output = fulcrum(&cluster.router_address().to_string(), &words(line), b"");
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout) + &text(&output.stderr)
    };
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    run(&with_zone, "keyspace create a --groups 1 --replication-factor 1 --primary-zone z1");
    run(&with_zone, &format!("backup create {backup}"));
    run(&with_zone, &format!("backup restore {backup} --as a=b"));
    assert!(run(&with_zone, "keyspace show b").contains("z1"));
    assert!(run(&without_zone, &format!("backup restore {backup}")).contains("without a primary_zone"));
}

#[test]
#[ignore = "slow"]
fn export_and_import_lead_to_and_from_leaderless() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&words(line));
    run("keyspace create first --groups 1 --mode raft");
    run("put first a 1 --ttl 1h");
    run("put first b 2");
    let exported = run("export first");
    run("keyspace create second --groups 1 --mode leaderless");
    import(&dev, "import second -", &exported);
    assert_eq!(run("export second"), exported);
    run("put second b newer --blind");
    run("keyspace create third --groups 1");
    import(&dev, "import third - --replace", &run("export second"));
    assert_eq!(run("export third"), exported.replace("b\t2", "b\tnewer"));
    let expiry = |keyspace| dev.json(&["get", keyspace, "a"])["expires_at_ms"].as_u64().unwrap();
    assert_eq!(expiry("third"), expiry("first"));
}
