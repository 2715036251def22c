//! `cargo xtask interop`: tests a real cluster with third-party gRPC clients.
//!
//! The clients are `grpcio` and `grpclib` for Python, `@grpc/grpc-js` for Node, and `buf curl`, which learns the API by
//! reflection. Their tests are in `tests/interop`. This module installs the tools ([`tools`]), starts the clusters, and
//! prints a table of the results ([`results`]). It also runs the code of the guides in `docs/guides/clients`
//! ([`guides`]) and checks the protocol buffers ([`protos`]).
//!
//! `.ci/run` runs this command if its tools are installed.

mod guides;
mod protos;
mod results;
mod secured;
mod tools;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use fulcrum_test_support::cluster::Role;

use crate::cluster::plan::CLUSTER;
use crate::cluster::{Cluster, UpArgs};
use crate::etcd::{self, Etcd};
use crate::process;
use crate::report::Report;
use crate::workspace::root;
use results::Results;
use secured::Secured;
use tools::{Tool, Tools};

const BASE_PORT: u16 = 17_600;
/// Exit code if a tool is missing.
const MISSING: u8 = 3;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask interop                 run everything: all clients, the protocol buffers, the guides
  cargo xtask interop python node     run only these parts
  cargo xtask interop --programs DIR  use programs that are already built

Needs python3 (3.10 or newer) for the parts python, grpclib and guides, and Node.js (20 or newer)
with npm for the parts node, buf, protos and guides. pip and npm install packages only into
target/interop. If etcd is missing, apt-get downloads it.

Exit codes: 0 success, 1 a check failed, 3 a tool is missing or its packages cannot be installed.";

#[derive(Args)]
pub(crate) struct InteropArgs {
    /// The parts to run [default: all]
    #[arg(value_enum, value_name = "WHAT")]
    what: Vec<Part>,
    /// Use a release build
    #[arg(long)]
    release: bool,
    /// Use the programs in this folder instead of building them
    #[arg(long, conflicts_with = "release", value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Port of the first router. The other processes use ports up to 200 above it
    #[arg(long, default_value_t = BASE_PORT, value_parser = clap::value_parser!(u16).range(1024..=60_000), value_name = "PORT")]
    base_port: u16,
    /// The git revision for the compatibility check of the protocol buffers [default: the latest tag, or the merge base
    /// with main]
    #[arg(long, value_name = "REVISION")]
    against: Option<String>,
}

/// A part of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// grpcio for Python: all features
    Python,
    /// grpc-js for Node: all features
    Node,
    /// buf curl, which learns the API by reflection
    Buf,
    /// grpclib for Python: most features, with another HTTP/2 implementation
    Grpclib,
    /// Style of the protocol buffers, and their compatibility with an earlier revision
    Protos,
    /// The code of the guides in docs/guides/clients
    Guides,
}

impl Part {
    /// Whether the part is a client. Each client has a column in the table of results.
    fn is_client(self) -> bool {
        !matches!(self, Part::Protos | Part::Guides)
    }

    fn name(self) -> &'static str {
        match self {
            Part::Python => "python",
            Part::Node => "node",
            Part::Buf => "buf",
            Part::Grpclib => "grpclib",
            Part::Protos => "protos",
            Part::Guides => "guides",
        }
    }

    fn needs(self) -> &'static [Tool] {
        match self {
            Part::Python | Part::Grpclib => &[Tool::Python],
            Part::Node | Part::Buf | Part::Protos => &[Tool::Node],
            Part::Guides => &[Tool::Python, Tool::Node],
        }
    }
}

