//! Arguments of `fulcrum console`.

use clap::Args;

/// Arguments of `fulcrum console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Host of the router that serves the console
    pub host: String,
    /// Port of the console at that router
    #[arg(long, default_value_t = 7480)]
    pub port: u16,
    /// Port on 127.0.0.1 for the browser. Every user of this machine can connect to it
    #[arg(long, value_name = "PORT", default_value_t = 7481)]
    pub listen_port: u16,
    /// Start even if the console cannot be reached yet
    #[arg(long)]
    pub no_check: bool,
}
