//! Arguments of `fulcrum setup`.

use anyhow::{Context, bail};
use clap::{Args, Subcommand, ValueEnum, value_parser};
use fulcrum_api::tls::check_server_name;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The folder of the certificate authorities. No machine can have this name.
pub(crate) const AUTHORITY: &str = "authority";
/// The folder of the client. No machine can have this name.
pub(crate) const CLIENT: &str = "client";
/// Maximum length of a host or zone. It is that of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// Subcommands of `fulcrum setup`.
#[derive(Debug, Subcommand)]
pub enum SetupCommand {
    /// Write a folder for each machine of a new cluster, and for a client
    #[command(after_help = "Example:\n  fulcrum setup create cluster db1=a db2=b db3=c")]
    Create(SetupMachinesArgs),
    /// Write the folders of additional machines
    #[command(after_help = "Example:\n  fulcrum setup add cluster db4=a")]
    Add(SetupMachinesArgs),
    /// Replace the certificates in all folders
    #[command(after_help = "Example:\n  fulcrum setup renew cluster")]
    Renew(SetupArgs),
    /// Maintain the Secrets of a Helm release, in its pod RELEASE-setup
    #[command(subcommand, after_help = "Example:\n  fulcrum setup kubernetes renew --release fulcrum --now")]
    Kubernetes(KubernetesCommand),
}

/// Subcommands of `fulcrum setup kubernetes`.
#[derive(Debug, Subcommand)]
pub enum KubernetesCommand {
    /// Write the certificates that are missing, or older than 30 days
    #[command(after_help = "Example:\n  fulcrum setup kubernetes renew --release fulcrum --now")]
    Renew(KubernetesRenewArgs),
    /// Decide how far the release is closed, and let its pods start
    #[command(after_help = "Example:\n  fulcrum setup kubernetes stage --release fulcrum --variables {}")]
    Stage(KubernetesStageArgs),
}

/// The release of `fulcrum setup kubernetes`.
#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// Common prefix of the names of the release's objects
    #[arg(long = "release", env = "SETUP_RELEASE")]
    pub name: String,
}

/// Arguments of `fulcrum setup kubernetes renew`.
#[derive(Debug, Args)]
pub struct KubernetesRenewArgs {
    /// The release.
    #[command(flatten)]
    pub release: ReleaseArgs,
    /// Renew all certificates, whatever their age
    #[arg(long)]
    pub now: bool,
    /// DNS names of the services. Without any, services and clients get no certificates
    #[arg(long, env = "SETUP_SERVICE_NAMES", value_name = "NAMES", value_delimiter = ',')]
    pub service_names: Vec<String>,
    /// DNS names of etcd's members. Without any, etcd gets no certificate
    #[arg(long, env = "SETUP_ETCD_NAMES", value_name = "NAMES", value_delimiter = ',')]
    pub etcd_names: Vec<String>,
}

/// Arguments of `fulcrum setup kubernetes stage`.
#[derive(Debug, Args)]
pub struct KubernetesStageArgs {
    /// The release.
    #[command(flatten)]
    pub release: ReleaseArgs,
    /// The operator's choice [default: closed for a new release, accept for an open one, else the current stage]
    #[arg(long, env = "SETUP_STAGE")]
    pub stage: Option<Stage>,
    /// The environment variables of the pods in each stage, as JSON
    #[arg(long, env = "SETUP_VARIABLES", value_name = "JSON")]
    pub variables: String,
    /// Volume claims whose age shows that the release is not new
    #[arg(long, env = "SETUP_CLAIMS", value_name = "NAMES", value_delimiter = ',')]
    pub claims: Vec<String>,
    /// Unencrypted client URL of the release's own etcd
    #[arg(long, env = "SETUP_ETCD_URL", value_name = "URL")]
    pub etcd_url: Option<String>,
}

/// A step from an open release to a closed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Ports accept plain text and TLS, and processes connect in plain text
    Accept,
    /// Ports accept both, and processes connect with TLS
    Connect,
    /// Ports accept only TLS
    Closed,
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Arguments of the subcommands of `fulcrum setup` that write folders.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Directory for the folders
    pub dir: PathBuf,
    /// Validity of the certificates in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = value_parser!(u64).range(1..=3650))]
    pub days: u64,
}

/// Arguments of `fulcrum setup create` and `fulcrum setup add`.
#[derive(Debug, Args)]
pub struct SetupMachinesArgs {
    /// The directory, and the validity of the certificates.
    #[command(flatten)]
    pub setup: SetupArgs,
    /// DNS name or IPv4 address of each machine, and its zone
    #[arg(required = true, value_name = "HOST=ZONE")]
    pub machines: Vec<Machine>,
    /// Number of shard-nodes on each of these machines, such as 12 for 16 cores. Their install.sh recommends a number
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=48))]
    pub nodes_per_machine: u16,
}

/// A machine, written `HOST=ZONE` on the command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// DNS name or IPv4 address. It also names the machine's folder.
    pub(crate) host: String,
    pub(crate) zone: String,
}

impl FromStr for Machine {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (host, zone) = text.split_once('=').context("write HOST=ZONE, for example db1.example.com=a")?;
        let host = host.trim_end_matches('.').to_ascii_lowercase();

        if !is_plain_name(&host) || check_server_name("host", Some(&host)).is_err() {
            bail!("the host must be a DNS name or an IPv4 address, without a port");
        }
        if host == AUTHORITY || host == CLIENT {
            bail!("another folder is named '{host}'; use the machine's full DNS name or its address");
        }
        if !is_plain_name(zone) {
            bail!("the zone must have 1 to {NAME_BYTES_MAX} letters, digits, '.', '-' or '_'");
        }
        Ok(Self { host, zone: zone.to_owned() })
    }
}

/// Whether a name needs no escaping in settings and shell scripts.
fn is_plain_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}
