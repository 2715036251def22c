//! A cluster of processes with mutual TLS on every connection.

use crate::processes::support::handshake::handshake;
use crate::processes::support::{Encrypted, World, announced, ended, program};
use fulcrum_test_support::certificates::{Authority, Holds};
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Signal;
use rustls::version::TLS13;

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_cluster_with_mutual_tls_on_every_connection_serves() {
    let mut world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let names = ["fulcrum-service", "127.0.0.1"];
    let processes = authority.sign("processes", &names, Holds::Now);
    let client = authority.sign_for_clients("client", &["application"], Holds::Now);
    world.encrypted =
        Some(Encrypted { authority: authority.file(), processes: processes.clone(), client: client.clone() });
    world.start(3);
    let mut coordinator = world.coordinator();

    world.ok(&["keyspace", "create", "users", "--groups", "1"]);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "1"]);
    eventually!("all replicas are in sync", world.all_in_sync());
    assert_eq!(world.ok(&["get", "users", "alice"])["value"], "1");
    world.ok(&["keyspace", "create", "orders", "--groups", "1"]);
    let script = ["txn", "run", "-e", "put users bob 1", "-e", "put orders first bob"];
    world.ok(&[&["--deadline", "20s"], script.as_slice()].concat());
    assert_eq!(world.ok(&["get", "orders", "first"])["value"], "bob");

    let victim = world.primary().unwrap();
    world.kill_node(victim);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "2"]);
    world.restart_node(victim);
    eventually!("the restarted node is in sync", world.all_in_sync());

    // Clients may connect only to the router.
    let own = announced(&coordinator, "address");
    assert!(handshake(&world.router_address, Some(&client), &TLS13).await.is_ok());
    assert!(handshake(&world.router_address, None, &TLS13).await.is_err());
    assert!(handshake(&own, Some(&client), &TLS13).await.is_err());
    assert!(handshake(&own, Some(&processes), &TLS13).await.is_ok());
    eventually!("the coordinator logs the reason", coordinator.log().contains("wrong_role"));
    let flags = ["--router", &world.router_address, "--deadline", "2s", "get", "users", "alice"];
    let plain = program("fulcrum").args(flags).output().unwrap();
    assert_eq!(plain.status.code(), Some(6), "{plain:?}");

    coordinator.signal(Signal::TERM);
    assert!(ended(&mut coordinator).await.success(), "{}", coordinator.log());
}
