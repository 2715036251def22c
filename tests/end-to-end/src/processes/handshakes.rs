//! Tests access control at the TLS port of a shard-node. The node runs in its own process, and the tests open raw TLS
//! connections to it. The node logs and counts each rejection, but does not tell the caller the reason.

use crate::processes::support::handshake::{PREFACE, handshake, is_closed_by_server, old_handshake};
use crate::processes::support::{announced, lonely_node, probe, tls_flags};
use fulcrum_api::wire::batch::RequestBatch;
use fulcrum_api::wire::internal::PeerBatch;
use fulcrum_api::wire::internal::peer_client::PeerClient;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_server::metrics::Metrics;
use fulcrum_server::tls::{Dialer, Tls, TlsConfig};
use fulcrum_test_support::certificates::{Authority, Holds, Signed};
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Process;
use rustls::version::{TLS12, TLS13};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Endpoint;

const HERE: &str = "127.0.0.1";
const ROLE: &str = "fulcrum-service";
const INTRUDER: &str = "intruder";

/// Test fixture for a node that accepts connections but has no etcd.
struct World {
    folder: TempDir,
    authority: Authority,
    own: Signed,
}

impl World {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new(&folder.path().join("authority"));
        Self { own: authority.sign("node", &[ROLE, HERE], Holds::Now), authority, folder }
    }

    fn other_authority(&self) -> Authority {
        Authority::new(&self.folder.path().join("other-authority"))
    }

    fn command(&self, own: &Signed) -> Command {
        let mut command = lonely_node(&self.folder.path().join("data"));
        command.args(tls_flags(&self.authority.file(), own));
        command
    }

    fn start(&self, settings: &[(&str, &str)]) -> Node {
        let mut command = self.command(&self.own);
        command.envs(settings.iter().copied());
        let service = Process::start(command, &self.folder.path().join("node.log")).unwrap();
        Node { address: announced(&service, "address"), probed: announced(&service, "metrics"), service }
    }

    /// Checks that a node with this certificate does not start and reports the reason.
    fn does_not_start(&self, own: &Signed, words: &[&str]) {
        let ended = self.command(own).output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{said}");
        let last = said.lines().last().unwrap_or_default();
        for word in words {
            assert!(last.contains(word), "the last line lacks '{word}': {said}");
        }
    }
}

struct Node {
    service: Process,
    address: String,
    probed: String,
}

impl Node {
    fn refused(&self, reason: &str) -> u64 {
        let metrics = probe(&self.probed, "/metrics").1;
        let wanted = format!("fulcrum_tls_refused_total{{reason=\"{reason}\"}} ");
        let line = metrics.lines().find_map(|line| line.strip_prefix(&wanted));
        line.map_or(0, |count| count.parse().unwrap())
    }

    /// Waits until the node has logged and counted a rejected connection with this reason.
    async fn has_refused(&self, reason: &str, words: &[&str]) {
        eventually!(format!("the node logs and counts a rejected connection: {reason}"), {
            let log = self.service.log();
            let reported = |line: &str| line.contains(reason) && words.iter().all(|word| line.contains(word));
            self.refused(reason) > 0 && log.lines().any(reported)
        });
    }

