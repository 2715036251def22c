//! Opens the fixture of every release, and compares it with what that release has told its clients.
//!
//! `tests/releases/README.md` describes the fixtures.

use crate::support::{DevProcess, fulcrum};
use flate2::read::GzDecoder;
use fulcrum_api::wire::v1::{self, kv_client::KvClient};
use fulcrum_cli::value::Encoding;
use fulcrum_client::{
    ChangeKind, Client, Config, GroupId, Level, Range, Scan, Session, Token, TransactionId, TransactionOutcome,
    WatchEvent, WriteOutcome,
};
use fulcrum_cluster::ClusterId;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_metadata::{ClusterStore, EmbeddedMetadata, GuardedMetadata, Metadata, Op};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::auth::AuthConfig;
use fulcrum_test_support::eventually;
use fulcrum_test_support::fixture::{self, Answers, Contents, Formats, MetadataDump, read_json};
use fulcrum_test_support::wait::TIMEOUT;
use fulcrum_types::release::NEWEST;
use fulcrum_types::{NodeId, Now};
use futures::{StreamExt, TryStreamExt};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;

const LIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/releases/releases.toml");

#[derive(Deserialize)]
struct List {
    release: Vec<Formats>,
}

/// An unpacked fixture.
struct Fixture {
    folder: TempDir,
    listed: Formats,
    answers: Answers,
}

