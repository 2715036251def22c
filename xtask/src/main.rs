//! `cargo xtask`: commands that test, check, fix and measure the workspace.
//!
//! The commands need only the Rust toolchain, unless their help says otherwise. A change is ready when `test` and
//! `verify` pass. Neither changes a source file. If a child process fails, the command exits with the child's exit code
//! ([`process`]).
//!
//! Reading order: [`tasks`] implements the most common commands, [`report`] prints their steps, [`dependencies`] and
//! [`tidy`] contain the checks of the repository.

mod tasks;
mod test;
mod upgrade;

mod code_size;
mod compatibility;
mod dependencies;
mod generate;
mod lint;
mod mutants;
mod sim_cluster;
mod site;
mod tidy;

mod bench;
mod chaos;
mod clients;
mod cluster;
mod compose;
mod console;
mod dashboards;
mod dataset;
mod debian_fetch;
mod deploy;
mod etcd;
mod go;
mod image;
mod k8s;
mod npm;
mod packages;
mod process;
mod python;
mod release;
mod report;
mod tools;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

/// Automation for the Fulcrum workspace.
#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    after_help = "A change is ready when `cargo xtask test` and `cargo xtask verify` pass. `.ci/run` runs most of both.\n\
                  It also runs `lint`, `site`, `k8s test`, `deploy check` and `clients` if their tools are available.\n\
                  Exits with the code of the first failed step, or 130 after Ctrl-C."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run `cargo test`, the slow tests, those with etcd, and 1,500 seeds of the simulation
    #[command(after_help = "Installs cargo-nextest into target/tools. If etcd is missing, apt-get downloads it into\n\
                            target/etcd. Set FULCRUM_ETCD to the path of another etcd.")]
    Test(test::TestArgs),
    /// Run the planted bugs and the long searches in a copy of the workspace, and then `upgrade`
    Nightly(test::NightlyArgs),
    /// Test the upgrade from the previous release, and its client packages against today's servers
    #[command(after_help = upgrade::HELP)]
    Upgrade(upgrade::UpgradeArgs),
    /// Check format, clippy, rustdoc, generated code, compatibility, code size, dependencies, links, planted bugs and tidiness. Changes no file
    #[command(after_help = "`cargo xtask fix` fixes format and some clippy warnings.")]
    Verify,
    /// Compare formats, protocol buffers, flags, settings and other names with every release. Needs Git and Node.js
    Compatibility,
    /// Run the linters and type checkers of the languages other than Rust
    #[command(after_help = lint::HELP)]
    Lint,
    /// Fail if the compiled code of a crate has grown by a tenth since its record
    CodeSize(code_size::CodeSizeArgs),
    /// Check licences, banned crates, layers and pure crates (deny.toml, xtask/deny)
    Dependencies,
    /// Check the links and anchors in the documents, offline
    Links,
    /// Build the documents as a site with search, in target/site/book
    Site,
    /// Check the Rust dependencies for known vulnerabilities. Needs access to GitHub
    #[command(after_help = "deny.toml has the exceptions. Further flags go to `cargo deny check`.")]
    Audit(PassThrough),
    /// Check the workflows in .github. Needs actionlint
    Workflows,
    /// Format the sources and apply the fixes that clippy suggests
    Fix,
    /// Generate the Rust code and the descriptors of the protocol buffers
    Generate,
    /// Run the deterministic simulation, or replay one seed
    #[command(after_help = "Examples:\n  \
        cargo xtask sim --seeds 10000             10,000 seeds\n  \
        cargo xtask sim --seed 42                 replay one seed. Each seed always gives the same trace hash\n  \
        cargo xtask sim --seeds 500 --start 2000  seeds 2000 to 2499\n  \
        cargo xtask sim --all-kinds --seeds 100   every kind of run, and one table of what occurred\n  \
        cargo xtask sim --kind transactions       one kind. --seed replays one of its seeds\n  \
        cargo xtask sim --with zones,drains       every seed has these features\n  \
        cargo xtask sim -- --help                 all flags")]
    Sim(PassThrough),
    /// Simulate whole clusters, with their routers and clients
    SimCluster(sim_cluster::SimClusterArgs),
    /// Check what each replication mode promises, and show what it does not promise
    #[command(after_help = "Examples:\n  \
        cargo xtask conformance                         the matrix of modes and properties, with 200 seeds\n  \
        cargo xtask conformance --mode raft --seeds 1000  one mode\n  \
        cargo xtask conformance --scenario old-value    play and print one scenario\n  \
        cargo xtask conformance -o json                 the matrix as JSON\n  \
        cargo xtask conformance -- --help               all flags")]
    Conformance(PassThrough),
    /// Activate each planted bug and check that the simulation finds it
    #[command(after_help = "`cargo xtask mutants -- --help` lists all flags.\n\
                            `cargo xtask mutants --plant` only writes the copy with the bugs, and prints its path.")]
    Mutants(PassThrough),
    /// Run the benchmarks in a release build. Results are ratios within one run
    #[command(after_help = "Examples:\n  \
        cargo xtask bench                              compare Fulcrum with etcd and Redis\n  \
        cargo xtask bench --short                      the same with 100,000 keys and 1 round\n  \
        cargo xtask bench --peers none --work get      only Fulcrum, and only gets\n  \
        cargo xtask bench --only packages              one caller in Python, TypeScript and Go, beside the peers\n  \
        cargo xtask bench --install                    only install these callers, into target/bench\n  \
        cargo xtask bench --only growth --enforce      fill one node, and fail if a bound is missed\n  \
        cargo xtask bench -- --help                    all flags")]
    Bench(PassThrough),
    /// Count instructions, allocations, messages and fsyncs per operation, and fail after a rise of 2 %. Needs valgrind
    #[command(after_help = "Examples:\n  \
        cargo xtask cost            compare with tests/bench/cost.json, and write profiles to target/cost\n  \
        cargo xtask cost --update   record the costs in that file")]
    Cost(PassThrough),
    /// Inject faults into a cluster of real processes, and check the histories of its clients
    #[command(after_help = "Examples:\n  \
        cargo xtask chaos --list                                 list all scenarios\n  \
        cargo xtask chaos --scenario kill-primary --runs 20      20 runs with new seeds\n  \
        cargo xtask chaos -- --help                              all flags and exit codes")]
    Chaos(PassThrough),
    /// Start and test deploy/compose.yaml. Needs docker
    #[command(after_help = compose::HELP)]
    Compose,
    /// Test the web console and the lab in a headless browser
    #[command(after_help = console::HELP)]
    Console(console::ConsoleArgs),
    /// Check the Grafana dashboards against a real cluster
    #[command(after_help = "Example:\n  \
        cargo xtask dashboards check   start a cluster, add load, kill a node, and check every panel")]
    Dashboards(dashboards::DashboardsArgs),
    /// Check the Helm chart, k8s/ and the alert rules, or write the files that are generated from the chart
    #[command(after_help = deploy::HELP)]
    Deploy(deploy::DeployArgs),
    /// Build the container image
    #[command(after_help = image::HELP)]
    Image(image::ImageArgs),
    /// Make an archive and a Debian package of the programs
    #[command(after_help = packages::HELP)]
    Package(packages::PackageArgs),
    /// Check a tag, build the files of a release, or publish them
    #[command(after_help = release::HELP)]
    Release(release::ReleaseArgs),
    /// Build and test the client packages, the examples and the tutorial
    #[command(after_help = clients::HELP)]
    Clients(clients::ClientsArgs),
    /// Test the Helm chart on a Kubernetes cluster on this machine
    #[command(after_help = k8s::HELP)]
    K8s(k8s::K8sArgs),
    /// Rebuild lab/data/unicode/characters.tsv.gz from UnicodeData.txt
    Dataset(DatasetArgs),
}

