//! The arguments and settings of `fulcrum-shard-node`. A flag overrides every other source of the same setting.

use clap::Parser;
use fulcrum_api::config::{ConfigError, Validate, invalid};
use fulcrum_metadata::etcd::EtcdConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::Overrides;
use fulcrum_server::process::arguments::{CommonArgs, after_help, in_section};
use fulcrum_server::telemetry::TelemetryConfig;
use fulcrum_server::tls::TlsConfig;
use fulcrum_shard_node::ShardNodeConfig;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

/// A shard-node of a cluster: stores, replicates and serves the replicas of many groups.
#[derive(Debug, Parser)]
#[command(name = "fulcrum-shard-node", version)]
#[command(after_help = after_help("fulcrum-shard-node --node 1 --data-dir /var/lib/fulcrum --etcd http://127.0.0.1:2379"))]
pub struct ShardNodeArguments {
    /// Number of this node in the cluster, 1 or more; must not change between restarts
    #[arg(long, value_name = "N")]
    pub node: Option<u64>,
    /// Data directory; rejected if it belongs to another node or cluster
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients, routers and other nodes; port 0 selects a free one [default: 127.0.0.1:7401]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Address that other processes connect to, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Failure zone of this node; the replicas of a group are placed in different zones
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Machine of this node; the replicas of a group are placed on different machines [default: the advertised host]
    #[arg(long, value_name = "NAME")]
    pub machine: Option<String>,
    /// Position among the nodes that share a settings file, from 0; selects the node number, ports and data directory
    #[arg(long, value_name = "N")]
    pub index: Option<u16>,
    /// Arguments that all processes have.
    #[command(flatten)]
    pub common: CommonArgs,
}

impl ShardNodeArguments {
    /// Converts the arguments to settings.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        self.common
            .overrides("shard_node", "shard_node.cluster_id")
            .set("shard_node.node", self.node)
            .set("shard_node.data_dir", self.data_dir.as_ref().map(|path| path.display()))
            .set("shard_node.listen", self.listen)
            .set("shard_node.advertise", self.advertise.as_ref())
            .set("shard_node.zone", self.zone.as_ref())
            .set("shard_node.machine", self.machine.as_ref())
            .set("shard_node.index", self.index)
    }
}

/// All settings of `fulcrum-shard-node`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShardNodeSettings {
    /// The node.
    pub shard_node: ShardNodeConfig,
    /// Authentication and authorization.
    pub auth: AuthConfig,
    /// Encryption of all connections except those to the metadata store.
    pub tls: TlsConfig,
    /// The metadata store.
    pub etcd: EtcdConfig,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

