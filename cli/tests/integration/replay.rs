//! Tests `fulcrum failover replay`. A failover loses acknowledged writes of an `async` keyspace. The command reapplies
//! them, except to keys that have newer writes.

use crate::support::text;
use fulcrum_client::{Certificate, Client, Config, Keyspace, KeyspaceSpec};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_types::{GroupId, Level, NodeId};
use futures::StreamExt;
use std::process::{Command, Output};
use std::time::Duration;

const FULCRUM: &str = env!("CARGO_BIN_EXE_fulcrum");
const POLL: Duration = Duration::from_millis(50);
/// Maximum number of polls. It is high because test machines can be overloaded.
const TRIES: u32 = 1200;

struct World {
    cluster: LocalCluster,
    client: Client,
    keyspace: Keyspace,
    group: GroupId,
}

impl World {
    async fn new(idempotency_retention: Option<Duration>) -> Self {
        let cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
        let client = Client::connect(Config::new(cluster.router_address().to_string())).await.unwrap();
        let spec = KeyspaceSpec {
            mode: Some("async".into()),
            groups: Some(1),
            idempotency_retention,
            ..KeyspaceSpec::default()
        };
        let made = client.admin().create_keyspace("carts", spec).await.unwrap();
        let keyspace = client.keyspace("carts").at(Level::Bounded(Duration::from_millis(500)));
        World { cluster, client, keyspace, group: made.groups[0] }
    }

    async fn put(&self, key: &str, value: &str) {
        let mut tries = 0;
        while let Err(error) = self.keyspace.put(key, value).await {
            tries += 1;
            assert!(tries < 20, "{key}: {error}");
        }
    }

    async fn get(&self, key: &str) -> Option<String> {
        let got = self.keyspace.get(key).await.unwrap().value;
        got.map(|value| String::from_utf8(value.value.to_vec()).unwrap())
    }

    /// Waits until the group has a ready primary other than `not`, and returns its node.
    async fn leader(&self, not: Option<NodeId>) -> NodeId {
        for _ in 0..TRIES {
            let status = self.client.admin().status(Some("carts")).await;
            let led = status.ok().and_then(|status| status.groups.into_iter().find(|group| group.ready));
            if let Some(primary) =
                led.and_then(|group| group.primary.map(NodeId)).filter(|primary| Some(*primary) != not)
            {
                return primary;
            }
            tokio::time::sleep(POLL).await;
        }
        panic!("no other primary in time");
    }

