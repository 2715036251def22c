//! Tests the services of `deploy/compose.yaml`.
//!
//! 1. Write through one router and read through the other. Run transactions through both. The client is `fulcrum` from
//!    the image.
//! 2. Check that Prometheus scrapes all targets, evaluates all rules, and has data for the recording rules.
//! 3. Restart each service, then stop and start all of them. After each restart, read everything that was written.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::wait::until;
use serde_json::Value;

use super::{IMAGE, compose, up};
use crate::dashboards::prometheus::Prometheus;
use crate::image::docker;
use crate::process::{self, succeeds};
use crate::workspace::root;

const ROUTERS: [&str; 2] = ["127.0.0.1:7400", "127.0.0.1:7410"];
const PROMETHEUS: &str = "127.0.0.1:9090";
const KEYSPACE: &str = "compose-test";
const COPY: &str = "fulcrum-compose-copy";
/// Number of targets in `deploy/prometheus/compose.yml`.
const TARGETS: usize = 7;
/// How long to wait for Prometheus to have data. Rates need several scrapes, and the rules are evaluated after those
/// scrapes.
const SEEN_WITHIN: Duration = Duration::from_secs(120);
/// Recording rules without data in this test, because the cluster has no problem.
const NEED_NOT_HAVE_DATA: [&str; 6] = [
    "cluster:fulcrum_restarting",
    "group:fulcrum_outage_reason",
    "incident:fulcrum_outage_reason",
    "incident:fulcrum_problem",
    "kind:fulcrum_problem",
    "problem:fulcrum_incident",
];
/// Deadline of each client command. It is longer than a restart.
const DEADLINE: &str = "30s";

/// Runs the test. The services keep running afterwards.
pub(super) fn run<'a>(services: impl Iterator<Item = &'a str>) -> Result<u8> {
    let user = User::take_from_image()?;
    user.begin()?;
    for (number, router) in ROUTERS.iter().enumerate() {
        user.transfer(router, number)?;
    }
    user.finds_everything()?;
    println!("passed: put, get and transactions through {}", ROUTERS.join(" and "));
    let prometheus = Prometheus::at(PROMETHEUS);
    watched(&prometheus, &user)?;
    if prometheus.check_rules()? != 0 {
        bail!("Prometheus has no rules, or cannot evaluate some of them");
    }
    for service in services {
        succeeds(&mut compose(&["restart", service]))?;
        up()?;
        user.finds_everything().with_context(|| format!("the check after a restart of {service} failed"))?;
        println!("passed: all data is there after a restart of {service}");
    }
    succeeds(&mut compose(&["down"]))?;
    up()?;
    user.finds_everything().context("the check after a restart of all services failed")?;
    println!("passed: all data is there after a restart of all services");
    user.fulcrum(ROUTERS[0], &["keyspace", "drop", KEYSPACE, "--yes"])?;
    println!("all checks passed. The services keep running: stop them with `docker compose down`");
    Ok(0)
}

/// Waits until Prometheus scrapes all targets and has data for the recording rules.
fn watched(prometheus: &Prometheus, user: &User) -> Result<()> {
    let mut last = String::new();
    let seen = until(SEEN_WITHIN, || {
        // Keep sending requests while waiting. Otherwise all rates in Prometheus would fall to 0.
        let asked = user.finds_everything().and_then(|()| look(prometheus));
        match asked {
            Ok(missing) if missing.is_empty() => Some(()),
            Ok(missing) => {
                last = missing.join(", ");
                None
            }
            Err(error) => {
                last = format!("{error:#}");
                None
            }
        }
    });
    seen.with_context(|| format!("missing in Prometheus after {} s: {last}", SEEN_WITHIN.as_secs()))?;
    println!("passed: Prometheus scrapes {TARGETS} targets and has data for the recording rules");
    Ok(())
}

fn look(prometheus: &Prometheus) -> Result<Vec<String>> {
    let targets = prometheus.call("/api/v1/targets", &[("state", "active")])?;
    let mut missing = not_up(&targets);
    let rules = prometheus.call("/api/v1/rules", &[("type", "record")])?;
    let recorded = recorded(&rules);
    if recorded.is_empty() {
        missing.push("recording rules".to_owned());
    }
    for name in recorded.iter().filter(|name| !NEED_NOT_HAVE_DATA.contains(&name.as_str())) {
        if prometheus.sum(name)?.is_none() {
            missing.push(name.clone());
        }
    }
    Ok(missing)
}

