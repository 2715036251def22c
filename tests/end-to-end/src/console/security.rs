//! The console changes nothing, and shows only what the caller may see.

use super::support::{self, Page, TIMEOUT, get, json, send};
use fulcrum_api::secret::{INTERNAL, ROOT, Secret};
use fulcrum_api::sockets;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::auth::AuthConfig;
use fulcrum_test_support::eventually;
use tokio::io::AsyncReadExt;

const API: [&str; 4] =
    ["/api/events", "/api/keys?keyspace=open", "/api/value?keyspace=open&key=k", "/api/certificates/1"];

#[fulcrum_sim_hosts::test]
async fn a_console_without_an_extension_has_no_lab_and_accepts_only_get() {
    let cluster = support::cluster(1).await;
    let console = support::console(&cluster, |_| {}).await;
    let status = async |method: &str, path: &str| {
        let request = format!("{method} {path}");
        send(&console, &request, &["Host: localhost", "Content-Length: 0"]).await.status
    };
    for path in ["", "nodes/1", "links", "metadata", "load", "heal", "scenarios/lose-a-write", "write"] {
        for method in ["GET", "POST"] {
            assert_eq!(status(method, &format!("/lab/{path}")).await, 404, "{method} {path}");
        }
    }
    for path in API.into_iter().chain(["/"]) {
        for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
            assert_eq!(status(method, path).await, 405, "{method} {path}");
        }
    }
    for path in ["/../Cargo.toml", "/runbooks/../console.md", "/api/other"] {
        assert_eq!(status("GET", path).await, 404, "{path}");
    }
    let state = Page::of(get(&console, API[0]).await).until("a state", |_| true).await;
    assert!(state["lab"].is_null());
}

#[fulcrum_sim_hosts::test]
async fn a_console_with_a_prefix_serves_only_below_it() {
    let cluster = support::cluster(1).await;
    let console = support::console(&cluster, |options| options.prefix = "/db/a".to_owned()).await;
    for (path, status) in [("/db/a/", 200), ("/db/a/main.js", 200), ("/", 404), ("/db/amain.js", 404), (API[0], 404)] {
        assert_eq!(get(&console, path).await.status, status, "{path}");
    }
    let redirect = get(&console, "/db/a").await;
    assert_eq!((redirect.status, redirect.header("location")), (302, "/db/a/"));
    let events = get(&console, "/db/a/api/events").await;
    assert_eq!(events.header("x-accel-buffering"), "no");
    Page::of(events).until("a state", |_| true).await;
}

#[fulcrum_sim_hosts::test]
async fn other_hosts_and_sites_are_rejected_and_every_response_has_the_policy() {
    let cluster = support::cluster(1).await;
    let console = support::console(&cluster, |options| options.hosts = vec!["db.example.com".to_owned()]).await;
    let other_site = ["Host: localhost", "Sec-Fetch-Site: cross-site"];
    let cases: [(&str, &[&str], u16); 8] = [
        ("/", &["Host: db.example.com:7480"], 200),
        ("/runbooks/process-down", &["Host: 127.0.0.1"], 200),
        ("/api/events", &["Host: localhost", "Sec-Fetch-Site: same-origin"], 200),
        ("/", &other_site, 200),
        ("/api/events", &other_site, 403),
        ("/", &["Host: attacker.example"], 421),
        ("/api/events", &["Host: attacker.example:7480"], 421),
        ("/api/events", &[], 421),
    ];
    let policy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src \
                  'self'; img-src 'self' data:; frame-ancestors 'none'";
    for (path, headers, status) in cases {
        let response = send(&console, &format!("GET {path}"), headers).await;
        assert_eq!(response.status, status, "{path} {headers:?}");
        assert_eq!(response.header("content-security-policy"), policy);
        assert_eq!(response.header("x-content-type-options"), "nosniff");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_console_can_hide_keys_and_values() {
    let cluster = support::cluster(1).await;
    let console = support::console(&cluster, |options| options.values = false).await;
    for path in &API[1..3] {
        assert_eq!(json(get(&console, path).await).await["error"]["code"], "VALUES_HIDDEN");
    }
    let state = Page::of(get(&console, API[0]).await).until("a state", |_| true).await;
    assert_eq!(state["cluster"]["values"], false);
}

/// Starts a cluster that requires tokens. Returns it with the root token.
async fn cluster_with_tokens(folder: &std::path::Path) -> (LocalCluster, String) {
    let [(root_file, root), (internal_file, _)] = [ROOT, INTERNAL].map(|id| {
        let (path, text) = (folder.join(id), Secret::random().unwrap().to_text(id));
        std::fs::write(&path, &text).unwrap();
        (path, text)
    });
    let options = LocalClusterOptions {
        nodes: 1,
        auth: AuthConfig {
            required: true,
            root_token_file: Some(root_file),
            internal_secret_file: Some(internal_file),
        },
        ..LocalClusterOptions::default()
    };
    (LocalCluster::start(options).await.unwrap(), root)
}

#[fulcrum_sim_hosts::test]
async fn data_needs_a_token_and_a_token_sees_only_its_keyspaces_until_it_is_revoked() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, root) = cluster_with_tokens(folder.path()).await;
    let client = support::client(&cluster, Some(&root)).await;
    for name in ["open", "secret"] {
        support::keyspace(&cluster, &client, name, "sync").await;
    }
    let token = async |name: &str, right: &str| {
        let rights = [right.parse().unwrap()];
        client.admin().create_token(name, &rights, None).await.unwrap().text
    };
    let (reader, writer) = (token("reader", "open:read").await, token("writer", "open:write").await);
    let console = support::console(&cluster, |_| {}).await;
    let with = async |token: &str, path: &str| {
        let authorization = format!("Authorization: Bearer {token}");
        send(&console, &format!("GET {path}"), &["Host: localhost", &authorization]).await
    };

    assert_eq!(get(&console, "/").await.status, 200);
    let wrong = Secret::random().unwrap().to_text(ROOT);
    for path in API {
        assert_eq!(get(&console, path).await.status, 401, "{path}");
        assert_eq!(with(&wrong, path).await.status, 401, "{path}");
        assert_eq!(with(&writer, path).await.status, 403, "{path}");
        eventually!(path, with(&reader, path).await.status == 200);
    }
    for path in ["/api/keys?keyspace=secret", "/api/value?keyspace=secret&key=k"] {
        assert_eq!(with(&reader, path).await.status, 403, "{path}");
    }

    let mut all = Page::of(with(&root, API[0]).await);
    let all = all.until("a state", |_| true).await.to_string();
    let mut page = Page::of(with(&reader, API[0]).await);
    let own = page.until("a state", |_| true).await.to_string();
    assert!(all.contains("\"secret\"") && own.contains("\"open\""));
    assert!(!own.contains("secret"), "{own}");

    client.admin().revoke_token("reader").await.unwrap();
    assert!(!page.remaining_text().await.contains("secret"));
    assert_eq!(with(&reader, API[0]).await.status, 401);
}