    async fn accepts(&self, identity: &Signed) -> bool {
        handshake(&self.address, Some(identity), &TLS13).await.is_ok()
    }
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn a_node_accepts_only_processes_of_its_own_cluster() {
    let world = World::new();
    let node = world.start(&[]);
    let mut ours = handshake(&node.address, Some(&world.own), &TLS13).await.unwrap();
    assert!(ours.is_alive().await);

    let rejections = [
        (world.authority.sign("client", &["application"], Holds::Now), "wrong_role", "tls.direct_clients"),
        (world.authority.sign("wild", &["*.fulcrum-service", "*"], Holds::Now), "wrong_role", "tls.service_name"),
        (world.other_authority().sign("foreigner", &[ROLE], Holds::Now), "wrong_authority", "tls.ca"),
        (world.authority.sign("old", &[ROLE], Holds::Expired), "expired", "renew it"),
        (world.authority.sign("new", &[ROLE], Holds::NotYet), "not_yet_valid", "clock"),
        (world.authority.sign_for_servers("server", &[ROLE], Holds::Now), "wrong_purpose", "clientAuth"),
    ];
    for (identity, reason, word) in rejections {
        let reported = handshake(&node.address, Some(&identity), &TLS13).await.err().expect(reason);
        let reported = reported.to_string();
        assert!(
            reported.contains("received fatal alert"),
            "{reason}: the caller received more than an alert: {reported}"
        );
        node.has_refused(reason, &[word]).await;
    }
    let reported = handshake(&node.address, None, &TLS13).await.err().expect("no certificate");
    assert!(reported.to_string().contains("CertificateRequired"), "{reported}");
    node.has_refused("no_certificate", &["tls.ca"]).await;
    assert!(ours.is_alive().await, "rejected callers closed an accepted connection");
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn older_tls_versions_and_plain_text_are_rejected() {
    let world = World::new();
    let node = world.start(&[]);
    let reported = handshake(&node.address, Some(&world.own), &TLS12).await.err().expect("TLS 1.2");
    assert!(reported.to_string().contains("ProtocolVersion"), "{reported}");
    node.has_refused("version", &["TLS 1.3"]).await;
    let versions = node.refused("version");
    is_closed_by_server(&node.address, &old_handshake()).await;
    eventually!("a TLS 1.1 handshake is rejected", node.refused("version") > versions);

    for plain in [PREFACE, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"] {
        is_closed_by_server(&node.address, plain).await;
    }
    node.has_refused("plain_text", &["--tls-ca"]).await;
    assert!(node.accepts(&world.own).await);
    assert_eq!(probe(&node.probed, "/healthz").0, 200, "the metrics port must be unencrypted by default");
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn settings_allow_direct_clients_and_encrypt_metrics() {
    let mut world = World::new();
    // The intruder configures `INTRUDER` as its `service_name`, so it accepts only server certificates that contain
    // this name.
    world.own = world.authority.sign("node", &[ROLE, HERE, INTRUDER], Holds::Now);
    let client = world.authority.sign("client", &["application"], Holds::Now);
    let settings = [("FULCRUM__TLS__DIRECT_CLIENTS", "true"), ("FULCRUM__TLS__METRICS", "true")];
    let node = world.start(&settings);
    assert!(node.accepts(&client).await && node.accepts(&world.own).await);
    reaches_only_the_client_api(&world, &node).await;
    assert!(handshake(&node.address, None, &TLS13).await.is_err(), "accepted a client without a certificate");
    is_closed_by_server(&node.probed, b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn a_transition_admits_plain_text_but_gives_a_client_certificate_no_more_rights() {
    let mut world = World::new();
    world.own = world.authority.sign("node", &[ROLE, HERE, INTRUDER], Holds::Now);
    let node = world.start(&[
        ("FULCRUM__TLS__TRANSITION", "connect"),
        ("FULCRUM__TLS__DIRECT_CLIENTS", "true"),
        ("FULCRUM__TLS__METRICS", "true"),
    ]);
    reaches_only_the_client_api(&world, &node).await;
    assert!(handshake(&node.address, None, &TLS13).await.is_err(), "accepted TLS without a certificate");
    assert!(probe(&node.probed, "/metrics").1.contains("\nfulcrum_tls_accepts_plain_text 1\n"));

    let plain = Dialer::default().lazy(&Endpoint::from_shared(format!("http://{}", node.address)).unwrap());
    PeerClient::new(plain).link(tokio_stream::empty()).await.unwrap();
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn rejected_links_are_logged_at_a_limited_rate() {
    let world = World::new();
    let node = world.start(&[("FULCRUM__TLS__TRANSITION", "accept")]);
    let plain = Dialer::default().lazy(&Endpoint::from_shared(format!("http://{}", node.address)).unwrap());
    let started = Instant::now();
    for _ in 0..200 {
        let without_hello = tokio_stream::once(PeerBatch::default());
        assert_eq!(PeerClient::new(plain.clone()).link(without_hello).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let lines = node.service.log().matches("rejected a link").count() as u64;
    assert!((1..=40 + 2 * started.elapsed().as_secs()).contains(&lines), "{lines} log lines for 200 links");
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let world = World::new();
    let settings = [("FULCRUM__TLS__RELOAD_EVERY", "100ms"), ("FULCRUM__TLS__WARN_BEFORE", "99999999h")];
    let node = world.start(&settings);
    assert!(node.service.log().contains("is about to expire"), "{}", node.service.log());
    let expires = "fulcrum_tls_certificate_expires_seconds 67";
    assert!(probe(&node.probed, "/metrics").1.contains(expires), "the certificate must expire in the year 4096");
    let mut before = handshake(&node.address, Some(&world.own), &TLS13).await.unwrap();

    // The node must report an invalid certificate file and keep the current certificate.
    let good = std::fs::read(&world.own.certificate).unwrap();
    for broken in ["", "-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n"] {
        let said = node.service.log().matches("the previous ones stay in use").count();
        std::fs::write(&world.own.certificate, broken).unwrap();
        eventually!(
            "the node logs the invalid certificate file",
            node.service.log().matches("the previous ones stay in use").count() > said
        );
        assert!(node.accepts(&restored(&world, &good)).await, "the previous certificate must stay in use");
    }
    let other_key = world.authority.sign("other", &[ROLE, HERE], Holds::Now);
    std::fs::copy(&other_key.key, &world.own.key).unwrap();
    std::fs::write(&world.own.certificate, &good).unwrap();
    eventually!(
        "the node logs that the key does not match the certificate",
        node.service.log().contains("tls.key: the key does not match")
    );

    std::fs::copy(&other_key.certificate, &world.own.certificate).unwrap();
    let mut after = eventually!(format!("the node uses the new certificate: {}", node.service.log()), {
        let connection = handshake(&node.address, Some(&other_key), &TLS13).await.unwrap();
        (connection.shown() != before.shown()).then_some(connection)
    });
    assert!(after.is_alive().await);
    assert!(before.is_alive().await, "the new certificate closed an existing connection");
}

/// Checks that an accepted client reaches only the client API.
async fn reaches_only_the_client_api(world: &World, node: &Node) {
    // The client sets its own `service_name` to the name in its certificate. This must not give it any rights at the
    // node.
    let client = world.authority.sign(INTRUDER, &[INTRUDER], Holds::Now);
    let config = TlsConfig {
        cert: Some(client.certificate),
        key: Some(client.key),
        ca: Some(world.authority.file()),
        service_name: INTRUDER.to_owned(),
        ..TlsConfig::default()
    };
    let tls = Tls::open(&config, &Metrics::new()).unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
    let channel = Dialer::of(tls.as_ref()).now(&endpoint).await.unwrap();
    let linked = PeerClient::new(channel.clone()).link(tokio_stream::empty()).await;
    let exchanged = ShardClient::new(channel.clone()).exchange(tokio_stream::pending::<RequestBatch>()).await;
    for refused in [linked.map(|_| ()), exchanged.map(|_| ())] {
        let status = refused.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::PermissionDenied, "this service accepts only the cluster's own processes")
        );
    }
    let asked = KvClient::new(channel).get(v1::GetRequest::default()).await;
    let status = asked.unwrap_err();
    assert_ne!(status.code(), Code::PermissionDenied, "the client API must be available: {status}");
}

/// Writes the node's original certificate to another file, for use as a client certificate.
fn restored(world: &World, certificate: &[u8]) -> Signed {
    let copy = world.folder.path().join("copy.pem");
    std::fs::write(&copy, certificate).unwrap();
    Signed { certificate: copy, key: world.own.key.clone() }
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn an_authority_can_be_replaced_without_an_outage() {
    let world = World::new();
    let node = world.start(&[("FULCRUM__TLS__RELOAD_EVERY", "100ms")]);
    let next = world.other_authority();
    let of_next = next.sign("node", &[ROLE, HERE], Holds::Now);
    assert!(!node.accepts(&of_next).await);
    let both = [world.authority.file(), next.file()].map(|file| std::fs::read_to_string(file).unwrap());
    std::fs::write(world.authority.file(), both.concat()).unwrap();
    eventually!(
        "the node accepts both authorities",
        node.service.log().contains("new connections use the new certificate files")
    );
    assert!(node.accepts(&of_next).await && node.accepts(&world.own).await);
    // The node rejects a new CA file if that CA did not sign the node's own certificate.
    std::fs::copy(next.file(), world.authority.file()).unwrap();
    eventually!(
        "the node rejects an authority that did not sign its own certificate",
        node.service.log().contains("not signed by the authority in tls.ca")
    );
    assert!(node.accepts(&world.own).await);
}

#[tokio::test]
#[ignore = "builds and starts the programs"]
async fn silent_connections_do_not_block_others() {
    const SILENT: usize = 700;
    let world = World::new();
    let node = world.start(&[]);
    let mut served = handshake(&node.address, Some(&world.own), &TLS13).await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..SILENT {
        silent.push(TcpStream::connect(&node.address).await.unwrap());
    }
    assert!(served.is_alive().await);
    assert!(node.accepts(&world.own).await, "a new client must not wait for silent connections");
    assert!(node.refused("overload") > 0, "the oldest silent connections must be closed");
    node.has_refused("timeout", &["in time"]).await;
    let last = silent.last_mut().unwrap();
    let mut answer = Vec::new();
    // Ignore read errors: a connection reset also counts as a closed connection.
    let _ = last.read_to_end(&mut answer).await;
    assert!(answer.is_empty(), "a silent connection received data");
    assert!(served.is_alive().await);
    let lines = node.service.log().matches("rejected a connection").count();
    assert!(lines < 100, "{lines} log lines for {SILENT} rejected connections");
}

#[test]
#[ignore = "builds and starts the programs"]
fn a_process_with_an_invalid_certificate_does_not_start() {
    let world = World::new();
    let sign = |names: &[&str], holds| world.authority.sign("bad", names, holds);
    world.does_not_start(&sign(&[ROLE, HERE], Holds::Expired), &["tls.cert", "expired", "renew it"]);
    world.does_not_start(&sign(&[ROLE, HERE], Holds::NotYet), &["tls.cert", "not valid yet"]);
    world.does_not_start(&sign(&[HERE], Holds::Now), &["tls.cert", "fulcrum-service", "tls.service_name"]);
    let foreign = world.other_authority().sign("foreign", &[ROLE, HERE], Holds::Now);
    world.does_not_start(&foreign, &["tls.cert", "not signed by the authority"]);
    let half = world.authority.sign_for_servers("half", &[ROLE, HERE], Holds::Now);
    world.does_not_start(&half, &["tls.cert", "clientAuth"]);
    let mixed = Signed { certificate: world.own.certificate.clone(), key: foreign.key };
    world.does_not_start(&mixed, &["tls.key", "does not match the certificate"]);
    let missing = Signed { certificate: Path::new("/no/such.pem").to_owned(), key: world.own.key.clone() };
    world.does_not_start(&missing, &["tls.cert", "/no/such.pem"]);
}
