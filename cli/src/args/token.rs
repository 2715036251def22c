//! Arguments of `fulcrum token`.

use super::positive;
use clap::{Args, Subcommand, ValueEnum};
use fulcrum_client::Grant;
use std::time::Duration;

/// Subcommands of `fulcrum token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token. The token is printed only once
    #[command(after_help = "Example:\n  fulcrum token create app --right orders:read --expires 90d")]
    Create(TokenCreateArgs),
    /// List all tokens with their rights, but without their secrets
    #[command(after_help = "Example:\n  fulcrum token list")]
    List,
    /// Replace all rights of a token
    #[command(after_help = "Example:\n  fulcrum token rights app --right orders:read --right orders:write")]
    Rights {
        /// Name or id of the token, or the whole token
        token: String,
        /// Right in one keyspace or in all: orders:read, orders:write, '*:admin' (may be repeated)
        #[arg(long = "right", required = true, value_name = "KEYSPACE:RIGHT")]
        rights: Vec<Grant>,
    },
    /// Revoke a token immediately
    #[command(after_help = "Example:\n  fulcrum token revoke app")]
    Revoke {
        /// Name or id of the token, or the whole token
        token: String,
    },
    /// Generate the root token or the internal secret. Needs no cluster
    #[command(after_help = "Example:\n  fulcrum token generate root")]
    Generate {
        /// Secret to create. Use `root` for auth.root_token_file and `internal` for auth.internal_secret_file
        #[arg(value_name = "SECRET", hide_possible_values = true)]
        what: SecretKind,
    },
}

/// Arguments of `fulcrum token create`.
#[derive(Debug, Args)]
pub struct TokenCreateArgs {
    /// Unique name of the token
    pub name: String,
    /// Right in one keyspace or in all: orders:read, orders:write, '*:admin' (may be repeated)
    #[arg(long = "right", required = true, value_name = "KEYSPACE:RIGHT")]
    pub rights: Vec<Grant>,
    /// How long the token is valid, for example 12h or 90d [default: forever]
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub expires: Option<Duration>,
}

/// A secret that services read from a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SecretKind {
    /// The root token, for auth.root_token_file
    Root,
    /// The secret with which services authenticate to each other, for auth.internal_secret_file
    Internal,
}
