//! Runs a continuous backup with the real binary, and restores its moments.

use crate::backup_trouble::until;
use crate::support::{FULCRUM, fulcrum, text};
use base64::prelude::{BASE64_STANDARD, Engine};
use fulcrum_cli::backup::manifest::{MANIFEST, MANIFEST_SUM, Manifest, checksum};
use fulcrum_cli::backup::times::show_time;
use fulcrum_client::{Client, Config};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_test_support::http;
use fulcrum_test_support::wait::TIMEOUT;
use fulcrum_types::{Condition, Mutation, NodeId, SnapshotToken, Version, WriteOp};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Output};
use std::time::Duration;
use tempfile::TempDir;

/// A cluster, and a series of its backups. In a command, `SERIES` stands for that series.
struct Followed {
    cluster: LocalCluster,
    folder: TempDir,
    process: Option<Child>,
}

impl Drop for Followed {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Followed {
    async fn start(nodes: u64) -> Self {
        let cluster = LocalCluster::start(LocalClusterOptions {
            nodes,
            metrics: MetricsPorts::Any,
            ..LocalClusterOptions::default()
        })
        .await;
        Self { cluster: cluster.unwrap(), folder: tempfile::tempdir().unwrap(), process: None }
    }

    fn series(&self) -> String {
        format!("{}/series/", self.folder.path().display())
    }

    fn attempt(&self, line: &str) -> Output {
        let line = line.replace("SERIES", &self.series());
        fulcrum(&self.cluster.router_address().to_string(), &Vec::from_iter(line.split(' ')), b"")
    }

    /// Returns both outputs of a command that ends with this exit code.
    fn ends(&self, code: i32, line: &str) -> String {
        let output = self.attempt(line);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}\n{}", self.log());
        text(&output.stdout) + &text(&output.stderr)
    }