/// Lists the targets that are missing or down.
fn not_up(targets: &Value) -> Vec<String> {
    let targets = targets["activeTargets"].as_array().cloned().unwrap_or_default();
    let mut missing: Vec<String> = targets
        .iter()
        .filter(|target| target["health"] != "up")
        .map(|target| format!("{} ({})", target["scrapeUrl"], target["lastError"]))
        .collect();
    if targets.len() != TARGETS {
        missing.push(format!("{} of {TARGETS} targets", targets.len()));
    }
    missing
}

/// The names of recording rules.
fn recorded(rules: &Value) -> Vec<String> {
    let groups = rules["groups"].as_array().into_iter().flatten();
    let rules = groups.filter_map(|group| group["rules"].as_array()).flatten();
    rules.filter_map(|rule| rule["name"].as_str()).map(str::to_owned).collect()
}

/// Runs the `fulcrum` command line client on this machine.
struct User {
    program: PathBuf,
}

impl User {
    /// Copies the `fulcrum` client from the image, so that the client has the same version as the services.
    fn take_from_image() -> Result<Self> {
        let folder = root().join("target/deploy/compose");
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let program = folder.join("fulcrum");
        // An interrupted run may have left the container behind.
        crate::image::succeeds_silently(&["rm", "--force", COPY])?;
        process::output_of(&mut docker(&["create", "--name", COPY, IMAGE]))?;
        let copied = succeeds(docker(&["cp", &format!("{COPY}:/usr/local/bin/fulcrum")]).arg(&program));
        process::output_of(&mut docker(&["rm", COPY]))?;
        copied.map(|()| Self { program })
    }

    fn fulcrum(&self, router: &str, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.program);
        command.args(["--router", router, "--deadline", DEADLINE]).args(words);
        let said =
            process::output_of(&mut command).with_context(|| format!("`fulcrum` failed with the router {router}"))?;
        Ok(String::from_utf8_lossy(&said).trim().to_owned())
    }

    /// Creates an empty keyspace and writes one key through each router.
    fn begin(&self) -> Result<()> {
        let listed = self.fulcrum(ROUTERS[0], &["keyspace", "list", "-o", "json"])?;
        if listed.contains(&format!("\"{KEYSPACE}\"")) {
            self.fulcrum(ROUTERS[0], &["keyspace", "drop", KEYSPACE, "--yes"])?;
        }
        self.fulcrum(ROUTERS[0], &["keyspace", "create", KEYSPACE, "--mode", "sync"])?;
        for (number, router) in ROUTERS.iter().enumerate() {
            self.fulcrum(router, &["put", KEYSPACE, &format!("key/{number}"), &format!("value {number}")])?;
        }
        Ok(())
    }

    /// Runs a transaction that writes two keys. The transaction has a condition, which is expected to hold.
    fn transfer(&self, router: &str, number: usize) -> Result<()> {
        let script = [
            format!("if {KEYSPACE} key/{number} = 'value {number}'"),
            format!("put {KEYSPACE} moved/{number} 'by {number}'"),
            format!("put {KEYSPACE} log/{number} done"),
        ];
        let mut words = vec!["txn", "run"];
        for line in &script {
            words.extend(["-e", line]);
        }
        self.fulcrum(router, &words).map(drop)
    }

    /// Reads all written keys through each router, and compares their values.
    fn finds_everything(&self) -> Result<()> {
        for router in ROUTERS {
            for number in 0..ROUTERS.len() {
                for (key, value) in [
                    (format!("key/{number}"), format!("value {number}")),
                    (format!("moved/{number}"), format!("by {number}")),
                    (format!("log/{number}"), "done".to_owned()),
                ] {
                    let found = self.fulcrum(router, &["get", KEYSPACE, &key, "--level", "linearizable"])?;
                    if found != value {
                        bail!("{key} is '{found}' through {router}, expected '{value}'");
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn lists_targets_that_are_down_or_missing() {
        let up = json!({"health": "up"});
        assert!(not_up(&json!({"activeTargets": vec![up.clone(); TARGETS]})).is_empty());
        let down = json!({"health": "down", "scrapeUrl": "http://etcd:2381/metrics", "lastError": "refused"});
        let said = not_up(&json!({"activeTargets": [up, down]}));
        assert_eq!(said, ["\"http://etcd:2381/metrics\" (\"refused\")", "2 of 7 targets"]);
    }

    #[test]
    fn the_rules_without_data_exist() {
        let committed = std::fs::read_to_string(root().join("deploy/prometheus/rules/alerts.yml")).unwrap();
        for name in NEED_NOT_HAVE_DATA {
            assert!(committed.contains(&format!("record: {name}\n")), "{name}");
        }
        let rules = json!({"groups": [{"rules": [{"name": "a:b:c"}]}, {"rules": []}]});
        assert_eq!(recorded(&rules), ["a:b:c"]);
    }
}
