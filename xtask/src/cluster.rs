//! `cargo xtask cluster`: runs a cluster of processes on this machine.
//!
//! The cluster consists of etcd, shard-nodes, routers and a coordinator. The processes keep running after the command
//! exits. `up` starts the missing ones, `status` shows all of them, `down` stops them. Logs, data and the ledger (the
//! list of started processes) are in `target/cluster`. `down` signals a process only if its id and start time
//! match the ledger.
//!
//! Reading order: [`plan`] defines the processes and their ports, [`ledger`] records the started ones.
//!
//! The cluster uses no encryption.

mod ledger;
mod plan;
mod running;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use fulcrum_test_support::cluster::{Launcher, Role};
use fulcrum_test_support::process::Signal;
use fulcrum_test_support::wait::until;

use crate::etcd;
use crate::workspace::{self, remove_folder, root};
pub(crate) use ledger::Ledger;
pub(crate) use ledger::Started;
use plan::{CLUSTER, Member, Plan};
pub(crate) use running::Cluster;

/// Time limit for a shutdown. A stopping node hands over its groups, finishes requests in flight and syncs its disk.
const STOPPED_WITHIN: Duration = Duration::from_secs(20);

#[derive(Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
    /// Folder for logs, data and the list of started processes [default: target/cluster of the workspace]
    #[arg(long, global = true, value_name = "DIR")]
    folder: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Start all processes that are not running
    Up(UpArgs),
    /// Stop all processes. Data and logs stay
    Down,
    /// Show the state and the addresses of each process
    Status,
}

#[derive(Args, Clone, Default)]
pub(crate) struct UpArgs {
    /// Number of shard-nodes [default: 3, or that of the running cluster]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(plan::MAX_NODES)), value_name = "N")]
    pub(crate) nodes: Option<u16>,
    /// Number of routers [default: 1, or that of the running cluster]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(plan::MAX_ROUTERS)), value_name = "N")]
    pub(crate) routers: Option<u16>,
    /// Port of the first router. The other processes use ports up to 200 above it [default: 7400, the default of
    /// `fulcrum`]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..=60_000), value_name = "PORT")]
    pub(crate) base_port: Option<u16>,
    /// Keep the data of the last cluster. By default, a new cluster starts empty
    #[arg(long)]
    pub(crate) keep_data: bool,
    /// Use a release build
    #[arg(long)]
    pub(crate) release: bool,
    /// Use the programs in this folder instead of building them
    #[arg(long, conflicts_with = "release", value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
}

/// `cargo xtask cluster ...`
///
/// # Errors
/// A process could not be started or stopped.
pub(crate) fn run(args: &ClusterArgs) -> Result<u8> {
    let folder = args.folder.clone().unwrap_or_else(|| root().join("target/cluster"));
    match &args.command {
        Command::Up(args) => {
            let (ledger, programs) = up(&folder, args)?;
            println!("\n{}", summary(&ledger, &programs));
            Ok(0)
        }
        Command::Down => down(&folder),
        Command::Status => status(&folder),
    }
}

/// Starts the missing processes. Returns the ledger and the folder of the programs.
///
/// # Errors
/// A process did not start or did not become ready. The error names its log.
pub(crate) fn up(folder: &Path, args: &UpArgs) -> Result<(Ledger, PathBuf)> {
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let folder = &folder.canonicalize()?;
    let mut ledger = Ledger::load(folder)?;
    let plan = chosen(args, &ledger)?;
    let programs = programs(args)?;
    let etcd = etcd::required(root())?;
    if !ledger.any_running() {
        begin(folder, args.keep_data)?;
        (ledger.plan, ledger.started) = (plan, Vec::new());
    }
    let launcher = Launcher { programs, etcd: plan.etcd_url(), cluster: CLUSTER.to_owned() };
    let data = folder.join("data");
    for member in plan.members() {
        if ledger.running(&member.name).is_some() {
            continue;
        }
        if member.role == Role::Etcd {
            ledger.start(&member, plan.etcd(&etcd, &data))?;
            ledger.until_ready(&member)?;
        } else {
            ledger.start(&member, member.service(&launcher, &data))?;
        }
    }
    plan.members().try_for_each(|member| ledger.until_ready(&member))?;
    Ok((ledger, launcher.programs))
}

