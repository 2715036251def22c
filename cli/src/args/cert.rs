//! Arguments of `fulcrum cert`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Subcommands of `fulcrum cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create an authority and certificates for development and tests
    #[command(after_help = "Example:\n  fulcrum cert dev --dir ./certs --host db1.example.com")]
    Dev(CertDevArgs),
}

/// Arguments of `fulcrum cert dev`.
#[derive(Debug, Args)]
pub struct CertDevArgs {
    /// Directory for the files, created if missing
    #[arg(long, default_value = "fulcrum-certs", value_name = "DIR")]
    pub dir: PathBuf,
    /// Additional DNS name or IP address of the processes, besides localhost (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub host: Vec<String>,
    /// Validity of the certificates in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=3650))]
    pub days: u64,
    /// Overwrite existing certificates
    #[arg(long)]
    pub force: bool,
}
