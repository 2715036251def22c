//! `fulcrum dev`: runs a whole cluster in this process until it is stopped.

use crate::args::DevArgs;
use crate::commands::cert::{config_of, exports};
use crate::context::{CommandResult, Context, note, print};
use crate::exit::{CliError, Exit};
use crate::ids::node_id;
use crate::render::{visible, visible_path};
use crate::stop_signals::StopSignals;
use fulcrum_console::{Console, ConsoleOptions, RunningConsole};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_metadata::StartError;
use fulcrum_server::config::check_listen;
use fulcrum_types::NodeId;
use fulcrum_types::release::NEWEST;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use tokio::sync::mpsc;

/// Default port of the web console.
const CONSOLE_PORT: u16 = 7480;

/// Runs a cluster.
pub(crate) async fn run(context: &Context, args: &DevArgs) -> CommandResult {
    if !args.insecure_listen {
        check_addresses(args)?;
    }

    // Listen for signals before the start, so that Ctrl-C always leads to an orderly stop.
    let mut signals = StopSignals::listen()?;
    let options = LocalClusterOptions {
        nodes: args.nodes,
        data_dir: args.data_dir.clone(),
        listen: args.listen,
        insecure_listen: args.insecure_listen,
        metrics: args.metrics_listen.map_or(MetricsPorts::None, MetricsPorts::From),
        tls: args.tls.as_deref().map(config_of).unwrap_or_default(),
        random_ids: true,
        ..LocalClusterOptions::default()
    };
    let mut cluster =
        LocalCluster::start(options).await.map_err(|error| CliError::start("cannot start the cluster", &error))?;
    let console = start_console(&cluster, args.console_listen)
        .await
        .map_err(|error| CliError::start("cannot start the web console", &error))?;
    finalize_upgrade(&cluster).await?;

    // Announce the addresses only when everything serves.
    if context.json() {
        print(format!("{}\n", as_json(&cluster, &console)))?
    } else {
        print(welcome(context, &cluster, &console, args))?
    }
    let result = serve(&mut cluster, &mut signals, args.interactive).await;

    // Stop the cluster even if `serve` has failed.
    note("stopping the cluster");
    drop(console);
    for (node, why) in cluster.stop().await {
        note(format!("{node} did not shut down cleanly: {}", visible(why.as_bytes())));
    }
    result
}

/// Finalizes the upgrade of a folder that an older release has written. Call it last, so that a failed start leaves the
/// way back open.
async fn finalize_upgrade(cluster: &LocalCluster) -> Result<(), CliError> {
    let finalized = cluster.store().finalize_upgrade_alone().await;
    let finalized =
        finalized.map_err(|error| CliError::new(Exit::Failed, "START", "cannot finalize the upgrade", error))?;
    if let Some(previous) = finalized {
        note(format!(
            "upgraded the data from cluster version {previous} to {NEWEST}; older releases cannot open it now"
        ));
    }
    Ok(())
}

/// Fails if other machines can reach a port without encryption.
fn check_addresses(args: &DevArgs) -> Result<(), CliError> {
    if args.tls.is_none() {
        check_unencrypted("listen", Some(args.listen))?;
        check_unencrypted("console-listen", args.console_listen)?;
    }
    // Metrics are never encrypted here, even with `--tls`.
    check_unencrypted("metrics-listen", args.metrics_listen)
}

fn check_unencrypted(flag: &str, address: Option<SocketAddr>) -> Result<(), CliError> {
    let Some(address) = address else { return Ok(()) };
    let may_be_public = false;
    check_listen(flag, address, may_be_public).map_err(|_| {
        let why = format!("other machines can reach {address}, and connections to it are not encrypted");
        CliError::usage(format!("--{flag}"), why).remedy("use a loopback address, or allow it with --insecure-listen")
    })
}

/// Starts the web console at `listen`. Without that address, uses the default port, or a free port if another process
/// has the default one.
async fn start_console(cluster: &LocalCluster, listen: Option<SocketAddr>) -> Result<RunningConsole, StartError> {
    let start = |address| Console::start(cluster.router(), ConsoleOptions::new(address));
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    match start(listen.unwrap_or(loopback(CONSOLE_PORT))).await {
        Err(StartError::PortInUse { .. }) if listen.is_none() => start(loopback(0)).await,
        started => started,
    }
}

/// Runs until a signal arrives or the last node fails. If `is_interactive`, executes the commands on standard input.
async fn serve(cluster: &mut LocalCluster, signals: &mut StopSignals, is_interactive: bool) -> CommandResult {
    let (sender, mut lines) = mpsc::channel(1);
    if is_interactive {
        // Tokio's reader of standard input would delay the exit until the next line.
        std::thread::spawn(move || {
            std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
        });
    }

    loop {
        let (node, why) = tokio::select! {
            () = signals.received() => return Ok(Exit::Ok),
            Some(line) = lines.recv() => {
                note(execute(cluster, &line).await);
                continue;
            }
            ended = cluster.node_ended() => ended,
        };

        // A node has ended by itself. The others continue without it.
        cluster.forget_node(node);
        note(format!("{node} has stopped unexpectedly: {}", visible(why.as_bytes())));
        let running = cluster.nodes().filter(|node| cluster.node_address(*node).is_some()).count();
        if running == 0 {
            return Err(CliError::new(Exit::Failed, "STOPPED", "the cluster has stopped", "no node is running"));
        }
        note(format!("nodes still running: {running}; groups with enough in-sync replicas continue to serve"));
    }
}

