//! Wrong and corrected wall clocks. Clients must still be able to write.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_router::{Router, RouterConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::{NodeId, Now};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The request deadline. It is long because the test machine may be busy.
const DEADLINE: Duration = Duration::from_secs(20);
/// Maximum time from a change of the wall clock until clients can write again.
const RECOVERY: Duration = Duration::from_secs(5);
/// Longer than the retention period of write outcomes, and much longer than the maximum transaction age.
const TWO_HOURS_MS: i64 = 2 * 3_600_000;

/// The system clock with shifted wall time.
#[derive(Default)]
struct ShiftedClock {
    ahead_ms: AtomicI64,
}

impl ShiftedClock {
    fn by(ahead_ms: i64) -> Arc<Self> {
        Arc::new(Self { ahead_ms: AtomicI64::new(ahead_ms) })
    }

    fn set(&self, ahead_ms: i64) {
        self.ahead_ms.store(ahead_ms, Ordering::SeqCst);
    }
}

impl Clock for ShiftedClock {
    fn now(&self) -> Now {
        let now = SystemClock.now();
        Now { wall_ms: now.wall_ms.saturating_add_signed(self.ahead_ms.load(Ordering::SeqCst)), ..now }
    }
}

async fn client(router: SocketAddr) -> Client {
    let config = Config::new(router.to_string()).deadline(DEADLINE);
    Client::connect(config).await.unwrap()
}

async fn create(client: &Client, keyspace: &str) {
    let spec = KeyspaceSpec { groups: Some(2), ..KeyspaceSpec::default() };
    client.admin().create_keyspace(keyspace, spec).await.unwrap();
}

/// Performs a plain write in each keyspace, and one transaction that reads and writes all of them.
async fn write(client: &Client, keyspaces: &[&str]) -> Result<(), Error> {
    for keyspace in keyspaces {
        client.keyspace(*keyspace).put("plain", "1").await?;
    }
    let done = client
        .transaction(async |t| -> Result<_, Error> {
            for keyspace in keyspaces {
                t.get(keyspace, "plain").await?;
                t.put(keyspace, "transactional", "1");
            }
            Ok(())
        })
        .await?;
    assert!(done.committed());
    Ok(())
}

/// Repeats the writes until they succeed. Fails after [`RECOVERY`].
async fn recovers(client: &Client, keyspaces: &[&str], when: &str) {
    let began = Instant::now();
    while let Err(error) = write(client, keyspaces).await {
        assert!(began.elapsed() < RECOVERY, "{when}: {error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn clients_can_write_soon_after_all_clocks_were_changed() {
    let clock = ShiftedClock::by(TWO_HOURS_MS);
    let started = LocalCluster::start_with_clock(LocalClusterOptions::default(), clock.clone());
    let mut cluster = started.await.unwrap();
    let old = client(cluster.router_address()).await;
    create(&old, "busy").await;
    create(&old, "idle").await;
    recovers(&old, &["busy", "idle"], "two hours ahead").await;

    clock.set(0);
    recovers(&old, &["busy", "idle"], "corrected, with an old session").await;
    let fresh = client(cluster.router_address()).await;
    recovers(&fresh, &["busy", "idle"], "corrected, with a new session").await;
    // The new groups start with the corrected time, two hours behind the other groups.
    create(&fresh, "new").await;
    recovers(&fresh, &["busy", "new"], "with different times in the groups").await;

    for node in (1..=3).map(NodeId) {
        assert!(cluster.crash_node(node).await);
    }
    for node in (1..=3).map(NodeId) {
        cluster.restart_node(node).await.unwrap();
    }
    let after = client(cluster.add_router().await.unwrap()).await;
    // Wait until the groups have a primary.
    after.keyspace("busy").get("plain").await.unwrap();
    after.keyspace("new").get("plain").await.unwrap();
    recovers(&after, &["busy", "idle", "new"], "restarted").await;

    clock.set(2 * TWO_HOURS_MS);
    tokio::time::sleep(Duration::from_secs(1)).await;
    recovers(&after, &["busy", "idle", "new"], "ahead again").await;
}

#[fulcrum_sim_hosts::test]
async fn a_router_with_a_wrong_clock_accepts_writes() {
    let cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let right = client(cluster.router_address()).await;
    create(&right, "k").await;
    recovers(&right, &["k"], "the right clock").await;
    for ahead_ms in [-TWO_HOURS_MS, TWO_HOURS_MS] {
        let config = RouterConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            metrics_listen: None,
            ..RouterConfig::default()
        };
        let clock = ShiftedClock::by(ahead_ms);
        let router = Router::start(config, cluster.store().clone(), clock).await.unwrap();
        let wrong = client(router.address()).await;
        write(&wrong, &["k"]).await.unwrap();
        router.shutdown().await;
    }
}

#[fulcrum_sim_hosts::test]
async fn leases_survive_steps_of_all_clocks_also_during_a_restart() {
    let clock = ShiftedClock::by(0);
    let mut cluster = LocalCluster::start_with_clock(LocalClusterOptions::default(), clock.clone()).await.unwrap();
    let client = client(cluster.router_address()).await;
    for name in ["locks", "leases"] {
        let spec = KeyspaceSpec { groups: Some(1), ..KeyspaceSpec::default() };
        client.admin().create_keyspace(name, spec).await.unwrap();
    }
    let (locks, leases) = (client.keyspace("locks"), client.keyspace("leases"));
    let ttl = Duration::from_secs(600);
    assert!(matches!(leases.lease(2 * ttl).await, Err(Error::Config { .. })));
    let _lock = locks.lock("plain").ttl(ttl).await.unwrap();
    let lease = leases.lease(ttl).await.unwrap();
    lease.put("plain", "holder").await.unwrap();

    for (ahead_ms, restarts) in [(TWO_HOURS_MS, false), (2 * TWO_HOURS_MS, true)] {
        let restarted = if restarts { vec![NodeId(1), NodeId(2), NodeId(3)] } else { Vec::new() };
        for node in &restarted {
            assert!(cluster.crash_node(*node).await);
        }
        clock.set(ahead_ms);
        for node in restarted {
            cluster.restart_node(node).await.unwrap();
        }

        for keyspace in [&locks, &leases] {
            // The expiry of the probe reveals the group's time.
            eventually!("the group's time has jumped", {
                drop(keyspace.put("probe", "").expires_in(ttl).await);
                let probe = keyspace.get("probe").await.unwrap().value;
                probe.is_some_and(|probe| probe.expires_at_ms > clock.now().wall_ms)
            });
        }
        assert!(locks.held_lock("plain").await.unwrap().is_some(), "restarts: {restarts}");
        assert!(leases.get("plain").await.unwrap().value.is_some(), "restarts: {restarts}");
    }
}