/// `cargo xtask interop ...`
///
/// # Errors
/// A folder cannot be written, or a cluster cannot be started.
pub(crate) fn run(args: &InteropArgs) -> Result<u8> {
    let parts: Vec<Part> = Part::value_variants()
        .iter()
        .copied()
        .filter(|part| args.what.is_empty() || args.what.contains(part))
        .collect();
    // All parts except the check of the protocol buffers need a cluster, and the cluster needs etcd.
    if parts.iter().any(|part| *part != Part::Protos)
        && let Etcd::LeftOut(reason) = etcd::ensure(root())?
    {
        eprintln!("error: etcd is missing: {reason}");
        return Ok(MISSING);
    }
    let folder = root().join("target/interop");
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let tools = match Tools::ensure(&folder, |tool| parts.iter().any(|part| part.needs().contains(&tool)))? {
        Ok(tools) => tools,
        Err(missing) => {
            eprintln!("error: {missing}");
            return Ok(MISSING);
        }
    };
    let mut report = Report::new("interop");
    if parts.contains(&Part::Protos) {
        protos::check(&mut report, &tools, args.against.as_deref())?;
    }
    let mut results = Results::default();
    if parts.iter().any(|part| *part != Part::Protos) {
        let up = UpArgs {
            routers: Some(2),
            base_port: Some(args.base_port),
            release: args.release,
            programs: args.programs.clone(),
            ..UpArgs::default()
        };
        let cluster = Cluster::start(folder.join("cluster"), up)?;
        let secured = Secured::start(folder.join("secured"), &cluster)?;
        let stage = Stage { secured, cluster, folder, tools };
        for part in parts.iter().copied().filter(|part| part.is_client()) {
            report.step(part.name(), || stage.client(part, &mut results))?;
        }
        if parts.contains(&Part::Guides) {
            guides::run(&mut report, &stage)?;
        }
    }
    if !results.is_empty() {
        println!("\n{}", results.table());
    }
    Ok(report.finish())
}

/// The environment of the clients.
struct Stage {
    /// This field comes first, so that the secured cluster stops before the cluster that provides its etcd.
    secured: Secured,
    cluster: Cluster,
    folder: PathBuf,
    tools: Tools,
}

impl Stage {
    /// Runs the tests of a client and adds their results to the table.
    fn client(&self, part: Part, results: &mut Results) -> Result<u8> {
        let results_file = self.folder.join(format!("{}.tsv", part.name()));
        let tests = root().join("tests/interop");
        let mut command = match part {
            Part::Node => self.tools.node_tests(&tests.join("node"), &results_file)?,
            Part::Buf => self.tools.node_tests(&tests.join("buf"), &results_file)?,
            Part::Grpclib => self.tools.pytest(&tests.join("python"), &["test_grpclib.py"]),
            _ => self.tools.pytest(&tests.join("python"), &["--ignore=test_grpclib.py"]),
        };
        self.describe(&mut command);
        command.env("FULCRUM_RESULTS", &results_file);
        // Removes the results of an earlier run.
        std::fs::write(&results_file, "").with_context(|| format!("cannot write {}", results_file.display()))?;
        let code = process::run(&mut command)?;
        let text = std::fs::read_to_string(&results_file)
            .with_context(|| format!("cannot read {}", results_file.display()))?;
        results.add(part.name(), &text)?;
        Ok(code)
    }

    /// Sets the environment variables that describe the clusters to a client.
    fn describe(&self, command: &mut Command) {
        let routers = addresses(&self.cluster, Role::Router);
        self.secured.describe(command);
        command
            .env("FULCRUM_ROUTER", routers.first().map_or("", String::as_str))
            .env("FULCRUM_ROUTERS", routers.join(","))
            .env("FULCRUM_NODES", addresses(&self.cluster, Role::Node).join(","))
            .env("FULCRUM_ETCD_URL", self.cluster.ledger.plan.etcd_url())
            .env("FULCRUM_CLUSTER_ID", CLUSTER)
            .env("FULCRUM_ROUTER_PROGRAM", self.cluster.programs.join(Role::Router.program()))
            .env("FULCRUM_PROTOS", root().join("common/proto"))
            .env("FULCRUM_STUBS", self.folder.join("stubs"));
    }
}

fn addresses(cluster: &Cluster, role: Role) -> Vec<String> {
    let members = cluster.ledger.started.iter().filter(|one| one.role == role);
    members.map(|one| one.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_needs_a_tool() {
        for part in Part::value_variants() {
            assert!(!part.needs().is_empty(), "{part:?}");
        }
        assert!(!Part::Guides.is_client() && Part::Buf.is_client());
    }
}