/// Executes a line of standard input, and returns the message for the user.
async fn execute(cluster: &mut LocalCluster, line: &str) -> String {
    let (verb, name) = line.trim().split_once(' ').unwrap_or_default();
    let node = node_id(name.trim()).ok().filter(|node| cluster.nodes().any(|known| known == *node));

    match (verb, node) {
        ("kill", Some(node)) => {
            cluster.crash_node(node).await;
            format!("{node} is down")
        }
        ("restart", Some(node)) => match cluster.restart_node(node).await {
            Ok(()) => format!("{node} is up"),
            Err(error) => format!("cannot restart {node}: {error}"),
        },
        _ => format!("type `kill NODE` or `restart NODE`, with a node from n1 to n{}", cluster.nodes().count()),
    }
}

/// Returns the addresses of the cluster, and the first commands to try.
fn welcome(context: &Context, cluster: &LocalCluster, console: &RunningConsole, args: &DevArgs) -> String {
    let paint = context.paint;
    let router = cluster.router_address();
    let data_note = match &args.data_dir {
        Some(path) => format!("data is kept in {}", visible_path(path)),
        None => "data is deleted on exit (keep it with --data-dir)".to_owned(),
    };
    let mut text = format!(
        "{}: 1 router and {} shard-nodes in this process; {data_note}\n\n",
        paint.bold(&format!("cluster {}", cluster.store().cluster_id())),
        args.nodes
    );

    let mut line = |name: &str, what: String| text.push_str(&format!("  {name:<9}{what}\n"));
    line("router", paint.cyan(&router.to_string()));
    match args.tls {
        None => line("console", paint.cyan(&console.url())),
        Some(_) => line("console", format!("{}  (needs the variables below)", paint.cyan(&opener(console.address())))),
    }
    for node in cluster.nodes() {
        line(&node.to_string(), address(cluster, node));
    }
    if let Some(metrics) = cluster.router_metrics_address() {
        line("metrics", format!("http://{metrics}/metrics (for node N, add N to the port)"));
    }

    // Other commands need these variables to reach the cluster.
    let mut variables = match router.to_string().as_str() {
        "127.0.0.1:7400" => String::new(),
        other => format!("  export FULCRUM_ROUTER={other}\n"),
    };
    if let Some(dir) = &args.tls {
        variables.push_str(&format!("  {}\n", exports(dir)));
    }
    text.push_str(&format!(
        "\n{}\n{variables}  fulcrum keyspace create test\n  fulcrum put test hello world\n  \
         fulcrum get test hello\n  fulcrum status\n\nPress Ctrl-C to stop the cluster.\n",
        paint.dim("In another terminal:")
    ));
    if args.interactive {
        text.push_str("Type `kill n1` here to crash a node, and `restart n1` to start it again.\n");
    }
    text
}

/// Returns the command that opens an encrypted console. A browser has neither the authority nor a client certificate.
fn opener(console: SocketAddr) -> String {
    // No certificate names the unspecified address.
    let host = if console.ip().is_unspecified() { "localhost".to_owned() } else { console.ip().to_string() };
    format!("fulcrum console {host} --port {}", console.port())
}

fn address(cluster: &LocalCluster, node: NodeId) -> String {
    cluster.node_address(node).map_or("down".to_owned(), |address| address.to_string())
}

fn as_json(cluster: &LocalCluster, console: &RunningConsole) -> Value {
    let nodes = cluster.nodes().map(|node| {
        json!({
            "id": node.0,
            "address": cluster.node_address(node),
            "metrics": cluster.node_metrics_address(node),
        })
    });
    json!({
        "cluster_id": cluster.store().cluster_id().to_string(),
        "router": cluster.router_address(),
        "console": console.url(),
        "metrics": cluster.router_metrics_address(),
        "nodes": nodes.collect::<Vec<_>>(),
        "data_dir": cluster.data_dir().display().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, parse};

    #[test]
    fn the_targets_in_the_monitoring_guide_are_the_processes_of_its_command() {
        let guide = include_str!("../../../docs/guides/observe.md");
        let line = guide.lines().find_map(|line| line.strip_prefix("$ ")).unwrap();
        let words = Vec::from_iter(line.split_whitespace().take_while(|word| *word != "#").map(Into::into));
        let Command::Dev(args) = parse(&words).unwrap().command else { panic!("`{line}` starts no cluster") };
        let first = args.metrics_listen.unwrap();
        let target = |number| format!("{}:{}", first.ip(), u64::from(first.port()) + number);
        let labels = |service| json!({"cluster": "local", "service": service});

        let (_, example) = guide.split_once("```json").unwrap();
        let example: Value = serde_json::from_str(example.split_once("```").unwrap().0).unwrap();
        let expected = json!([
            {"targets": [target(0)], "labels": labels("router")},
            {"targets": Vec::from_iter((1..=args.nodes).map(target)), "labels": labels("shard-node")},
        ]);
        assert_eq!(example, expected);
    }
}