impl Default for ShardNodeSettings {
    fn default() -> Self {
        Self {
            // The default node number 0 is invalid, so operators must choose one. Each number must be unique in the
            // cluster.
            shard_node: ShardNodeConfig { node: 0, ..ShardNodeConfig::default() },
            auth: AuthConfig::default(),
            tls: TlsConfig::default(),
            etcd: EtcdConfig::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

impl Validate for ShardNodeSettings {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.shard_node.node == 0 {
            let reason = "missing; set a node number of 1 or more that is unique in the cluster (--node)";
            return Err(invalid("shard_node.node", reason));
        }

        self.auth.validate()?;
        self.tls.validate()?;
        in_section("shard_node", self.shard_node()?.validate())?;
        self.tls.check_etcd_endpoints(&self.etcd.endpoints)?;
        self.etcd.validate()?;
        self.telemetry.validate()
    }
}

impl ShardNodeSettings {
    /// Returns the `shard_node` section for this process's `index`, with the shared sections `tls` and `auth`.
    pub fn shard_node(&self) -> Result<ShardNodeConfig, ConfigError> {
        let mut config = ShardNodeConfig { tls: self.tls.clone(), auth: self.auth.clone(), ..self.shard_node.clone() };
        if config.index >= config.nodes_per_machine {
            let reason = format!("must be above the index of this node, which is {}", config.index);
            return Err(invalid("shard_node.nodes_per_machine", reason));
        }

        // Placement must know which nodes share a machine.
        if config.machine.is_none() {
            config.machine = if config.nodes_per_machine > 1 { Some(host_name()?) } else { advertised_host(&config) };
        }

        let reason = "cannot be applied; use lower ports, a port in advertise, and a data_dir that ends with a name";
        with_index(config).ok_or_else(|| invalid("shard_node.index", reason))
    }
}

fn host_name() -> Result<String, ConfigError> {
    fulcrum_os::machine::host_name()
        .map_err(|error| invalid("shard_node.machine", format!("cannot read the host name ({error}); set a name")))
}

/// Returns the host at which other processes reach the node. `None` on loopback, where all nodes of a trial run.
fn advertised_host(config: &ShardNodeConfig) -> Option<String> {
    let address = config.advertise.clone().unwrap_or_else(|| config.listen.to_string());
    if let Ok(address) = address.parse::<SocketAddr>() {
        let ip = address.ip().to_canonical();
        return (!ip.is_loopback()).then(|| ip.to_string());
    }

    let (name, _port) = address.rsplit_once(':')?;
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_loopback = name == "localhost" || name.ends_with(".localhost");
    (!is_loopback).then_some(name)
}

/// Gives a node its own number, ports and data directory. The first node keeps the configured ones, so that more nodes
/// can join it later. With index 2, node 1 on port 7401 in `data` becomes node 3 on port 7403 in `data-2`.
///
/// Returns `None` if a number overflows, `advertise` has no port, or `data_dir` does not end with a name.
fn with_index(mut config: ShardNodeConfig) -> Option<ShardNodeConfig> {
    let index = config.index;
    if index == 0 {
        return Some(config);
    }
    config.node = config.node.checked_add(index.into())?;

    // Shift the ports. Port 0 stays, because it selects a free one.
    let addresses = config.metrics_listen.iter_mut().chain([&mut config.listen]);
    for address in addresses.filter(|address| address.port() != 0) {
        address.set_port(address.port().checked_add(index)?);
    }
    if let Some(advertise) = &mut config.advertise {
        let (host, port) = advertise.rsplit_once(':')?;
        *advertise = format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(index)?);
    }

    let mut name = config.data_dir.file_name()?.to_owned();
    name.push(format!("-{index}"));
    config.data_dir.set_file_name(name);
    Some(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_server::config::load_from;
    use std::path::Path;

    fn node(file: &str, environment: &[(&str, &str)], flags: &[&str]) -> Result<ShardNodeSettings, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        std::fs::write(&path, file).unwrap();
        let environment = environment.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let arguments = ShardNodeArguments::parse_from([&["fulcrum-shard-node"], flags].concat());
        load_from(Some(&path), environment, &arguments.overrides()).map_err(|error| error.to_string())
    }

    #[test]
    fn every_source_can_set_every_section() {
        let file = "[shard_node]\nnode = 2\nzone = 'a'\nlimits.queued_requests = 7\n[etcd]\nprefix = '/here'\n";
        let environment = [
            ("FULCRUM__SHARD_NODE__ZONE", "b"),
            ("FULCRUM__SHARD_NODE__TIMES__HAND_OVER", "1s"),
            ("FULCRUM__ETCD__USER", "u"),
            ("FULCRUM__ETCD__PASSWORD", "p"),
        ];
        let flags = ["--zone", "c", "--etcd", "http://a:1,http://b:2", "--log-format", "json"];
        let settings = node(file, &environment, &flags).unwrap();
        assert_eq!(settings.shard_node.node, 2);
        assert_eq!(settings.shard_node.zone.as_deref(), Some("c"));
        assert_eq!(settings.shard_node.limits.queued_requests, 7);
        assert_eq!(settings.shard_node.times.hand_over.as_secs(), 1);
        assert_eq!((settings.etcd.prefix.as_str(), settings.etcd.endpoints.len()), ("/here", 2));
    }

    #[test]
    fn only_unencrypted_public_ports_need_insecure_listen() {
        let everywhere = ["--node", "1", "--listen", "0.0.0.0:1", "--advertise", "a:1"];
        let encrypted = ["--tls-cert", "c.pem", "--tls-key", "k.pem", "--tls-ca", "a.pem"];
        let listens = |flags: &[&[&str]], file: &str| node(file, &[], &flags.concat());
        assert!(listens(&[&everywhere], "").unwrap_err().contains("shard_node.listen"));
        let settings = listens(&[&everywhere, &encrypted], "").unwrap();
        assert!(settings.shard_node().unwrap().tls.is_on());
        let probed = ["--metrics-listen", "0.0.0.0:2"];
        let refused = listens(&[&everywhere, &encrypted, &probed], "").unwrap_err();
        assert!(
            refused.contains("shard_node.metrics_listen") && refused.contains("tls.metrics"),
            "the metrics port is not encrypted: {refused}"
        );
        assert!(listens(&[&everywhere, &encrypted, &probed], "[tls]\nmetrics = true").is_ok());
        assert!(listens(&[&everywhere, &encrypted, &probed, &["--insecure-listen"]], "").is_ok());
    }

    #[test]
    fn errors_name_the_full_key_of_the_setting() {
        let refused = |file: &str, flags: &[&str], words: &[&str]| {
            let message = node(file, &[], flags).unwrap_err();
            for word in words {
                assert!(message.contains(word), "the message lacks '{word}': {message}");
            }
        };
        refused("", &[], &["shard_node.node", "--node"]);
        refused("", &["--node", "1", "--listen", "0.0.0.0:1"], &["shard_node.listen", "insecure_listen"]);
        refused("", &["--node", "1", "--etcd", "https://a:1"], &["etcd.ca_file"]);
        refused("", &["--node", "1", "--tls-cert", "c.pem"], &["tls.key"]);
        refused("", &["--node", "1", "--log-format", "yaml"], &["telemetry.format"]);
        refused("[shard_node]\ncolour = 1", &["--node", "1"], &["node.toml", "colour"]);
        refused("node = 1", &[], &["node.toml", "node"]);
        let missing = ShardNodeArguments::parse_from(["x", "--config", "/no/such.toml"]);
        assert_eq!(missing.common.config.as_deref(), Some(Path::new("/no/such.toml")));
        assert!(load_from::<ShardNodeSettings>(missing.common.config.as_deref(), [], &missing.overrides()).is_err());
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        <ShardNodeArguments as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn nodes_with_one_settings_file_share_only_their_machine() {
        let file = "[shard_node]\nnode = 100\nnodes_per_machine = 3\ndata_dir = '/data/node/'\n\
                    advertise = 'a:8000'\nmetrics_listen = '127.0.0.1:9401'";
        let at = |index| node(file, &[], &["--index", index, "--machine", "m"]);
        let describe = |index| {
            let ShardNodeConfig { node, listen, advertise, metrics_listen, data_dir, .. } =
                at(index).unwrap().shard_node().unwrap();
            format!("{node} {listen} {} {} {}", advertise.unwrap(), metrics_listen.unwrap(), data_dir.display())
        };
        assert_eq!(describe("0"), "100 127.0.0.1:7401 a:8000 127.0.0.1:9401 /data/node/");
        assert_eq!(describe("2"), "102 127.0.0.1:7403 a:8002 127.0.0.1:9403 /data/node-2");
        assert!(at("3").unwrap_err().contains("nodes_per_machine"));

        let machine = |file| node(file, &[], &["--node", "1"]).ok()?.shard_node().unwrap().machine;
        assert_eq!(machine(file), host_name().ok());
    }

    #[test]
    fn the_machine_defaults_to_the_advertised_host_except_on_loopback() {
        for (flags, expected) in [
            ("--listen 10.0.0.7:7402", Some("10.0.0.7")),
            ("--listen [fd00:0::7]:0", Some("fd00::7")),
            ("--listen 0.0.0.0:7401 --advertise DB1.example.com.:7401", Some("db1.example.com")),
            ("--listen 127.0.0.1:7401 --advertise [::ffff:10.0.0.7]:7401", Some("10.0.0.7")),
            ("--listen 10.0.0.7:7401 --machine m", Some("m")),
            ("--listen 127.0.0.2:7401", None),
            ("--listen [::1]:7401", None),
            ("--listen 0.0.0.0:7401 --advertise localhost:7401", None),
        ] {
            let all: Vec<_> = ["--node", "1", "--insecure-listen"].into_iter().chain(flags.split(' ')).collect();
            assert_eq!(node("", &[], &all).unwrap().shard_node().unwrap().machine.as_deref(), expected, "{flags}");
        }
    }
}
