//! Tests access tokens with real processes and a real etcd. The tests run operator commands, stop etcd, and check that
//! no secret appears in stores or logs.

use crate::processes::support::{TIMEOUT, World, announced};
use fulcrum_api::secret::{INTERNAL, ROOT, Secret};
use fulcrum_client::{Client, Config, RequestError, Token};
use fulcrum_metadata::Metadata;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Leaks the path as a string, because settings need `'static` strings.
fn kept(path: &Path) -> &'static str {
    Box::leak(path.display().to_string().into_boxed_str())
}

pub struct Tokens {
    pub world: World,
    pub root: String,
    internal: String,
}

impl Tokens {
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.world.folder().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Runs the command line with the token of a file, or without a token.
    pub fn fulcrum(&self, token: Option<&Path>, arguments: &[&str]) -> Output {
        let mut command: Command = self.world.command(arguments);
        command.env_remove("FULCRUM_TOKEN").env_remove("FULCRUM_TOKEN_FILE");
        if let Some(path) = token {
            command.env("FULCRUM_TOKEN_FILE", path);
        }
        command.output().unwrap()
    }

    pub fn ok(&self, token: &Path, arguments: &[&str]) -> Value {
        let output = self.fulcrum(Some(token), arguments);
        let logs = self.world.logs();
        assert!(output.status.success(), "{arguments:?}: {output:?}\n{logs}");
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    /// Returns the error code of a command that must fail.
    pub fn refused(&self, token: Option<&Path>, arguments: &[&str]) -> String {
        let output = self.fulcrum(token, arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {output:?}");
        let error: Value = serde_json::from_slice(&output.stderr).unwrap();
        error["error"]["code"].as_str().unwrap().to_owned()
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_cluster_with_required_tokens_rejects_calls_without_rights() {
    let world = World::new();
    let mut tokens = started(world).await;
    let root = tokens.file("root", &tokens.root);
    let app = an_operator_creates_tokens(&tokens, &root).await;
    only_the_log_gives_the_reason_for_a_rejected_token(&tokens, &app).await;
    a_stand_alone_coordinator_requires_tokens(&tokens, &app).await;
    a_router_without_the_internal_secret_is_rejected(&tokens).await;
    tokens_stay_valid_while_etcd_is_down(&mut tokens, &app).await;
    a_revocation_reaches_all_processes(&tokens, &root, &app).await;
    no_secret_is_logged_or_stored(&tokens, &app).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_router_that_starts_first_does_not_trust_a_restored_etcd() {
    let mut tokens = started(World::new()).await;
    let root = tokens.file("root", &tokens.root);
    let app = an_operator_creates_tokens(&tokens, &root).await;
    let snapshot = tokens.world.etcd.save_snapshot("snapshot");
    tokens.ok(&root, &["--deadline", "20s", "token", "revoke", "app"]);
    tokens.world.cluster.kill_all();
    tokens.world.etcd.restore(&snapshot);
    tokens.world.start_router();
    tokens.world.wait_for_router();

    let create = ["token", "create", "second", "--right", "*:admin"];
    for token in [&app, &root] {
        let output = tokens.fulcrum(Some(token), &create);
        assert!(String::from_utf8_lossy(&output.stderr).contains("have vouched"), "{output:?}");
    }
    tokens.ok(&root, &["placement", "set", "--rebuild-after", "10s"]);

    (1..=3).for_each(|node| tokens.world.restart_node(node));
    eventually!("the router knows that the token is revoked", {
        let output = tokens.fulcrum(Some(&app), &["keyspace", "list"]);
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("UNAUTHENTICATED")
    });
}

pub async fn started(mut world: World) -> Tokens {
    let [root, internal] = [ROOT, INTERNAL].map(|id| Secret::random().unwrap().to_text(id));
    let hash = fulcrum_api::secret::parse(&root).unwrap().1.hash().to_hex();
    let (root_file, internal_file) = (world.folder().join("root-hash"), world.folder().join("internal"));
    std::fs::write(&root_file, format!("sha256:{hash}\n")).unwrap();
    std::fs::write(&internal_file, &internal).unwrap();
    let auth = [
        ("FULCRUM__AUTH__REQUIRED", "true"),
        ("FULCRUM__AUTH__INTERNAL_SECRET_FILE", kept(&internal_file)),
        ("FULCRUM__AUTH__ROOT_TOKEN_FILE", kept(&root_file)),
    ];
    world.settings.extend(auth);
    world.gate_settings.extend(auth);
    world.gate_settings.push(("FULCRUM__AUDIT__FILE", kept(&world.folder().join("audit"))));
    // `World::start` sends no token.
    world.start_router();
    (0..3).for_each(|_| world.add_node());
    world.wait_for_router();
    Tokens { world, root, internal }
}

async fn an_operator_creates_tokens(tokens: &Tokens, root: &Path) -> PathBuf {
    eventually!("the cluster map has three nodes", {
        let nodes = tokens.ok(root, &["status"])["nodes"].as_array().map(Vec::len);
        nodes == Some(3)
    });
    tokens.ok(root, &["keyspace", "create", "orders", "--groups", "1"]);
    tokens.ok(root, &["--deadline", "20s", "put", "orders", "k", "1"]);
    let make = ["token", "create", "app", "--right", "orders:read", "--right", "orders:write", "--expires", "90d"];
    let made = tokens.ok(root, &make);
    assert_eq!(made["rights"], serde_json::json!(["orders:read", "orders:write"]));
    let app = tokens.file("app", made["text"].as_str().unwrap());
    tokens.ok(&app, &["--deadline", "20s", "put", "orders", "k", "2"]);
    tokens.ok(&app, &["txn", "run", "-e", "if orders k = 2", "-e", "put orders l 1"]);
    assert_eq!(tokens.refused(Some(&app), &["token", "list"]), "PERMISSION_DENIED");
    assert_eq!(tokens.refused(Some(&app), &["get", "users", "k"]), "PERMISSION_DENIED");
    let listed = tokens.ok(root, &["token", "list"]);
    assert_eq!((&listed[0]["name"], &listed[0]["text"]), (&"app".into(), &Value::Null));
    eventually!("all nodes are ready", tokens.world.all_ready());
    app
}

async fn only_the_log_gives_the_reason_for_a_rejected_token(tokens: &Tokens, app: &Path) {
    assert_eq!(tokens.refused(None, &["get", "orders", "k"]), "UNAUTHENTICATED");
    let id = std::fs::read_to_string(app).unwrap().split('_').nth(1).unwrap().to_owned();
    let wrong = tokens.file("wrong", &Secret::random().unwrap().to_text(&id));
    assert_eq!(tokens.refused(Some(&wrong), &["put", "orders", "k", "3"]), "UNAUTHENTICATED");
    let log = tokens.world.router().log();
    for reason in ["no authorization header", "wrong secret for the token"] {
        assert!(log.contains(reason), "{reason}: {log}");
    }
    assert!(log.contains(&id), "the log lacks the id of the token");
    assert!(log.contains("'users:read'"), "the log lacks the missing right: {log}");
    let audit = std::fs::read_to_string(tokens.world.folder().join("audit")).unwrap();
    let lines: Vec<Value> = audit.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |name: &str, verb: &str, phase: &str| {
        let mine = |line: &&Value| line["name"] == name && line["verb"] == verb && line["phase"] == phase;
        assert!(lines.iter().any(|line| mine(&line)), "the audit log lacks {name} {verb} {phase}: {audit}");
    };
    has("root", "keyspace.create", "begin");
    has("root", "token.create", "end");
    has("app", "token.list", "refused");
    assert!(log.contains("fulcrum::audit") && log.contains("token.create"), "the log lacks the audit entry");
}

async fn a_stand_alone_coordinator_requires_tokens(tokens: &Tokens, app: &Path) {
    let coordinator = tokens.world.coordinator();
    let address = format!("http://{}", announced(&coordinator, "address"));
    let list = || fulcrum_api::wire::v1::ListInDoubtRequest::default();
    let mut rpc = fulcrum_api::wire::v1::transactions_client::TransactionsClient::connect(address).await.unwrap();
    let refused = rpc.list_in_doubt(list()).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    let mut request = tonic::Request::new(list());
    let shown = format!("Bearer {}", std::fs::read_to_string(app).unwrap());
    request.metadata_mut().insert("authorization", shown.parse().unwrap());
    let listed = rpc.list_in_doubt(request).await.unwrap().into_inner();
    assert!(listed.silent_groups.is_empty(), "a group rejected the coordinator");
    coordinator.signal(Signal::TERM);
}

async fn a_router_without_the_internal_secret_is_rejected(tokens: &Tokens) {
    let mut other = tokens.world.other_router();
    let address = announced(&other, "address");
    let client = Client::connect(Config::new(address)).await.unwrap();
    let asked = client.keyspace("orders").get("k").await;
    assert!(asked.is_err(), "nodes answered a router without the internal secret: {asked:?}");
    eventually!("a node logs the rejected router", {
        let mut nodes = tokens.world.nodes();
        nodes.any(|node| {
            node.log().contains("compare auth.internal_secret_file") || node.log().contains("no authorization header")
        })
    });
    other.kill();
}

async fn tokens_stay_valid_while_etcd_is_down(tokens: &mut Tokens, app: &Path) {
    tokens.world.etcd.stop();
    tokens.ok(app, &["put", "orders", "k", "4"]);
    assert_eq!(tokens.ok(app, &["get", "orders", "k"])["value"], "4");
    assert_eq!(tokens.refused(None, &["get", "orders", "k"]), "UNAUTHENTICATED");
    tokens.world.etcd.start_again();
}

async fn a_revocation_reaches_all_processes(tokens: &Tokens, root: &Path, app: &Path) {
    let token = Token::from_file(app).unwrap();
    let at_node = Config::new(tokens.world.node_address(1)).token(token).deadline(TIMEOUT);
    assert!(Client::connect(at_node.clone()).await.is_ok());
    let whole = std::fs::read_to_string(app).unwrap();
    eventually!(
        "the token is revoked after etcd has restarted",
        tokens.fulcrum(Some(root), &["--deadline", "20s", "token", "revoke", &whole]).status.success()
    );
    assert_eq!(tokens.refused(Some(app), &["get", "orders", "k"]), "UNAUTHENTICATED");
    // The node must also reject the token, once its watch on the metadata store delivers the revocation.
    let error = eventually!("the node rejects the revoked token", Client::connect(at_node.clone()).await.err());
    assert_eq!(error.request_error(), Some(&RequestError::Unauthenticated));
}

async fn no_secret_is_logged_or_stored(tokens: &Tokens, app: &Path) {
    let app = std::fs::read_to_string(app).unwrap();
    let secrets = [&app, &tokens.root, &tokens.internal].map(|text| text.rsplit('_').next().unwrap().to_owned());
    let logs = tokens.world.logs();
    let audit = std::fs::read_to_string(tokens.world.folder().join("audit")).unwrap();
    let stored = tokens.world.metadata().list("/fulcrum/").await.unwrap();
    assert!(!stored.entries.is_empty());
    for secret in &secrets {
        assert!(!logs.contains(secret) && !audit.contains(secret));
        for entry in &stored.entries {
            assert!(!String::from_utf8_lossy(&entry.value).contains(secret), "{}", entry.key);
        }
    }
}