/// Builds the plan from the arguments. Missing arguments take the values of the running cluster.
fn chosen(args: &UpArgs, ledger: &Ledger) -> Result<Plan> {
    let present = ledger.any_running().then_some(ledger.plan);
    let base = present.unwrap_or_default();
    let plan = Plan {
        nodes: args.nodes.unwrap_or(base.nodes),
        routers: args.routers.unwrap_or(base.routers),
        base_port: args.base_port.unwrap_or(base.base_port),
    };
    match present {
        Some(present) if present != plan => bail!(
            "a cluster with {} nodes and {} routers already runs at port {}: stop it with `cargo xtask cluster down`",
            present.nodes,
            present.routers,
            present.base_port
        ),
        _ => Ok(plan),
    }
}

fn programs(args: &UpArgs) -> Result<PathBuf> {
    if let Some(built) = &args.programs {
        return built.canonicalize().with_context(|| format!("cannot open {}", built.display()));
    }
    workspace::programs(args.release)
}

/// Removes the logs of the last cluster, and its data unless `keep_data` is set.
fn begin(folder: &Path, keep_data: bool) -> Result<()> {
    let old: &[&str] = if keep_data { &["logs"] } else { &["logs", "data"] };
    for name in old {
        remove_folder(&folder.join(name))?;
    }
    for name in ["logs", "data"] {
        let path = folder.join(name);
        std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
    }
    Ok(())
}

fn summary(ledger: &Ledger, programs: &Path) -> String {
    let plan = &ledger.plan;
    let members: Vec<Member> = plan.members().collect();
    let routers = members.iter().filter(|member| member.role == Role::Router);
    let routers: Vec<String> = routers.map(Member::address).collect();
    let router = match plan.base_port {
        plan::DEFAULT_PORT => String::new(),
        _ => format!(" --router {}", routers[0]),
    };
    let fulcrum = format!("{}{router}", programs.join("fulcrum").display());
    format!(
        "running: {} shard-nodes, routers at {}\n\
         logs and data: {}\n\
         try:\n  \
           {fulcrum} keyspace create orders\n  \
           {fulcrum} put orders order/1001 paid\n  \
           {fulcrum} status\n\
         to show the cluster: cargo xtask cluster status\n\
         to stop the cluster: cargo xtask cluster down",
        plan.nodes,
        routers.join(", "),
        ledger.folder.display()
    )
}

/// Stops all processes of the ledger.
///
/// # Errors
/// The ledger cannot be read or written.
pub(crate) fn down(folder: &Path) -> Result<u8> {
    let mut ledger = Ledger::load(folder)?;
    if ledger.started.is_empty() {
        println!("no cluster is running");
        return Ok(0);
    }
    // The other processes need etcd, so it stops last.
    for roles in [&[Role::Router, Role::Coordinator][..], &[Role::Node], &[Role::Etcd]] {
        let leaving: Vec<&Started> = ledger.started.iter().filter(|one| roles.contains(&one.role)).collect();
        stop(&leaving);
    }
    ledger.forget()?;
    Ok(0)
}

/// Sends SIGTERM to all processes, waits for them, and kills those that do not stop.
fn stop(leaving: &[&Started]) {
    for started in leaving {
        if started.process.signal(Signal::TERM) {
            println!("stopping {}", started.name);
        } else {
            println!("{} had already ended", started.name);
        }
    }
    until(STOPPED_WITHIN, || !leaving.iter().any(|started| started.process.is_running()));
    for started in leaving.iter().filter(|started| started.process.is_running()) {
        println!("{} did not stop within {} s: killed", started.name, STOPPED_WITHIN.as_secs());
        started.process.signal(Signal::KILL);
    }
}

fn status(folder: &Path) -> Result<u8> {
    let ledger = Ledger::load(folder)?;
    if ledger.started.is_empty() {
        println!("no cluster is running: start one with `cargo xtask cluster up`");
        return Ok(1);
    }
    let mut all_well = true;
    println!("{:<12} {:>8}  {:<22} {:<38} state", "process", "pid", "address", "metrics");
    for started in &ledger.started {
        let state = if started.process.is_running() {
            started.role.ready(&started.metrics)
        } else {
            Err("has ended: restart it with `cargo xtask cluster up`".to_owned())
        };
        all_well &= state.is_ok();
        println!(
            "{:<12} {:>8}  {:<22} {:<38} {}",
            started.name,
            started.process.pid,
            started.address,
            format!("http://{}/metrics", started.metrics),
            state.err().unwrap_or_else(|| "ready".to_owned())
        );
    }
    println!("logs and data: {}", folder.display());
    Ok(u8::from(!all_well))
}
