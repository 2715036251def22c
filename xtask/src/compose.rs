//! `cargo xtask compose`: runs and tests `deploy/compose.yaml` on machines that cannot pull its images.
//!
//! `images` builds replacement images from packages ([`images`]). `deploy/compose.local.yaml` uses them. `up` starts
//! all services and waits until they are healthy, `test` tests them ([`mod@test`]), `down` stops them. The command uses
//! docker with its compose plugin, or docker-compose 1.29. `.ci/run` does not run this command.
//!
//! Grafana is not started, because Debian has no package of it.

mod images;
mod test;
mod traced;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;
use fulcrum_test_support::wait::until;

use crate::image::{docker, ensure_docker, succeeds_silently};
use crate::process::{self, succeeds};
use crate::workspace::root;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask image --binaries target/release   first build the image of Fulcrum
  cargo xtask compose up     start etcd, 3 shard-nodes, 2 routers, a coordinator and Prometheus
  cargo xtask compose test   use both routers, check metrics and traces, restart all services
  cargo xtask compose down   stop all services. Add --volumes to remove their data

Needs docker with its compose plugin, or docker-compose. The images of etcd and Prometheus are built
from Debian's packages below target/deploy. The trace collector's image is built from a Python
wheel, which needs python3 with pip. The ports are those of deploy/compose.yaml, on loopback.
Grafana is not started, because Debian has no package of it.";

const PROJECT: &str = "fulcrum";
/// Time limit for the services to become healthy. It is long enough for a busy machine.
const HEALTHY_WITHIN: Duration = Duration::from_secs(180);
const FILES: [&str; 2] = ["deploy/compose.yaml", "deploy/compose.local.yaml"];
const IMAGE: &str = concat!("fulcrum:", env!("CARGO_PKG_VERSION"));
const COLLECTOR: &str = "otel-collector";

#[derive(Args)]
pub(crate) struct ComposeArgs {
    #[command(subcommand)]
    command: ComposeCommand,
}

#[derive(Subcommand)]
enum ComposeCommand {
    /// Build the replacement images
    Images,
    /// Start all services and wait until they are healthy
    Up,
    /// Start and use all services, restart each one, and check that no data is lost
    Test,
    /// Stop all services. Data stays
    Down {
        /// Also remove the data
        #[arg(long)]
        volumes: bool,
    },
}

/// `cargo xtask compose ...`
pub(crate) fn run(args: &ComposeArgs) -> Result<u8> {
    ensure_docker()?;
    match args.command {
        ComposeCommand::Images => images::ensure().map(|_| 0),
        ComposeCommand::Up => up(&Compose::find()?).map(|_| 0),
        ComposeCommand::Test => {
            let compose = Compose::find()?;
            let services = up(&compose)?;
            test::run(&compose, &services)
        }
        ComposeCommand::Down { volumes } => {
            let words: &[&str] = if volumes { &["down", "--volumes"] } else { &["down"] };
            Compose::find()?.run(words).map(|()| 0)
        }
    }
}