    /// Cuts off the primary, and returns its node.
    async fn silence_primary(&self) -> NodeId {
        let primary = self.leader(None).await;
        // Before the primary is partitioned, wait until the other replicas have the preceding writes.
        for _ in 0..TRIES {
            let status = self.client.admin().status(Some("carts")).await.unwrap();
            if status.groups[0].in_sync.len() == 3 {
                break;
            }
            tokio::time::sleep(POLL).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;

        self.cluster.silence_node(primary);
        primary
    }

    /// Waits until the extent of the newest loss certificate is known, and returns the certificate.
    async fn certificate(&self) -> Certificate {
        for _ in 0..TRIES {
            let report = self.client.admin().failover_report(Some(self.group), true).await;
            let certificates = report.map(|report| report.certificates).unwrap_or_default();
            let newest = certificates.into_iter().max_by_key(|certificate| certificate.new_epoch);
            if let Some(newest) = newest.filter(|newest| newest.extent_known) {
                return newest;
            }
            tokio::time::sleep(POLL).await;
        }
        panic!("the extent of the loss is still unknown");
    }

    /// The router's metrics of the lost writes, and of the open ones.
    fn gauges(&self) -> [u64; 2] {
        let families = self.cluster.router().registry().gather();
        ["fulcrum_router_lost_writes", "fulcrum_router_open_lost_writes"].map(|name| {
            let family = families.iter().find(|family| family.name() == name).expect(name);
            family.get_metric()[0].get_gauge().get_value() as u64
        })
    }

    async fn replay(&self, flags: &[&str]) -> Output {
        self.failover("replay", flags).await
    }

    async fn failover(&self, action: &str, flags: &[&str]) -> Output {
        let mut command = Command::new(FULCRUM);
        command
            .args(["failover", action, &self.group.to_string(), "--deadline", "20s"])
            .args(flags)
            .env("FULCRUM_ROUTER", self.cluster.router_address().to_string());
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    async fn reported(&self, flags: &[&str]) -> serde_json::Value {
        let output = self.replay(&[flags, &["-o", "json"]].concat()).await;
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lost_writes_are_restored_unless_the_key_was_written_since() {
    let mut world = World::new(None).await;
    let output = world.replay(&[]).await;
    assert_eq!(output.status.code(), Some(3), "there is nothing to replay without a failover: {output:?}");
    for key in ["kept", "taken", "gone", "changed"] {
        world.put(key, "old").await;
    }
    let primary = world.silence_primary().await;
    let lost = async {
        world.keyspace.put("kept", "lost").await?;
        world.keyspace.put("new", "lost").await?;
        world.keyspace.put("taken", "lost").await?;
        world.keyspace.delete("gone").await?;
        world.keyspace.put("new", "lost, and last").await
    };
    lost.await.expect("the primary still acknowledges writes until its lease expires");
    world.leader(Some(primary)).await;
    world.put("taken", "newer").await;
    world.cluster.heal_network();
    let certificate = world.certificate().await;
    assert!(certificate.acknowledged_lost >= 5, "{certificate:?}");
    assert_eq!(world.get("kept").await.as_deref(), Some("old"), "the write was lost");

    // Without `--yes`, the command only makes bounded-staleness reads, which can miss the latest writes. Wait until
    // those writes are older than the staleness bound.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let shown = world.reported(&[]).await;
    assert_eq!((&shown["done"], &shown["put"], &shown["deleted"]), (&false.into(), &2.into(), &1.into()), "{shown}");
    assert_eq!(shown["written_since_keys"], serde_json::json!(["taken"]), "{shown}");
    assert_eq!(world.get("kept").await.as_deref(), Some("old"), "nothing is written without --yes");

    assert_eq!(world.gauges(), [certificate.acknowledged_lost; 2], "the loss is open");

    let done = world.reported(&["--yes"]).await;
    assert_eq!((&done["done"], &done["put"], &done["deleted"]), (&true.into(), &2.into(), &1.into()), "{done}");
    let expected = [
        ("kept", Some("lost")),
        ("new", Some("lost, and last")),
        ("taken", Some("newer")),
        ("gone", None),
        ("changed", Some("old")),
    ];
    let epoch = certificate.new_epoch.0.to_string();
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(600)).await;
        for (key, value) in expected {
            assert_eq!(world.get(key).await.as_deref(), value, "{key}");
        }
        let again = world.reported(&["--yes", "--epoch", &epoch]).await;
        assert_eq!((&again["put"], &again["deleted"]), (&0.into(), &0.into()), "{again}");
    }

    // The certificate outlasts the only node that stores it.
    world.cluster.crash_node(primary).await;
    let kept = world.certificate().await;
    assert_eq!((kept.acknowledged_lost, kept.closed), (certificate.acknowledged_lost, true));
    assert_eq!(world.gauges(), [certificate.acknowledged_lost, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replay_that_cannot_be_verified_needs_an_option() {
    let mut world = World::new(Some(Duration::from_secs(5))).await;
    world.put("key", "1").await;
    let primary = world.silence_primary().await;
    world.keyspace.increment("key", 1).await.expect("the primary's lease is still valid");
    world.keyspace.append_many("{feed}", ["a", "b"], None).await.expect("the primary's lease is still valid");
    world.leader(Some(primary)).await;
    world.cluster.crash_node(primary).await;

    let mut unknown = world.replay(&["--yes"]).await;
    for _ in 0..TRIES {
        if unknown.status.code() != Some(3) {
            break;
        }
        tokio::time::sleep(POLL).await;
        unknown = world.replay(&["--yes"]).await;
    }
    assert!(unknown.status.code() == Some(1) && text(&unknown.stderr).contains("unknown extent"), "{unknown:?}");
    let report = world.failover("report", &[]).await;
    assert!(report.status.code() == Some(6) && text(&report.stdout).contains("carts"), "{report:?}");

    world.cluster.heal_network();
    world.cluster.restart_node(primary).await.unwrap();
    world.certificate().await;
    for _ in 0..TRIES {
        if world.reported(&[]).await["unverified"] == 2 {
            break;
        }
        world.put("other", "advances the time of the group").await;
        tokio::time::sleep(POLL).await;
    }
    let expired = world.replay(&["--yes"]).await;
    assert!(expired.status.code() == Some(1) && text(&expired.stdout).contains("--unverified"), "{expired:?}");
    assert_eq!(world.reported(&["--yes", "--unverified"]).await["put"], 2);
    let appended = world.keyspace.follow("{feed}", "").take(2).map(|row| row.unwrap().value.value);
    assert_eq!(appended.collect::<Vec<_>>().await, ["a", "b"]);
}
