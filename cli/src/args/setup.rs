//! Arguments of `fulcrum setup`.

use anyhow::{Context, bail};
use clap::{Args, Subcommand, value_parser};
use fulcrum_api::tls::check_server_name;
use serde::{Deserialize, Serialize};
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
}

/// Arguments of all subcommands of `fulcrum setup`.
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
