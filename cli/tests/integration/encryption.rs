//! Tests encryption as users set it up: certificates from `fulcrum cert dev`, a cluster that uses them, and the error
//! messages for wrong certificates.

use fulcrum_api::tls::pem;
use fulcrum_cli::commands::cert::config_of;
use fulcrum_client::{Client, Config, KeyspaceSpec, Tls};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::metrics::Metrics;
use fulcrum_server::tls::{ClientCertificates, Tls as Encryption, TlsConfig};
use fulcrum_test_support::process::Process;
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::mpsc;
use std::time::Duration;

const FULCRUM: &str = env!("CARGO_BIN_EXE_fulcrum");

fn fulcrum(arguments: &[&str]) -> Output {
    Command::new(FULCRUM).args(arguments).output().unwrap()
}

fn cert_dev(dir: &Path, more: &[&str]) -> Output {
    let dir = dir.display().to_string();
    fulcrum(&[&["cert", "dev", "--dir", &dir], more].concat())
}

/// A `fulcrum dev` process with certificates. Dropping it kills the process.
struct DevProcess {
    _process: Process,
    router: String,
    dir: PathBuf,
    _logs: tempfile::TempDir,
}

impl DevProcess {
    fn start(dir: &Path) -> Self {
        let dir_flag = dir.display().to_string();
        let flags = ["dev", "--listen", "127.0.0.1:0", "-o", "json", "--tls", &dir_flag];
        let mut command = Command::new(FULCRUM);
        command.args(flags);
        let logs = tempfile::tempdir().unwrap();
        let process = Process::start(command, &logs.path().join("dev.log")).unwrap();
        let line = process.announcement(TIMEOUT).expect("the cluster starts in time");
        let reported: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        Self {
            _process: process,
            router: reported["router"].as_str().unwrap().to_owned(),
            dir: dir.to_owned(),
            _logs: logs,
        }
    }

    fn file(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn run(&self, flags: &[&str], arguments: &[&str]) -> Output {
        let usual = ["--router", &self.router];
        fulcrum(&[usual.as_slice(), flags, arguments].concat())
    }

    fn ok(&self, arguments: &[&str]) -> String {
        let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|name| self.file(name));
        let output = self.run(&["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key], arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn fails(&self, flags: &[&str], exit: i32, words: &[&str]) {
        let put = ["--deadline", "3s", "put", "k", "key", "value"];
        let output = self.run(flags, &put);
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(exit), "{flags:?}: {said}");
        for word in words {
            assert!(said.contains(word), "{flags:?}: '{word}' is not in: {said}");
        }
    }
}

#[test]
fn a_byte_order_mark_hides_no_certificate() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let section = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAAAA\r\n-----END CERTIFICATE-----\r\n";
    std::fs::write(file.path(), section.repeat(2)).unwrap();
    let text = pem::read("tls.ca", file.path(), pem::CERTIFICATE).unwrap();
    assert_eq!(pem::certificates(&text).unwrap().len(), 2);
}

#[tokio::test]
async fn certificates_have_names_permissions_and_are_not_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("certs");
    let made = cert_dev(&dir, &["--host", "db.example", "--host", "10.0.0.7"]);
    let said = String::from_utf8_lossy(&made.stdout);
    assert!(made.status.success(), "{made:?}");
    assert_eq!(said.lines().count(), 3, "one line about the certificates and two about their use: {said}");
    for word in ["db.example", "10.0.0.7", "fulcrum-service", "--tls-ca", "FULCRUM_TLS_CA"] {
        assert!(said.contains(word), "'{word}' is not in: {said}");
    }
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&dir), 0o700);
    for name in ["ca", "service", "client"] {
        assert_eq!(mode(&dir.join(format!("{name}.key"))), 0o600, "{name}");
        assert_eq!(mode(&dir.join(format!("{name}.pem"))), 0o644, "{name}");
    }
    let before = std::fs::read(dir.join("ca.pem")).unwrap();
    let again = cert_dev(&dir, &[]);
    assert_eq!(again.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&again.stderr).contains("--force"), "{again:?}");
    assert_eq!(std::fs::read(dir.join("ca.pem")).unwrap(), before, "nothing is overwritten");
    std::fs::set_permissions(dir.join("ca.key"), PermissionsExt::from_mode(0o644)).unwrap();
    assert!(cert_dev(&dir, &["--force"]).status.success());
    assert_ne!(std::fs::read(dir.join("ca.pem")).unwrap(), before);
    assert_eq!(mode(&dir.join("ca.key")), 0o600, "a replaced key is readable only by its owner");
    assert_eq!(cert_dev(&dir, &["--force", "--host", "no name"]).status.code(), Some(2));

    let config = config_of(&dir);
    let metrics = Metrics::new();
    assert!(Encryption::open(&config, &metrics).unwrap().is_some(), "services accept the certificates");
    let until = metrics.registry().gather();
    let until = until.iter().find(|family| family.name() == "fulcrum_tls_certificate_expires_seconds");
    assert!(until.unwrap().get_metric()[0].get_gauge().get_value() > 1_700_000_000.0);
}

