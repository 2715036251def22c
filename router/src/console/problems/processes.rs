//! Problems of the nodes, of the metadata store, and of the router that serves the console.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::console::model::Node;
use crate::console::view::View;

/// Free share of a disk below which it is almost full.
const DISK_FREE_MIN: f64 = 0.15;
const LAB_FREE_BYTES_MIN: u64 = 1 << 30;
const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Rejections within 60 s above which they are a problem.
const HANDSHAKES_MAX: u64 = 6;
const CALLS_MAX: u64 = 60;

pub(super) fn nodes(view: &View<'_>) -> Vec<Problem> {
    let of_node = |node: &Node| {
        let problems = [down(view, node), stalled_disk(node), invalid_aborts(node)];
        let id = node.id;
        problems.into_iter().flatten().map(move |one| one.about_node(id))
    };
    view.snapshot.nodes.iter().flat_map(of_node).collect()
}

fn down(view: &View<'_>, node: &Node) -> Option<Problem> {
    (!node.reachable).then(|| {
        let held = view.groups.iter().filter(|group| group.replica(node.id).is_some());
        let effect = match held.count() as u64 {
            0 => "No group on this page has a replica there.".to_owned(),
            held => format!("It holds replicas of {}.", counted(held, "group")),
        };
        Problem::new("process-down", Critical, format!("n{} does not answer.", node.id), effect)
    })
}

fn stalled_disk(node: &Node) -> Option<Problem> {
    (node.disk_healthy == Some(false)).then(|| {
        let what = format!("The disk of n{} does not finish its writes.", node.id);
        Problem::new("fsync-slow", Critical, what, "The node stops serving as a primary.")
    })
}

/// One problem for all disks that are almost full. The lab's nodes keep a few megabytes on the disk of a workstation,
/// so the free share of that disk says nothing about them.
pub(super) fn full_disks(view: &View<'_>) -> Option<Problem> {
    let is_lab = !view.snapshot.lab.is_null();
    let free_share = |node: &Node| {
        let disk = node.disk.filter(|disk| !is_lab || disk.free_bytes < LAB_FREE_BYTES_MIN)?;
        Some((node.id, disk.free_bytes as f64 / disk.size_bytes as f64))
    };
    let shares = view.snapshot.nodes.iter().filter_map(free_share);
    let (nodes, shares): (Vec<u64>, Vec<f64>) = shares.filter(|(_, free)| *free < DISK_FREE_MIN).unzip();
    let percent = (shares.into_iter().reduce(f64::min)? * 100.0).floor();
    let what = match &nodes[..] {
        [node] => format!("The disk of n{node} has {percent} % left."),
        more => format!("The disks of {} have as little as {percent} % left.", names('n', more.to_vec())),
    };
    let problem = Problem::new("disk-almost-full", Warning, what, "A full disk stops the writes that add data.");
    Some(Problem { nodes, ..problem })
}

fn invalid_aborts(node: &Node) -> Option<Problem> {
    (node.invalid_aborts > 0).then(|| {
        let what = format!("n{} received an abort for a committed transaction.", node.id);
        let effect = "This is a bug. The node's log names the transaction.";
        Problem::new("invalid-aborts", Critical, what, effect).command("fulcrum txn show ID")
    })
}

pub(super) fn metadata(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !view.snapshot.cluster.metadata {
        let what = "The metadata store does not answer.";
        let effect = "Reads and writes continue, but only raft and paxos groups can fail over.";
        let problem = Problem::new("metadata-unreachable", Critical, what, effect);
        // The lab has an embedded store instead of etcd.
        problems.push(if view.snapshot.lab.is_null() {
            problem.command("etcdctl endpoint status --cluster -w table")
        } else {
            problem
        });
    }
    if view.snapshot.metadata_rollback.is_some() {
        let what = "The metadata store was restored from an older state.";
        let effect = "Keyspaces, tokens and placement cannot change until it is repaired.";
        problems.push(Problem::new("metadata-rolled-back", Critical, what, effect).command("fulcrum metadata repair"));
    }
    let unreadable = view.unreadable.iter().map(|name| {
        let what = format!("The metadata of {name} is unreadable.");
        let effect = "All its requests fail, and nodes keep its data. The command names the damaged key.";
        let problem = Problem::new("keyspace-unreadable", Critical, what, effect);
        problem.runbook("request-errors").about_keyspace(name)
    });
    problems.extend(unreadable.chain(disconnected(view)));
    problems
}

/// One problem for all nodes without their own connection to a metadata store that answers this router.
fn disconnected(view: &View<'_>) -> Option<Problem> {
    let affected = view.snapshot.nodes.iter().filter(|node| node.metadata_problem.is_some());
    let nodes: Vec<u64> = affected.map(|node| node.id).collect();
    (view.snapshot.cluster.metadata && !nodes.is_empty()).then(|| {
        let what = format!("{} cannot reach the metadata store.", names('n', nodes.clone()));
        let effect = "Groups fail over as usual while another node relays the calls. The command names the relay.";
        let problem = Problem::new("metadata-disconnected", Warning, what, effect).runbook("metadata-unreachable");
        Problem { nodes, ..problem }
    })
}

pub(super) fn router(view: &View<'_>) -> Vec<Problem> {
    let traffic = &view.snapshot.traffic;
    let mut problems: Vec<Problem> = expiring_certificate(view).into_iter().collect();
    if traffic.receipts_violated > 0 {
        let responses = counted(traffic.receipts_violated, "response");
        let what = format!("This router has withheld {responses} with an invalid receipt.");
        let effect = "A node did not prove the requested consistency level. The clients received errors.";
        problems.push(Problem::new("receipt-violated", Critical, what, effect));
    }
    if traffic.tokens_unreadable {
        let what = "This router cannot read the tokens in the metadata store.";
        let problem = Problem::new("tokens-unreadable", Critical, what, "Revoked tokens still work here.");
        problems.push(problem.command("fulcrum token list"));
    }
    let rejected = |id, count: u64, most: u64, noun: &str, effect: &str| {
        let what = || format!("This router rejected {} in the last minute.", counted(count, noun));
        (count > most).then(|| Problem::new(id, Warning, what(), effect))
    };
    let counts = traffic.rejections;
    let effect = "It is at its connection limit, so new clients cannot connect.";
    problems.extend(rejected("connections-full", counts.connections, 0, "connection", effect));
    let effect = "These clients cannot connect. The router's log has the reasons.";
    let handshakes = counts.handshakes;
    problems.extend(rejected("connections-refused", handshakes, HANDSHAKES_MAX, "TLS handshake", effect));
    let effect = "Their tokens are invalid or lack a right. The router's log names the clients.";
    let calls = rejected("calls-rejected", counts.calls, CALLS_MAX, "call", effect);
    problems.extend(calls.map(|problem| problem.command("fulcrum token list")));
    problems
}

fn expiring_certificate(view: &View<'_>) -> Option<Problem> {
    let expires = view.snapshot.traffic.tls_expires?;
    let days = expires.saturating_sub(view.snapshot.time_ms / 1000) / DAY_SECONDS;
    (days < 14).then(|| {
        let severity = if days < 2 { Critical } else { Warning };
        let what = format!("The TLS certificate of this router expires within {}.", counted(days + 1, "day"));
        let effect = "After that, clients and nodes reject the router's connections.";
        Problem::new("certificate-expires", severity, what, effect).command("openssl x509 -noout -enddate -in FILE")
    })
}
