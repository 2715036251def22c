//! Runs a Prometheus that scrapes the cluster, and queries it.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::cluster::{Cluster, Member};
use fulcrum_test_support::http;
use fulcrum_test_support::wait::until;
use serde_json::{Value, json};

use crate::process::Background;
use crate::workspace::{remove_folder, root};

const CONFIGURATION: &str = "deploy/prometheus";
/// The scrape and evaluation interval during the check. It overrides the checked-in configuration, so that a short
/// check collects enough samples.
const INTERVAL: &str = "1s";
const REPLACED_INTERVALS: [&str; 3] = ["scrape_interval", "scrape_timeout", "evaluation_interval"];
const READY_WITHIN: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const CLUSTER: &str = "check";

pub(crate) struct Prometheus {
    address: String,
    /// The Prometheus process, if this command started it. Dropping the value stops the process.
    _process: Option<Background>,
}

impl Prometheus {
    /// Starts Prometheus and waits until it is ready. Prometheus scrapes all members of `cluster`.
    pub(super) fn start(program: &Path, folder: &Path, address: &str, cluster: &Cluster) -> Result<Self> {
        prepare(folder, cluster)
            .with_context(|| format!("cannot write the configuration into {}", folder.display()))?;
        let log = File::create(folder.join("log")).context("cannot create the log")?;
        let mut command = Command::new(program);
        command
            .current_dir(folder)
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=data")
            .arg(format!("--web.listen-address={address}"))
            .arg("--log.level=warn")
            .stdout(log.try_clone()?)
            .stderr(log);
        let mut process = Background::start(&mut command)?;
        let mut ended = false;
        let is_ready = || {
            ended = !matches!(process.ended(), Ok(None));
            let response = http::get(address, "/-/ready", RESPONSE_TIMEOUT);
            (ended || response.is_ok_and(|response| response.status == 200)).then_some(())
        };
        let settled = until(READY_WITHIN, is_ready);
        if ended || settled.is_none() {
            bail!("Prometheus did not become ready at {address}; see {}", folder.join("log").display());
        }
        println!("Prometheus at http://{address}");
        Ok(Self { address: address.to_owned(), _process: Some(process) })
    }

    /// Uses a Prometheus that is already running.
    pub(crate) fn at(address: &str) -> Self {
        Self { address: address.to_owned(), _process: None }
    }

    /// Calls the HTTP API and returns the data of the response.
    pub(crate) fn call(&self, path: &str, query: &[(&str, &str)]) -> Result<Value> {
        let path = with_query(path, query);
        let response = http::get(&self.address, &path, RESPONSE_TIMEOUT).context("cannot call Prometheus")?;
        let json: Value = serde_json::from_str(&response.body).context("cannot parse the response of Prometheus")?;
        if response.status == 200 {
            Ok(json["data"].clone())
        } else {
            bail!("Prometheus: {}", json["error"].as_str().unwrap_or("unknown error"))
        }
    }

    /// The current time by the clock of Prometheus.
    pub(super) fn now(&self) -> Result<f64> {
        let data = self.call("/api/v1/query", &[("query", "time()")])?;
        data["result"][0].as_f64().context("Prometheus returned no time")
    }

    /// The current sum of a metric over all series. `None` if no series exists.
    pub(crate) fn sum(&self, metric: &str) -> Result<Option<f64>> {
        let data = self.call("/api/v1/query", &[("query", &format!("sum({metric})"))])?;
        Ok(data["result"][0]["value"][1].as_str().and_then(|value| value.parse().ok()))
    }

    /// Fails if a rule could not be evaluated, or if there are no rules.
    pub(crate) fn check_rules(&self) -> Result<u8> {
        let data = self.call("/api/v1/rules", &[])?;
        let groups = data["groups"].as_array().cloned().unwrap_or_default();
        let rules: Vec<&Value> = groups.iter().filter_map(|group| group["rules"].as_array()).flatten().collect();
        let failed: Vec<&&Value> = rules.iter().filter(|rule| rule["health"] != "ok").collect();
        for rule in &failed {
            println!("{}: {} {}", rule["name"], rule["health"], rule["lastError"]);
        }
        println!("{} rules, {} failed", rules.len(), failed.len());
        Ok(u8::from(rules.is_empty() || !failed.is_empty()))
    }
}

/// Writes the checked-in Prometheus configuration with shorter intervals, and lists the cluster's processes as targets.
fn prepare(folder: &Path, cluster: &Cluster) -> Result<()> {
    remove_folder(folder)?;
    for needed in ["rules", "targets"] {
        std::fs::create_dir_all(folder.join(needed))?;
    }
    let committed = root().join(CONFIGURATION);
    for entry in std::fs::read_dir(committed.join("rules"))? {
        let entry = entry?;
        std::fs::copy(entry.path(), folder.join("rules").join(entry.file_name()))?;
    }
    let configuration = std::fs::read_to_string(committed.join("prometheus.yml"))?;
    std::fs::write(folder.join("prometheus.yml"), with_short_intervals(&configuration))?;
    std::fs::write(folder.join("targets/cluster.json"), targets(cluster).to_string())?;
    Ok(())
}

fn with_short_intervals(configuration: &str) -> String {
    let line = |line: &str| match REPLACED_INTERVALS.iter().find(|key| line.trim_start().starts_with(*key)) {
        Some(key) => format!("  {key}: {INTERVAL}\n"),
        None => format!("{line}\n"),
    };
    configuration.lines().map(line).collect()
}

fn targets(cluster: &Cluster) -> Value {
    let target = |member| {
        let service = match member {
            Member::Etcd => "metadata",
            Member::Node(_) => "shard-node",
            Member::Router(_) => "router",
            Member::Coordinator => "coordinator",
        };
        json!({"targets": [cluster.config(member).metrics()], "labels": {"cluster": CLUSTER, "service": service}})
    };
    cluster.members().into_iter().map(target).collect()
}

/// Appends a query to a path. Encodes all characters of the values that have a meaning in a URL.
fn with_query(path: &str, query: &[(&str, &str)]) -> String {
    let encode = |byte: u8| match byte {
        b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'.' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    let pair = |(name, value): &(&str, &str)| format!("{name}={}", value.bytes().map(encode).collect::<String>());
    format!("{path}?{}", query.iter().map(pair).collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_a_query() {
        assert_eq!(
            with_query("/api", &[("query", "a{b=\"c\"} + 1"), ("time", "1.5")]),
            "/api?query=a%7Bb%3D%22c%22%7D%20%2B%201&time=1.5"
        );
    }

    #[test]
    fn changes_only_the_intervals_of_the_committed_configuration() {
        let committed = std::fs::read_to_string(root().join(CONFIGURATION).join("prometheus.yml")).unwrap();
        let written = with_short_intervals(&committed);
        let lines = written.lines().zip(committed.lines());
        let changed: Vec<&str> = lines.filter(|(new, old)| new != old).map(|(new, _)| new).collect();
        assert_eq!(changed, ["  scrape_interval: 1s", "  scrape_timeout: 1s", "  evaluation_interval: 1s"]);
    }
}