/// The command for compose: `docker compose` or `docker-compose`.
struct Compose(Vec<&'static str>);

impl Compose {
    fn find() -> Result<Self> {
        if succeeds_silently(&["compose", "version"])? {
            return Ok(Self(vec!["docker", "compose"]));
        }
        match on_path("docker-compose") {
            Some(_) => Ok(Self(vec!["docker-compose"])),
            None => bail!("compose is missing: install the compose plugin of docker, or docker-compose 1.29 or newer"),
        }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(self.0[0]);
        command.current_dir(root()).args(&self.0[1..]).args(["--project-name", PROJECT]);
        FILES.iter().for_each(|file| {
            command.args(["--file", file]);
        });
        command.args(words);
        command
    }

    fn run(&self, words: &[&str]) -> Result<()> {
        succeeds(&mut self.command(words))
    }

    /// The health of the containers by service, such as `healthy`. A container without a health check reports its state
    /// instead, such as `running`.
    fn health(&self) -> Result<BTreeMap<String, String>> {
        let label = format!("label=com.docker.compose.project={PROJECT}");
        let ids = process::output_of(&mut docker(&["ps", "--all", "--quiet", "--filter", &label]))?;
        let ids = String::from_utf8_lossy(&ids).into_owned();
        let shown = "{{index .Config.Labels \"com.docker.compose.service\"}} \
                     {{if .State.Health}}{{.State.Health.Status}}{{else}}{{.State.Status}}{{end}}";
        let mut inspect = docker(&["inspect", "--format", shown]);
        inspect.args(ids.lines());
        let said = if ids.is_empty() { Vec::new() } else { process::output_of(inspect.stderr(Stdio::inherit()))? };
        let said = String::from_utf8_lossy(&said).into_owned();
        let pairs = said.lines().filter_map(|line| line.split_once(' '));
        Ok(pairs.map(|(service, state)| (service.to_owned(), state.to_owned())).collect())
    }

    /// Waits until all services are healthy. A service without a health check only needs to be running.
    fn until_healthy(&self, services: &[String]) -> Result<()> {
        let mut last = String::new();
        let healthy = until(HEALTHY_WITHIN, || match self.health() {
            Ok(health) => {
                last = unhealthy(services, &health).join(", ");
                last.is_empty().then_some(())
            }
            Err(error) => {
                last = format!("{error:#}");
                None
            }
        });
        healthy.with_context(|| format!("not healthy after {} s: {last}", HEALTHY_WITHIN.as_secs()))
    }
}

fn unhealthy(services: &[String], health: &BTreeMap<String, String>) -> Vec<String> {
    let state = |service: &String| health.get(service).map_or("missing", String::as_str).to_owned();
    let all = services.iter().map(|service| (service, state(service)));
    let is_well = |service: &str, state: &str| match service {
        COLLECTOR => state == "running",
        _ => state == "healthy",
    };
    all.filter(|(service, state)| !is_well(service, state))
        .map(|(service, state)| format!("{service} is {state}"))
        .collect()
}

/// Starts all services whose image is available, and returns their names.
fn up(compose: &Compose) -> Result<Vec<String>> {
    if !succeeds_silently(&["image", "inspect", IMAGE])? {
        bail!("the image {IMAGE} is missing: build it with `cargo xtask image --binaries target/release`");
    }
    let missing = images::ensure()?;
    let listed = process::output_of(&mut compose.command(&["config", "--services"]))?;
    let listed = String::from_utf8_lossy(&listed).into_owned();
    let services: Vec<String> = listed
        .lines()
        .filter(|service| *service != "grafana" && !missing.contains(service))
        .map(str::to_owned)
        .collect();
    let mut words = vec!["up", "--detach"];
    words.extend(services.iter().map(String::as_str));
    compose.run(&words)?;
    compose.until_healthy(&services)?;
    println!("healthy: {}", services.join(", "));
    println!("grafana was not started: Debian has no package for it");
    println!("routers at 127.0.0.1:7400 and 127.0.0.1:7410, Prometheus at http://127.0.0.1:9090");
    Ok(services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_unhealthy_and_missing_services() {
        let services = ["etcd", "router-1", COLLECTOR].map(str::to_owned);
        let health = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        let well = health(&[("etcd", "healthy"), ("router-1", "healthy"), (COLLECTOR, "running")]);
        assert!(unhealthy(&services, &well).is_empty());
        let ill = health(&[("etcd", "running"), ("router-1", "starting")]);
        assert_eq!(
            unhealthy(&services, &ill),
            ["etcd is running", "router-1 is starting", "otel-collector is missing"]
        );
    }

    #[test]
    fn compose_files_exist_and_use_the_replacement_images() {
        let local = std::fs::read_to_string(root().join(FILES[1])).unwrap();
        assert!(root().join(FILES[0]).is_file());
        for image in images::names() {
            assert!(local.contains(&format!("image: {image}\n")), "{image}");
        }
    }
}
