//! `cargo xtask compose`: starts `deploy/compose.yaml` with docker, and tests its services ([`mod@test`]).
//!
//! `.ci/run` does not run this command.

mod test;

use std::process::Command;

use anyhow::{Result, bail};

use crate::image::{docker, ensure_docker, succeeds_silently};
use crate::process::{self, succeeds};
use crate::workspace::root;

pub(crate) const HELP: &str = "\
Example:
  cargo xtask image && cargo xtask compose   use both routers, check the metrics, restart all services

Needs docker with its compose plugin, and the ports of deploy/compose.yaml on loopback. The services
keep running afterwards: stop them with `docker compose -f deploy/compose.yaml down`.";

const IMAGE: &str = concat!("fulcrum:", env!("CARGO_PKG_VERSION"));

/// `cargo xtask compose`
pub(crate) fn run() -> Result<u8> {
    ensure_docker()?;
    if !succeeds_silently(&["image", "inspect", IMAGE])? {
        bail!("the image {IMAGE} is missing: build it with `cargo xtask image`");
    }
    up()?;
    let services = process::output_of(&mut compose(&["config", "--services"]))?;
    test::run(String::from_utf8_lossy(&services).lines())
}

fn compose(words: &[&str]) -> Command {
    let mut command = docker(&["compose", "--file", "deploy/compose.yaml"]);
    command.current_dir(root()).args(words);
    command
}

/// Starts all services that do not run, and waits until all are healthy.
fn up() -> Result<()> {
    succeeds(&mut compose(&["up", "--detach", "--wait", "--wait-timeout", "180"]))
}
