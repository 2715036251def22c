//! `cargo xtask cluster`: runs a cluster of processes on this machine.
//!
//! The cluster consists of etcd, shard-nodes, routers and a coordinator. The processes keep running after the command
//! exits. `up` starts the missing ones, `status` shows all of them, `down` stops them. Logs, data and the list of
//! processes are in `target/cluster`. `down` signals a process only if its id and start time match that list.
//!
//! The cluster uses no encryption.

mod plan;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use fulcrum_test_support::cluster::{Cluster, Member};
use fulcrum_test_support::process::Signal;
use fulcrum_test_support::wait::until;

use crate::etcd;
use crate::report::plain_table;
use crate::workspace::{self, remove_folder, root};
use plan::Plan;

const CLUSTER_ID: &str = "local";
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
        Command::Up(args) => up(&std::path::absolute(folder)?, args),
        Command::Down => down(&folder),
        Command::Status => status(&folder),
    }
}

fn up(folder: &Path, args: &UpArgs) -> Result<u8> {
    let mut cluster = configure(folder, args)?;
    // The processes must outlive this command, even if Ctrl-C ends it.
    start_missing(&mut cluster, |cluster, member| {
        cluster.config_mut(member).has_own_group = true;
        cluster.start(member)?;
        cluster.take_process(member).detach();
        Ok(())
    })?;

    println!("\n{}", summary(&cluster, folder)?);
    Ok(0)
}

/// Starts a cluster for the duration of another xtask command. Dropping the result kills it.
pub(crate) fn start(folder: &Path, args: &UpArgs) -> Result<Cluster> {
    // An interrupted run may have left processes behind.
    down(folder)?;
    let mut cluster = configure(folder, args)?;
    repair(&mut cluster)?;
    Ok(cluster)
}

/// Restarts the ended processes of a cluster from [`start`].
pub(crate) fn repair(cluster: &mut Cluster) -> Result<()> {
    start_missing(cluster, |cluster, member| cluster.start(member).map(drop))
}

/// Calls `start` for each member that is not running, and waits until all members are ready.
fn start_missing(cluster: &mut Cluster, start: fn(&mut Cluster, Member) -> Result<()>) -> Result<()> {
    for member in cluster.members() {
        if !cluster.is_running(member) {
            println!("starting {member}");
            start(cluster, member)?;
        }
        if member == Member::Etcd {
            cluster.wait_until_ready(member)?;
        }
    }
    cluster.members().into_iter().try_for_each(|member| cluster.wait_until_ready(member))
}

/// Returns the running cluster or a new one, with all members that the arguments ask for.
fn configure(folder: &Path, args: &UpArgs) -> Result<Cluster> {
    let running = Cluster::find_running(folder)?;
    let plan = choose_plan(args, running.as_ref())?;
    let programs = programs(args)?;
    let etcd = etcd::required(root())?;

    let mut cluster = if let Some(mut cluster) = running {
        cluster.programs = programs;
        cluster
    } else {
        remove_folder(&folder.join("logs"))?;
        if !args.keep_data {
            remove_folder(&folder.join("data"))?;
        }
        Cluster::new(CLUSTER_ID, programs, folder)?
    };

    for member in plan.members() {
        let [listen, auxiliary] = plan.ports(member).map(|port| format!("127.0.0.1:{port}"));
        cluster.add_at(member, listen, auxiliary);
    }
    cluster.config_mut(Member::Etcd).program = etcd;
    Ok(cluster)
}

/// Builds the plan from the arguments. Missing arguments take the values of the running cluster.
fn choose_plan(args: &UpArgs, running: Option<&Cluster>) -> Result<Plan> {
    let present = running.map(Plan::of).transpose()?;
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

fn summary(cluster: &Cluster, folder: &Path) -> Result<String> {
    let plan = Plan::of(cluster)?;
    let routers = cluster.router_addresses();
    let router = match plan.base_port {
        plan::DEFAULT_PORT => String::new(),
        _ => format!(" --router {}", routers[0]),
    };
    let fulcrum = format!("{}{router}", cluster.programs.join("fulcrum").display());
    Ok(format!(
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
        folder.display()
    ))
}

fn down(folder: &Path) -> Result<u8> {
    let Some(mut cluster) = Cluster::find_running(folder)? else {
        println!("no cluster is running");
        return Ok(0);
    };

    // The other processes need etcd, so it stops last.
    let mut stateless = cluster.members();
    stateless.retain(|member| matches!(member, Member::Router(_) | Member::Coordinator));
    for members in [stateless, cluster.nodes(), vec![Member::Etcd]] {
        stop(&mut cluster, &members);
    }
    Ok(0)
}

/// Sends SIGTERM to the members, waits for them, and kills those that do not stop.
fn stop(cluster: &mut Cluster, members: &[Member]) {
    for &member in members {
        match cluster.signal(member, Signal::TERM) {
            Ok(()) => println!("stopping {member}"),
            Err(_) => println!("{member} had already ended"),
        }
    }

    until(STOPPED_WITHIN, || !members.iter().any(|member| cluster.is_running(*member)));
    for &member in members {
        if cluster.is_running(member) {
            println!("{member} did not stop within {} s: killed", STOPPED_WITHIN.as_secs());
            cluster.kill(member);
        }
    }
}

fn status(folder: &Path) -> Result<u8> {
    let Some(mut cluster) = Cluster::find_running(folder)? else {
        println!("no cluster is running: start one with `cargo xtask cluster up`");
        return Ok(1);
    };

    let mut all_ready = true;
    let mut table = plain_table();
    table.set_header(["process", "pid", "address", "metrics", "state"]);
    for member in cluster.members() {
        let readiness = if cluster.is_running(member) {
            cluster.config(member).ready()
        } else {
            Err("has ended: restart it with `cargo xtask cluster up`".to_owned())
        };
        all_ready &= readiness.is_ok();

        let pid = cluster.pid(member).map(|pid| pid.to_string()).unwrap_or_default();
        let address = cluster.config(member).address();
        let metrics = format!("http://{}/metrics", cluster.config(member).metrics());
        let state = readiness.err().unwrap_or_else(|| "ready".to_owned());
        table.add_row([member.to_string(), pid, address.to_owned(), metrics, state]);
    }
    println!("{}", table.trim_fmt());
    println!("logs and data: {}", folder.display());
    Ok(if all_ready { 0 } else { 1 })
}