impl Fixture {
    fn all() -> impl Iterator<Item = Self> {
        let list: List = toml::from_str(&fs::read_to_string(LIST).unwrap()).unwrap();
        list.release.into_iter().map(|listed| {
            println!("release {}", listed.version);
            let archive = File::open(fixture::archive(&listed.version));
            let archive = archive.expect("a listed release needs a fixture; run `cargo xtask release add COMMIT`");
            let folder = tempfile::tempdir().unwrap();
            tar::Archive::new(GzDecoder::new(archive)).unpack(folder.path()).unwrap();
            let answers = read_json(&folder.path().join("answers.json")).unwrap();
            Self { folder, listed, answers }
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn root_token(&self) -> String {
        fs::read_to_string(self.path("root-token")).unwrap()
    }

    /// The options of an empty cluster with the nodes and secrets of the recorded one.
    fn options(&self) -> LocalClusterOptions {
        let auth = AuthConfig {
            required: true,
            root_token_file: Some(self.path("root-token")),
            internal_secret_file: Some(self.path("internal-secret")),
        };
        LocalClusterOptions { nodes: fixture::NODES, zones: fixture::NODES, auth, ..LocalClusterOptions::default() }
    }

    /// Copies the keys of etcd to an embedded store. Each keeps its revision, because that is the version of a map or
    /// configuration, and the nodes have stored these versions.
    async fn load_metadata(&self) {
        let dump: MetadataDump = read_json(&self.path("metadata.json")).unwrap();
        let cluster = ClusterId::new(fixture::CLUSTER).unwrap();
        let store = EmbeddedMetadata::open(&self.path("cluster/metadata"), Some(&cluster), Arc::new(SystemClock));
        let store = store.unwrap();
        for revision in 1..=dump.revision {
            let entries = dump.entries.iter().filter(|entry| entry.revision == revision && !entry.has_lease);
            let puts = entries.map(|entry| Op::put(&entry.key, entry.value.clone()));
            store.txn(Vec::new(), puts.chain([Op::put("/filler", "")]).collect()).await.unwrap();
        }
    }
}

/// The system's clock with another date. Locks, outcomes and histories do not last for years.
struct ShiftedClock {
    shift_ms: i64,
}

impl Clock for ShiftedClock {
    fn now(&self) -> Now {
        let now = SystemClock.now();
        Now { wall_ms: now.wall_ms.saturating_add_signed(self.shift_ms), ..now }
    }
}

#[test]
fn the_list_names_the_formats_of_each_fixture() {
    for fixture in Fixture::all() {
        assert_eq!(Formats::of(fixture.folder.path()).unwrap(), fixture.listed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_killed_cluster_of_each_release_keeps_everything() {
    for fixture in Fixture::all() {
        let answers = &fixture.answers;
        fixture.load_metadata().await;
        let shift_ms = (answers.killed_at_ms + fixture::DOWNTIME_MS).checked_signed_diff(SystemClock.now().wall_ms);
        let clock = Arc::new(ShiftedClock { shift_ms: shift_ms.unwrap() });
        let options = LocalClusterOptions { data_dir: Some(fixture.path("cluster")), ..fixture.options() };

        let cluster = LocalCluster::start_with_clock(options.clone(), clock.clone()).await.unwrap();
        let client = connect(cluster.router_address(), &fixture.root_token());
        check_contents(&client, &answers.cluster).await;
        finalize(&client).await;
        check_transaction(&client, answers).await;
        check_lock(&client, answers).await;
        check_repeated_write(&cluster, &fixture).await;
        check_access_tokens(&cluster, answers).await;
        check_session_token(&client, answers).await;
        check_watch_token(&client, answers).await;
        check_scan_token(&client, answers).await;
        assert_eq!(cluster.stop().await, []);

        // This start reads what the new release has made of the files.
        let cluster = LocalCluster::start_with_clock(options, clock).await.unwrap();
        let client = connect(cluster.router_address(), &fixture.root_token());
        check_contents(&client, &answers.cluster).await;
        check_writes(&client, &answers.cluster).await;
        cluster.stop().await;
    }
}

/// Only a node with etcd reads this file, so the cluster above does not.
#[tokio::test]
async fn the_metadata_copy_of_each_release_replaces_a_restored_store() {
    for fixture in Fixture::all() {
        let cluster = ClusterId::new(fixture::CLUSTER).unwrap();
        let store = EmbeddedMetadata::in_memory(cluster.clone(), Arc::new(SystemClock));
        let dump: MetadataDump = read_json(&fixture.path("metadata.json")).unwrap();
        let founding = dump.entries.into_iter().find(|entry| entry.key.ends_with("/founding")).unwrap();
        store.txn(Vec::new(), vec![Op::put(founding.key, founding.value)]).await.unwrap();

        let guarded = GuardedMetadata::of_node(Arc::new(store), &cluster, NodeId(1), &fixture.path("cluster/node-1"));
        let map = ClusterStore::new(Arc::new(guarded), cluster).load_map().await.unwrap();
        for (name, expected) in &fixture.answers.cluster {
            assert_eq!(map.keyspace_by_name(name).unwrap().options.mode.to_string(), expected.mode);
        }
    }
}

#[tokio::test]
async fn dev_opens_the_folder_of_each_release() {
    for fixture in Fixture::all() {
        let dev = DevProcess::start(&fixture.path("dev"));
        let client = Client::new(Config::new(&dev.router).deadline(TIMEOUT)).unwrap();
        // Unlike in the test of the cluster, the groups have no primaries yet, and get no requests.
        finalize(&client).await;
        check_contents(&client, &fixture.answers.dev).await;
        check_writes(&client, &fixture.answers.dev).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_backups_of_each_release_are_restored() {
    for fixture in Fixture::all() {
        let cluster = LocalCluster::start(fixture.options()).await.unwrap();
        let backups = fixture.path("backups").display().to_string();
        let token_file = format!("--token-file={}", fixture.path("root-token").display());
        let run = |command: &[&str]| {
            let output = fulcrum(&cluster.router_address().to_string(), command, b"");
            assert!(output.status.success(), "{command:?}: {output:?}");
            output.stdout
        };
        // The leaderless keyspaces are older than the last moment, so the restore needs its exact time.
        let verified = run(&["backup", "verify", &backups, "-o", "json"]);
        let verified: serde_json::Value = serde_json::from_slice(&verified).unwrap();
        let last_moment = verified.as_array().unwrap().last().unwrap()["last_moment"].as_str().unwrap();
        run(&["backup", "restore", &backups, "--at", last_moment, "--metadata", &token_file]);
        check_contents(&connect(cluster.router_address(), &fixture.root_token()), &fixture.answers.backup).await;
        check_access_tokens(&cluster, &fixture.answers).await;
        cluster.stop().await;
    }
}

fn connect(router: impl ToString, token: &str) -> Client {
    Client::new(Config::new(router.to_string()).deadline(TIMEOUT).token(Token::new(token).unwrap())).unwrap()
}

/// Activates the newest cluster version, and waits until every replica has it.
async fn finalize(client: &Client) {
    let admin = client.admin();
    eventually!(format!("finalizing succeeds: {:?}", admin.finalize_upgrade().await), {
        admin.finalize_upgrade().await.is_ok()
    });
    eventually!(format!("all replicas have the newest version: {:?}", admin.status(None).await), {
        let status = admin.status(None).await.unwrap();
        let mut versions = status.groups.iter().flat_map(|group| &group.replicas).flat_map(|at| at.cluster_version);
        status.cluster_version == NEWEST.0 && versions.all(|version| version == NEWEST.0)
    });
}

async fn check_contents(client: &Client, contents: &Contents) {
    let mut atomic_keys = BTreeMap::<&str, Vec<&str>>::new();
    for (name, expected) in contents {
        let info = client.admin().show_keyspace(name).await.unwrap();
        assert_eq!((&info.options.mode.to_string(), info.groups.len()), (&expected.mode, expected.groups), "{name}");

        let keyspace = client.keyspace(name);
        for (key, row) in &expected.rows {
            let get = async || keyspace.get(key).siblings().await.unwrap_or_else(|why| panic!("{name} {key}: {why}"));
            if row.values.is_empty() {
                // A group hides an expired value only after its first new log entry.
                eventually!(format!("{name} {key} is absent"), get().await.values.is_empty());
                continue;
            }
            let found = get().await;
            if row.is_optional && found.values.is_empty() {
                continue;
            }
            let mut values = Vec::from_iter(found.values.iter().map(|sibling| sibling.value.clone()));
            values.sort();
            assert_eq!(values, row.values, "{name} {key}");
            assert_eq!(found.values[0].expires_at_ms, row.expires_at_ms, "{name} {key}");
            if let Some(version) = row.version {
                assert_eq!(found.version.unwrap().0, version, "{name} {key}");
            }
            if key.starts_with("atomic/") {
                atomic_keys.entry(name).or_default().push(key);
            }
        }

        let mut scanned = keys_of(keyspace.scan(Range::all())).await;
        scanned.retain(|key| !expected.rows.get(key).is_some_and(|row| row.is_optional));
        let certain = expected.rows.iter().filter(|(_, row)| !row.is_optional && !row.values.is_empty());
        assert_eq!(scanned, certain.map(|(key, _)| key.clone()).collect(), "{name}");
    }
    assert_eq!(atomic_keys.get("sync"), atomic_keys.get("raft"), "a transaction was applied in part");
}

async fn keys_of(scan: Scan) -> BTreeSet<String> {
    scan.keys_only().rows().map_ok(|row| String::from_utf8(row.key.to_vec()).unwrap()).try_collect().await.unwrap()
}

/// Changes values of the old release. A leaderless put must replace its siblings.
async fn check_writes(client: &Client, contents: &Contents) {
    for name in contents.keys() {
        let keyspace = client.keyspace(name);
        if contents[name].rows.contains_key("tables/counter") {
            keyspace.increment("tables/counter", 1).await.unwrap();
            assert_eq!(keyspace.get("tables/counter").siblings().await.unwrap().values[0].value, "43", "{name}");
        } else {
            keyspace.put("tables/concurrent", "new").await.unwrap();
            let found = keyspace.get("tables/concurrent").siblings().await.unwrap();
            assert_eq!(Vec::from_iter(found.values.iter().map(|sibling| &sibling.value)), ["new"], "{name}");
        }
    }
}

async fn check_transaction(client: &Client, answers: &Answers) {
    eventually!("no transaction is in doubt", {
        let in_doubt = client.admin().in_doubt(Default::default()).await.unwrap();
        in_doubt.transactions.is_empty() && in_doubt.silent.is_empty()
    });
    let id: TransactionId = answers.undecided_transaction.parse().unwrap();
    let outcome = client.transaction_outcome(id).first_written("sync", "undecided").await.unwrap();
    assert!(matches!(outcome, TransactionOutcome::Committed(_)), "{outcome:?}");
}

async fn check_lock(client: &Client, answers: &Answers) {
    let locks = client.keyspace("locks");
    let held = locks.held_lock("leader").await.unwrap().expect("the lock is held");
    assert_eq!((held.holder.as_str(), held.token.0), ("recorder", answers.lock_token));
    assert!(locks.lock("leader").try_lock().await.unwrap().is_none());
}

/// The repetition gets the first outcome. The next check of the contents shows that it was not applied.
async fn check_repeated_write(cluster: &LocalCluster, fixture: &Fixture) {
    let write = &fixture.answers.repeated_write;
    let idempotency = v1::IdempotencyKey {
        client: write.client,
        sequence: write.sequence,
        issued_at_ms: write.issued_at_ms,
        low_water: write.sequence,
        tracked: true,
    };
    let mut request = tonic::Request::new(v1::PutRequest {
        keyspace: "sync".into(),
        key: "repeated".into(),
        value: "first".into(),
        idempotency: Some(idempotency),
        ..v1::PutRequest::default()
    });
    request.set_timeout(TIMEOUT);
    request.metadata_mut().insert("authorization", format!("Bearer {}", fixture.root_token()).parse().unwrap());
    let router = tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.router_address())).unwrap();
    let response = KvClient::new(router.connect_lazy()).put(request).await.unwrap().into_inner();
    let outcome = WriteOutcome::try_from(response.outcome.unwrap()).unwrap();
    assert!(matches!(outcome, WriteOutcome::Applied { version, .. } if version.0 == write.version), "{outcome:?}");
}

async fn check_access_tokens(cluster: &LocalCluster, answers: &Answers) {
    let reader = connect(cluster.router_address(), &answers.reader_token).keyspace("sync");
    eventually!("the router accepts the token", reader.get("tables/plain").await.is_ok());
    assert_eq!(reader.put("tables/plain", "forbidden").await.unwrap_err().code(), "PERMISSION_DENIED");
    for token in &answers.invalid_tokens {
        let keyspace = connect(cluster.router_address(), token).keyspace("sync");
        assert_eq!(keyspace.get("tables/plain").await.unwrap_err().code(), "UNAUTHENTICATED");
    }
}

async fn check_session_token(client: &Client, answers: &Answers) {
    let write = &answers.repeated_write;
    let session = Session::import(&answers.session_token).unwrap();
    assert_eq!(session.token().groups[&GroupId(write.group)].index.0, write.index);
    let found = client.keyspace("sync").in_session(&session).get("repeated").at(Level::Session).await.unwrap();
    assert!(found.receipt.group.0 == write.group && found.receipt.position().index.0 >= write.index, "{found:?}");
}

async fn check_watch_token(client: &Client, answers: &Answers) {
    let watch = client.keyspace("sync").watch().prefix("watched/").from(answers.watch_token.parse().unwrap());
    let mut events = watch.events();
    for (key, value) in &answers.watched_changes {
        let change = eventually!("the watch reports a change", {
            match events.next().await.unwrap().unwrap() {
                WatchEvent::Change { change, .. } => Some(change),
                _ => None,
            }
        });
        assert_eq!(change.key, key);
        match (&change.kind, value) {
            (ChangeKind::Put(put), Some(value)) => assert_eq!(put.value, value),
            (ChangeKind::Delete { .. }, None) => {}
            other => panic!("the change differs from the write: {other:?}"),
        }
    }
}

async fn check_scan_token(client: &Client, answers: &Answers) {
    let scan = || client.keyspace("sync").scan(Range::prefix("tables/"));
    let mut rest = keys_of(scan()).await;
    rest.retain(|key| *key > answers.last_scanned_key);
    assert_eq!(keys_of(scan().after(Encoding::Hex.decode(&answers.scan_token).unwrap().into())).await, rest);
}