    fn run(&self, line: &str) -> String {
        self.ends(0, line)
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.attempt(&format!("{line} -o json")).stdout).unwrap()
    }

    fn create(&self, name_and_options: &str) {
        self.run(&format!("keyspace create {name_and_options} --groups 1 --replication-factor 1"));
    }

    fn records(&self, keyspace: &str) -> String {
        text(&self.attempt(&format!("export {keyspace}")).stdout)
    }

    /// Restores a keyspace under another name. Returns its records and the output.
    fn restored(&self, keyspace: &str, flags: &str) -> (String, String) {
        let output = self.run(format!("backup restore SERIES --as {keyspace}=copy {flags}").trim_end());
        let records = self.records("copy");
        self.run("keyspace drop copy --yes");
        (records, output)
    }

    /// Returns the `--at` to which a refused restore of a keyspace refers.
    fn offered(&self, keyspace: &str, flags: &str) -> String {
        let output = self.ends(1, format!("backup restore SERIES --as {keyspace}=copy {flags}").trim_end());
        self.ends(1, "keyspace show copy");
        let (_, rest) = output.split_once("pass `").unwrap_or_else(|| panic!("{output}"));
        rest.split_once('`').unwrap().0.to_owned()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    fn follow(&mut self, flags: &[&str]) {
        self.stop();
        let mut command = Command::new(FULCRUM);
        command.args(["backup", "create", &self.series(), "--follow", "--every", "100ms", "-v"]).args(flags);
        command.env("FULCRUM_ROUTER", self.cluster.router_address().to_string());
        self.process = Some(command.stderr(fs::File::create(self.folder.path().join("log")).unwrap()).spawn().unwrap());
        self.await_moment();
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Returns a time that lies between two moments which have all earlier writes.
    fn await_moment(&self) -> String {
        let await_two = || {
            let moments = || self.log().matches("stored the moment").count();
            let wanted = moments() + 2;
            until("two moments are stored", TIMEOUT, || moments() >= wanted);
        };
        await_two();
        let time = show_time(SystemClock.now().wall_ms);
        await_two();
        time
    }

    fn chains(&self) -> Vec<PathBuf> {
        let listed = self.json("backup list SERIES");
        let path = |backup: &Value| PathBuf::from(self.series()).join(backup["name"].as_str().unwrap());
        listed.as_array().unwrap().iter().map(path).collect()
    }

    /// Returns the descriptions of the increments in the newest chain.
    fn descriptions(&self) -> Vec<Value> {
        let files = fs::read_dir(self.chains().pop().unwrap().join("increments")).unwrap();
        let texts = files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok());
        texts.filter_map(|text| serde_json::from_str(text.lines().next()?).ok()).collect()
    }

    /// Removes the increments of the newest chain, and changes its manifest.
    fn rewrite(&self, change: impl Fn(&mut Manifest)) {
        let chain = self.chains().pop().unwrap();
        drop(fs::remove_dir_all(chain.join("increments")));
        let mut manifest = serde_json::from_slice(&fs::read(chain.join(MANIFEST)).unwrap()).unwrap();
        change(&mut manifest);
        let text = serde_json::to_vec(&manifest).unwrap();
        fs::write(chain.join(MANIFEST_SUM), checksum(&text) + "\n").unwrap();
        fs::write(chain.join(MANIFEST), text).unwrap();
    }

    /// Changes all data files in the increments of the newest chain.
    fn damage(&self) {
        let files = fs::read_dir(self.chains().pop().unwrap().join("increments")).unwrap();
        for path in files.map(|file| file.unwrap().path()).filter(|path| path.extension().unwrap() == "data") {
            let mut content = fs::read(&path).unwrap();
            content[20] ^= 1;
            fs::write(path, content).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_moment_has_the_keyspaces_options_tokens_and_versions_of_its_time() {
    let mut world = Followed::start(1).await;
    world.create("orders");
    world.create("dropped");
    let leased = world.json("put orders leased 1 --ttl 1h")["version"].as_u64().unwrap();
    world.run("put orders deleted 1");
    world.run("put orders edited 1 --ttl 1h");
    world.follow(&[]);
    world.run("token create shop --right orders:read");
    let with_token = world.await_moment();
    world.run("token revoke shop");
    world.run("keyspace alter orders --max-bytes 1MB");
    world.run("keyspace drop dropped --yes");
    world.await_moment();
    assert!(world.ends(2, "backup restore SERIES --keyspace dropped").contains("is not in the backup"));
    world.run("delete orders deleted");
    world.run("put orders edited 2 --keep-expiry");
    let client = Client::connect(Config::new(world.cluster.router_address().to_string())).await.unwrap();
    let renewal = WriteOp::new("leased", Mutation::Renew { ttl: Duration::from_secs(7_200) });
    let renewal = WriteOp { condition: Condition::VersionIs(Version(leased)), ..renewal };
    client.keyspace("orders").batch_write([renewal]).await.unwrap().items.remove(0).unwrap();
    let version = world.json("put orders new 1 --ttl 1h")["version"].as_u64().unwrap();

    // The restarted continuous backup copies the keyspaces that were created meanwhile.
    world.stop();
    world.create("users");
    world.run("put users alice 1");
    world.create("carts --mode leaderless");
    world.run("put carts cart apples");
    world.run("put carts cart pears --blind");
    world.follow(&[]);
    world.stop();

    let [chain] = &world.chains()[..] else { panic!("{}", world.log()) };
    let files = Vec::from_iter(fs::read_dir(chain.join("increments")).unwrap().map(|file| file.unwrap().path()));
    let highest = world.descriptions().iter().map(|found| found["highest_version"].as_u64().unwrap()).max();
    assert!(highest >= Some(version), "{highest:?}");
    let count = |extension: &str| files.iter().filter(|path| path.extension().unwrap() == extension).count();
    assert!(count("idle") <= count("changes") + 2, "idle increments replace each other: {files:?}");

    for keyspace in ["orders", "users"] {
        assert_eq!(world.restored(keyspace, "").0, world.records(keyspace));
    }
    only_the_exact_time_accepts_older_data(&world);
    assert!(world.run("backup restore SERIES --as orders=newest --metadata").contains("these tokens: none"));
    assert_eq!(world.json("keyspace show newest")["options"]["max_bytes"], 1_000_000);
    assert_eq!(world.json("get newest leased")["expires_at_ms"], world.json("get orders leased")["expires_at_ms"]);
    let kept_ms = world.json("get orders edited")["expires_at_ms"].as_u64().unwrap();
    assert_eq!(world.json("get newest edited")["expires_at_ms"], kept_ms);

    // An interrupted restore has created this keyspace.
    world.create("continued --max-bytes 999TB");
    world.run("backup restore SERIES --as orders=continued");
    assert_eq!(world.json("keyspace show continued")["options"]["max_bytes"], 1_000_000);
    let restore = format!("backup restore SERIES --as orders=earlier --metadata --at {with_token}");
    assert!(world.run(&restore).contains("these tokens: shop"));
    assert!(world.ends(1, "backup restore SERIES --as orders=no --at 0s").contains("after its newest moment"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_damaged_chain_gives_way_to_a_newer_backup() {
    let mut world = Followed::start(1).await;
    world.create("orders");
    world.follow(&[]);
    world.run("put orders first 1");
    world.await_moment();
    world.damage();
    until("a new chain begins", TIMEOUT, || world.log().matches("is complete, with").count() == 2);

    world.await_moment();
    world.run("put orders second 1");
    world.await_moment();
    let saved = world.records("orders");
    world.run("backup create SERIES");
    world.run("put orders third 1");
    world.await_moment();
    world.stop();
    assert_eq!(world.restored("orders", "").0, world.records("orders"));

    let one_off = world.chains().pop().unwrap();
    let aside = world.folder.path().join("aside");
    fs::rename(&one_off, &aside).unwrap();
    world.damage();
    assert!(world.ends(1, "backup restore SERIES --as orders=no").contains("the last good moment is"));
    fs::rename(aside, one_off).unwrap();
    assert_eq!(world.restored("orders", &world.offered("orders", "")).0, saved);

    // The time of the intact backup can also be that of a damaged moment.
    let log = world.log();
    let damaged = log.lines().filter_map(|line| line.strip_prefix("stored the moment ")).nth_back(1).unwrap();
    let since_epoch = humantime::parse_rfc3339(damaged).unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
    world.rewrite(|manifest| manifest.moment_ms = since_epoch.as_millis() as u64);
    assert_eq!(world.offered("orders", ""), format!("--at {damaged}"));
    assert_eq!(world.restored("orders", &format!("--at {damaged}")).0, saved);

    // A chain without its manifest still shows that it has the newest changes.
    fs::write(world.chains()[1].join(MANIFEST), "damaged").unwrap();
    assert_eq!(world.restored("orders", &world.offered("orders", "")).0, saved);
}

/// The series must have the leaderless keyspace `carts`, and `orders`.
fn only_the_exact_time_accepts_older_data(world: &Followed) {
    let at = world.offered("carts", "");
    assert!(world.ends(1, "backup restore SERIES --keyspace carts --prefix a").contains(&at));

    let failed = world.ends(1, "backup restore SERIES --as orders=first --as carts=second --metadata");
    let (_, error) = failed.split_once("error: ").unwrap();
    assert!(error.contains("no tokens: keyspace 'carts' is ") && error.contains("older: its data is from"), "{error}");
    assert!(error.contains(&format!("pass `{at} --as carts=second`")) && !failed.contains("these tokens"), "{failed}");
    assert_eq!(world.records("first"), world.records("orders"));
    world.ends(1, "keyspace show second");

    let accepted = world.run(&format!("backup restore SERIES {at} --as carts=second --metadata"));
    assert!(accepted.contains("older: its data is from") && accepted.contains("these tokens"), "{accepted}");
    assert_eq!(world.records("second"), world.records("carts"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unavailable_caches_hold_back_only_themselves() {
    let mut world = Followed::start(3).await;
    world.run("keyspace create orders --groups 1");
    world.run("keyspace create cache --groups 3 --replication-factor 1 --mode async");
    world.run("keyspace create carts --groups 3 --replication-factor 1 --mode leaderless");
    world.run("put carts early 1");
    world.follow(&[]);
    world.run("put cache early 1");
    world.await_moment();
    let early = world.records("cache");

    // The chain misses this write, and catches up after the outage.
    world.stop();
    world.run("put cache late 1");
    world.cluster.crash_node(NodeId(3)).await;
    world.follow(&[]);
    world.cluster.restart_node(NodeId(3)).await.unwrap();
    until("the cache catches up", TIMEOUT, || {
        world.json("backup list SERIES")[0]["older"].as_array().unwrap().len() == 1
    });
    world.stop();
    assert!(world.descriptions().iter().all(|found| found["copied"] == serde_json::json!([])), "it needs no copy");
    let late = world.records("cache");
    assert!(late != early && world.restored("cache", "").0 == late);

    // A new chain begins without both, and `--keep` spares the old one.
    world.cluster.crash_node(NodeId(3)).await;
    until("orders accepts writes", TIMEOUT, || world.attempt("put orders paid 1").status.success());
    world.follow(&["--full-every", "1s", "--keep", "1"]);
    until("a new chain begins", TIMEOUT, || world.log().contains("is complete, with"));
    world.follow(&["--keep", "1"]);
    let time = world.await_moment();
    world.stop();
    world.cluster.restart_node(NodeId(3)).await.unwrap();

    assert!(world.run("backup list SERIES").contains("keyspace 'cache' is not saved"));
    assert_eq!(world.restored("orders", &format!("--at {time}")).0, world.records("orders"));
    let refused = world.ends(1, &format!("backup restore SERIES --as cache=no --at {time}"));
    assert!(refused.contains("keyspace 'cache' has no moment"), "{refused}");
    let (records, output) = world.restored("cache", &world.offered("cache", ""));
    assert!(records == late && output.contains("older: its data is from"), "{records}{output}");
    assert_eq!(world.restored("carts", &world.offered("carts", "")).0, world.records("carts"));

    // Without the data of its increments, the old chain still has the empty keyspace of its full backup.
    for entry in fs::read_dir(world.chains()[0].join("increments")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "data") {
            fs::remove_file(path).unwrap();
        }
    }
    let (records, output) = world.restored("cache", &world.offered("cache", ""));
    assert!(records.is_empty() && output.contains("older: its data is from"), "{records}{output}");

    // Without the old chain, a restore must not succeed.
    fs::remove_dir_all(&world.chains()[0]).unwrap();
    world.run("keyspace drop orders --yes");
    assert!(world.ends(1, "backup restore SERIES").contains("no data of these keyspaces: cache, carts"));
    world.run("get orders paid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_prefix_returns_into_a_live_keyspace_and_replaces_nothing() {
    let world = Followed::start(1).await;
    for (name, mode, new_mode) in [("orders", "sync", "raft"), ("carts", "leaderless", "leaderless")] {
        world.create(&format!("{name} --mode {mode} --max-bytes 1MB"));
        for key in ["a/absent", "a/changed", "a/same", "b/other"] {
            world.run(&format!("put {name} {key} saved"));
        }
        world.run("backup create SERIES");
        world.run(&format!("keyspace drop {name} --yes"));
        let restore = format!("backup restore SERIES --keyspace {name} --prefix a/");
        assert!(world.ends(1, &restore).contains("create it"));

        world.create(&format!("{name} --mode {new_mode}"));
        world.run(&format!("put {name} a/changed live"));
        world.run(&format!("put {name} a/same saved"));
        let options = world.json(&format!("keyspace show {name}"))["options"].clone();
        assert!(world.run(&format!("{restore} --dry-run")).contains("would restore 1 key"));
        let output = world.run(&restore);
        assert!(
            output.contains("restored 1 key") && output.contains("'a/changed' exists with another value"),
            "{output}"
        );
        assert_eq!(world.records(name), "a/absent\tsaved\na/changed\tlive\na/same\tsaved\n");
        assert_eq!(world.json(&format!("keyspace show {name}"))["options"], options);

        assert!(world.ends(1, &format!("{restore} --prefix b/ --prefix c/")).contains("no key with the prefix 'c/'"));
        world.run(&format!("delete {name} a/absent"));
        assert!(world.run(&format!("{restore} --prefix b/")).contains("restored 2 keys"));
    }
    world.create("latest --mode leaderless --conflicts last_writer_wins");
    world.run("put latest key saved");
    world.run("backup create SERIES");
    world.run("delete latest key");
    assert!(world.ends(2, "backup restore SERIES --keyspace latest --prefix k").contains("concurrent writes"));
    assert!(world.run("backup restore SERIES --keyspace latest --prefix k --yes").contains("restored 1 key"));
    assert!(world.ends(2, "backup restore SERIES --prefix a/").contains("exactly one keyspace"));

    world.run("delete orders a/absent");
    world.run("keyspace alter orders --max-bytes 1");
    let is_full = || {
        text(&world.attempt(&format!("put orders {} v -o json", SystemClock.now().wall_ms)).stderr)
            .contains("QUOTA_EXCEEDED")
    };
    until("the quota rejects puts", TIMEOUT, is_full);
    assert!(world.ends(1, "backup restore SERIES --keyspace orders --prefix a/").contains("raise max_bytes"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_chain_continues_only_with_its_history_its_keyspaces_and_its_cluster() {
    let lose_history = |manifest: &mut Manifest| {
        let encoded = &mut manifest.continuous.as_mut().unwrap().token;
        let mut token = SnapshotToken::decode(&BASE64_STANDARD.decode(&encoded).unwrap()).unwrap();
        token.groups.values_mut().for_each(|cut| cut.position.index.0 += 1_000_000);
        *encoded = BASE64_STANDARD.encode(token.encode());
    };
    let mut world = Followed::start(1).await;
    world.create("cache --mode async");
    world.run("put cache deleted 1");
    world.follow(&["--keyspace", "cache"]);
    let metrics = http::metrics(world.cluster.router_metrics_address().unwrap()).unwrap();
    assert!(
        metrics.contains("fulcrum_router_restorable_timestamp_seconds 0\n"),
        "only a continuous backup of all keyspaces counts"
    );

    // An `async` keyspace is copied again within its chain.
    world.stop();
    world.rewrite(lose_history);
    world.run("delete cache deleted");
    world.run("put cache new 1");
    world.follow(&["--keyspace", "cache"]);
    until("the cache is copied", TIMEOUT, || world.json("backup list SERIES")[0]["older"] == serde_json::json!([]));
    world.stop();
    assert_eq!((world.chains().len(), world.restored("cache", "").0), (1, "new\t1\n".into()));

    world.create("orders");
    let changes: [&dyn Fn(&mut Manifest); 3] =
        [&|_| {}, &lose_history, &|manifest| manifest.metadata.instance = "lost".into()];
    for (chains, change) in (2..).zip(changes) {
        world.rewrite(change);
        world.follow(&[]);
        world.stop();
        assert_eq!(world.chains().len(), chains, "{}", world.log());
    }
    assert!(world.ends(2, "backup restore SERIES --as orders=no").contains("several clusters"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restore_passes_no_gap_no_wrong_time_and_no_damaged_manifest_in_silence() {
    const HOUR_MS: u64 = 3_600_000;
    let world = Followed::start(1).await;
    world.create("orders");
    for (value, ahead_hours) in [("early", 0), ("wrong", 50), ("newest", 2)] {
        world.run(&format!("put orders key {value}"));
        world.run("backup create SERIES");
        world.rewrite(|manifest| manifest.moment_ms = manifest.moment_ms + ahead_hours * HOUR_MS - 2 * HOUR_MS);
    }
    assert_eq!(world.restored("orders", "").0, "key\tnewest\n");
    assert_eq!(world.restored("orders", &world.offered("orders", "--at -1h")).0, "key\tearly\n");

    fs::write(world.chains().pop().unwrap().join(MANIFEST), "damaged").unwrap();
    assert!(world.ends(1, "backup restore SERIES --as orders=no").contains("the backup before it is"));
}