#[fulcrum_sim_hosts::test]
async fn at_the_limit_a_new_connection_replaces_the_oldest_unauthenticated_one() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, root) = cluster_with_tokens(folder.path()).await;
    let console = support::console(&cluster, |_| {}).await;
    let authorization = format!("Authorization: Bearer {root}");
    let open_page = async || Page::of(send(&console, "GET /api/events", &["Host: localhost", &authorization]).await);
    let mut oldest = open_page().await;

    // The console closes a silent connection after 10 s. The test repeats until it is faster than that.
    eventually!("an eviction", {
        let began = tokio::time::Instant::now();
        let mut silent = Vec::new();
        for _ in 0..256 {
            silent.push(sockets::connect(console.address()).await.unwrap());
        }
        open_page().await;
        let closed = tokio::time::timeout(TIMEOUT, silent[0].read(&mut [0])).await;
        matches!(closed, Ok(Ok(0))) && began.elapsed().as_secs() < 9
    });

    let client = support::client(&cluster, Some(&root)).await;
    support::keyspace(&cluster, &client, "later", "sync").await;
    let is_current = |state: &serde_json::Value| state["keyspaces"][0]["name"] == "later";
    oldest.until("the oldest page still gets events", is_current).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_console_that_hides_values_lists_no_lost_entries() {
    let mut cluster = support::cluster(3).await;
    let client = support::client(&cluster, None).await;
    support::keyspace(&cluster, &client, "feed", "async").await;
    let (admin, feed) = (client.admin(), client.keyspace("feed"));
    let group_in_sync = async || {
        let group = admin.status(None).await.ok()?.groups.pop()?;
        (group.in_sync.len() == 3).then_some((group.id, group.primary.map(fulcrum_types::NodeId)?))
    };
    // On a slow machine, the lease can end before the write arrives. The test then repeats the failover.
    let began = tokio::time::Instant::now();
    let group = loop {
        assert!(began.elapsed() < 2 * TIMEOUT, "no write was lost");
        let (group, primary) = eventually!("all replicas are in sync", group_in_sync().await);
        cluster.silence_node(primary);
        let written = feed.put("secret", "v").await;
        cluster.crash_node(primary).await;
        cluster.heal_network();
        eventually!("a new primary", feed.put("k", "w").await.ok());
        cluster.restart_node(primary).await.unwrap();
        if written.is_ok_and(|written| written.receipt.replica == primary) {
            break group;
        }
    };

    let path = format!("/api/certificates/{group}");
    let lists_key = async |console| get(console, &path).await.text().await.unwrap().contains("secret");
    let shown = support::console(&cluster, |_| {}).await;
    let hidden = support::console(&cluster, |options| options.values = false).await;
    eventually!("the lost key", lists_key(&shown).await);
    assert_eq!(json(get(&hidden, &path).await).await["total"], 0);
}