#[test]
#[ignore = "slow"]
fn an_encrypted_cluster_accepts_only_clients_with_valid_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, other) = (folder.path().join("certs"), folder.path().join("other"));
    assert!(cert_dev(&dir, &[]).status.success() && cert_dev(&other, &[]).status.success());
    let dev = DevProcess::start(&dir);
    dev.ok(&["keyspace", "create", "k"]);
    dev.ok(&["--deadline", "20s", "put", "k", "key", "value"]);
    assert!(dev.ok(&["get", "k", "key"]).contains("value"));
    dev.ok(&["txn", "run", "-e", "put k a 1", "-e", "put k b 2"]);
    dev.ok(&["status"]);

    let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|name| dev.file(name));
    let of_other = |name: &str| other.join(name).display().to_string();
    let (other_ca, other_cert, other_key) = (of_other("ca.pem"), of_other("client.pem"), of_other("client.key"));
    // TLS fails before any request is sent. The exit code must therefore be 6 (unreachable), not 5 (unknown outcome).
    dev.fails(&["--tls-ca", &ca], 6, &["requires a certificate", "--tls-cert"]);
    dev.fails(
        &["--tls-ca", &ca, "--tls-cert", &other_cert, "--tls-key", &other_key],
        6,
        &["does not trust the client's certificate"],
    );
    dev.fails(
        &["--tls-ca", &other_ca, "--tls-cert", &cert, "--tls-key", &key],
        6,
        &["not signed by the given authority", "--tls-ca"],
    );
    dev.fails(&[], 6, &["accepts only TLS", "--tls-ca"]);
    let named = ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key, "--tls-server-name"];
    dev.fails(&[named.as_slice(), &["elsewhere"]].concat(), 6, &["valid for other names", "--tls-server-name"]);
    let by_role = [named.as_slice(), &["fulcrum-service"]].concat();
    assert!(dev.run(&by_role, &["get", "k", "key"]).status.success(), "the service name is valid for any address");
    dev.fails(&["--tls-cert", &cert], 2, &["--tls-ca"]);
    dev.fails(&["--tls-ca", &ca, "--tls-cert", &cert], 2, &["used together"]);
    dev.fails(&["--tls-ca", "/no/such.pem"], 2, &["/no/such.pem"]);
    let plain = fulcrum(&["--router", &format!("http://{}", dev.router), "--tls-ca", &ca, "status"]);
    let said = String::from_utf8_lossy(&plain.stderr);
    assert!(plain.status.code() == Some(2) && said.contains("configured to use https"), "{said}");
}

