//! The Rust package's part of the TLS test that all packages have.

use fulcrum_client::{Client, Config, KeyspaceSpec, Tls};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::tls::TlsConfig;
use fulcrum_test_support::certificates::{Authority, Holds};
use fulcrum_test_support::wait::TIMEOUT;

#[fulcrum_sim_hosts::test]
async fn a_client_trusts_an_intermediate_authority_and_reaches_an_ipv6_address() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(&folder.path().join("root")).intermediate(&folder.path().join("intermediate"));
    let service = authority.sign("service", &["fulcrum-service", "127.0.0.1", "::1"], Holds::Now);
    let tls = TlsConfig {
        ca: Some(authority.file()),
        cert: Some(service.certificate),
        key: Some(service.key),
        ..TlsConfig::default()
    };
    let listen = "[::1]:0".parse().unwrap();
    let options = LocalClusterOptions { nodes: 1, listen, tls, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await.unwrap();
    assert!(cluster.router_address().is_ipv6());

    let own = authority.sign_for_clients("client", &["client"], Holds::Now);
    let tls = Tls::by(authority.file()).certificate(own.certificate, own.key);
    let client =
        Client::new(Config::new(cluster.router_address().to_string()).deadline(TIMEOUT).tls(tls).unwrap()).unwrap();
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().ensure_keyspace("k", spec).await.unwrap();
    client.keyspace("k").put("key", "value").await.unwrap();
    assert_eq!(client.keyspace("k").get("key").await.unwrap().value.unwrap().value, "value");
}