#[derive(Args)]
struct PassThrough {
    /// Flags for the program
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

#[derive(Args)]
struct DatasetArgs {
    /// Input: UnicodeData.txt of the Unicode Character Database
    #[arg(value_name = "UnicodeData.txt")]
    table: PathBuf,
    /// Output [default: lab/data/unicode/characters.tsv.gz of the workspace]
    #[arg(long)]
    output: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = process::forward_signals().and_then(|()| dispatch(cli.command));
    match outcome {
        Ok(code) => ExitCode::from(process::interrupted().unwrap_or(code)),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(process::interrupted().unwrap_or(1))
        }
    }
}

fn dispatch(command: Command) -> anyhow::Result<u8> {
    match command {
        Command::Test(args) => test::run(&args),
        Command::Verify => tasks::verify(),
        Command::Compatibility => compatibility::check(),
        Command::Lint => lint::run(),
        Command::Nightly(args) => test::nightly(&args),
        Command::Upgrade(args) => upgrade::run(&args),
        Command::CodeSize(args) => code_size::run(&args),
        Command::Dependencies => dependencies::check(),
        Command::Links => site::check_links(),
        Command::Site => site::build(),
        Command::Audit(args) => dependencies::audit(&args.flags),
        Command::Workflows => tasks::workflows(),
        Command::Generate => generate::write(),
        Command::Fix => tasks::fix(),
        Command::Sim(args) => tasks::simulate("sim", &args.flags),
        Command::SimCluster(args) => sim_cluster::run(&args),
        Command::Conformance(args) => tasks::simulate("conformance", &args.flags),
        Command::Mutants(args) => tasks::mutants(&args.flags),
        Command::Bench(args) => bench::run(&args.flags),
        Command::Cost(args) => bench::cost(&args.flags),
        Command::Chaos(args) => chaos::run(&args.flags),
        Command::Compose => compose::run(),
        Command::Console(args) => console::run(&args),
        Command::Dashboards(args) => dashboards::run(&args),
        Command::Deploy(args) => deploy::run(&args),
        Command::Image(args) => image::run(&args),
        Command::Package(args) => packages::run(&args),
        Command::Release(args) => release::run(&args),
        Command::Clients(args) => clients::run(&args),
        Command::K8s(args) => k8s::run(&args),
        Command::Dataset(args) => dataset::rebuild(&args.table, args.output.as_deref()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};
    use fulcrum_test_support::workflows;

    #[test]
    fn the_command_line_definition_is_valid() {
        super::Cli::command().debug_assert();
    }

    #[test]
    fn the_workflows_call_only_commands_that_exist() {
        for arguments in workflows::calls("cargo xtask") {
            let call = std::iter::once("xtask").chain(arguments.iter().map(String::as_str));
            super::Cli::try_parse_from(call).unwrap_or_else(|error| panic!("{arguments:?}: {error}"));
        }
    }
}