#[test]
#[ignore = "slow"]
fn the_command_that_dev_prints_opens_its_console_and_a_wrong_one_fails_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, other) = (folder.path().join("certs"), folder.path().join("other"));
    assert!(cert_dev(&dir, &[]).status.success() && cert_dev(&other, &[]).status.success());
    let mut dev = Command::new(FULCRUM);
    dev.args(["dev", "--nodes", "1", "--listen", "127.0.0.1:0", "--console-listen", "127.0.0.1:0", "--tls"]).arg(&dir);
    let dev = Process::start(dev, &folder.path().join("dev.log")).unwrap();
    dev.announcement(TIMEOUT).expect("the cluster starts in time");
    let welcome = std::fs::read_to_string(folder.path().join("dev.out")).unwrap();
    let between = |start: &str, end: &str| welcome.split_once(start).unwrap().1.split_once(end).unwrap().0;
    let port = between("fulcrum console 127.0.0.1 --port ", " ");

    let start = |port: &str, authority: &Path, identity: &Path, more: &[&str]| {
        let mut console = Command::new(FULCRUM);
        console.args(["console", "127.0.0.1", "--port", port, "--listen-port", "0", "--deadline", "60s"]).args(more);
        console.env("FULCRUM_TLS_CA", authority.join("ca.pem"));
        console
            .env("FULCRUM_TLS_CERT", identity.join("client.pem"))
            .env("FULCRUM_TLS_KEY", identity.join("client.key"));
        let log = folder.path().join("console.log");
        std::fs::write(&log, "").unwrap();
        Process::start(console, &log).unwrap()
    };
    let address_of = |console: &Process| {
        let announced = || Some(console.log().split_once("is at http://")?.1.split_once('/')?.0.to_owned());
        until(TIMEOUT, announced).unwrap_or_else(|| panic!("{}", console.log()))
    };

    let reserved = fulcrum_api::sockets::ReservedPort::at(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = reserved.address().unwrap().port().to_string();
    for (port, authority, identity, reason) in [
        (port, &other, &dir, "not signed by the given authority"),
        (port, &dir, &other, "does not trust the client's certificate"),
        (between("FULCRUM_ROUTER=127.0.0.1:", "\n"), &dir, &dir, "another service listens there"),
        (&closed, &dir, &dir, "refused"),
    ] {
        let mut console = start(port, authority, identity, &[]);
        let exit = until(TIMEOUT, || console.exit_status()).and_then(|status| status.code());
        assert!(exit == Some(6) && console.log().contains(reason), "{reason}: {exit:?}: {}", console.log());
    }
    // In the chart, the command starts beside a router that can still wait for etcd.
    assert!(address_of(&start(&closed, &dir, &dir, &["--no-check"])).starts_with("127.0.0.1:"));

    let console = start(port, &dir, &dir, &[]);
    let mut browser = TcpStream::connect(address_of(&console)).unwrap();
    browser.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(browser).unwrap().contains("<title>Fulcrum console"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn routers_accept_clients_as_configured() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("certs");
    assert!(cert_dev(&dir, &[]).status.success());
    let nameless = Tls::by(dir.join("ca.pem"));
    let named = nameless.clone().certificate(dir.join("client.pem"), dir.join("client.key"));
    for client_certificates in [ClientCertificates::None, ClientCertificates::Optional] {
        let tls = TlsConfig { client_certificates, ..config_of(&dir) };
        let options = LocalClusterOptions { tls, ..LocalClusterOptions::default() };
        let cluster = LocalCluster::start(options).await.unwrap();
        let to = |tls: &Tls| {
            let config = Config::new(cluster.router_address().to_string()).deadline(Duration::from_secs(20));
            config.tls(tls.clone()).unwrap()
        };
        let client = Client::connect(to(&nameless)).await.unwrap();
        let made = client.admin().create_keyspace("k", KeyspaceSpec::default()).await;
        assert!(made.is_ok(), "{made:?}");
        let written = client.keyspace("k").put("key", "value").await;
        assert!(written.is_ok(), "{written:?}");
        let certified = Client::connect(to(&named)).await.unwrap();
        let written = certified.keyspace("k").put("key", "other").await;
        assert!(written.is_ok(), "{client_certificates:?}: {written:?}");
        drop((client, certified));
        assert_eq!(cluster.stop().await, []);
    }
}

#[test]
fn a_client_with_tls_sends_no_plain_text() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("certs");
    assert!(cert_dev(&dir, &[]).status.success());
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap().to_string();
    let (hear, heard) = mpsc::channel();
    std::thread::spawn(move || {
        for mut caller in server.incoming().map_while(Result::ok) {
            let mut first = [0; 2];
            caller.read_exact(&mut first).unwrap();
            // Responds with an empty SETTINGS frame, like an unencrypted HTTP/2 server.
            caller.write_all(b"\0\0\0\x04\0\0\0\0\0").unwrap();
            let _ = hear.send(first);
        }
    });
    let ca = dir.join("ca.pem").display().to_string();
    let output = fulcrum(&["--router", &address, "--deadline", "1s", "--tls-ca", &ca, "get", "k", "key"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(6), "{said}");
    assert!(said.contains("does not use TLS"), "{said}");
    let all: Vec<[u8; 2]> = heard.try_iter().collect();
    assert!(!all.is_empty());
    assert!(all.iter().all(|first| *first == [22, 3]), "the client sent something other than a TLS handshake: {all:?}");
}
