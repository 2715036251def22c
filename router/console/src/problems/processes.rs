//! Problems of the nodes, of the metadata store, and of the routers.
//!
//! Each function checks one subject in a [`View`], and words its [`Problem`]s for the page: what is wrong, and the
//! effect on clients.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::model::{Node, Rejections};
use crate::view::View;

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Remaining days below which the expiry of a certificate is a warning, and below which it is critical.
const EXPIRY_WARNING_DAYS: u64 = 14;
const EXPIRY_CRITICAL_DAYS: u64 = 2;
/// Rejections within 60 s above which they are a problem.
const HANDSHAKES_MAX: u64 = 6;
const CALLS_MAX: u64 = 60;

/// The problems of single nodes: no answer, isolation, a stalled disk, or an invalid abort.
pub(super) fn nodes(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if view.snapshot.nodes.is_empty() {
        let effect = "It serves no request. Start shard-nodes with the same metadata store and cluster id.";
        problems.push(
            Problem::new("no-nodes", Critical, "The router knows no shard-node.", effect).runbook("process-down"),
        );
    }
    for node in &view.snapshot.nodes {
        if !node.reachable {
            problems.push(down(view, node).about_node(node.id));
        } else if node.peer_problem.is_some() {
            problems.push(isolated(node).about_node(node.id));
        }
        if node.disk_healthy == Some(false) {
            problems.push(stalled_disk(node).about_node(node.id));
        }
        if node.invalid_aborts > 0 {
            problems.push(invalid_aborts(node).about_node(node.id));
        }
    }
    problems
}

fn down(view: &View<'_>, node: &Node) -> Problem {
    let held = view.groups.iter().filter(|group| group.replica(node.id).is_some());
    let effect = match held.count() as u64 {
        0 => "It holds no replica of the listed keyspaces.".to_owned(),
        held => format!("It holds replicas of {}.", counted(held, "group")),
    };
    Problem::new("process-down", Critical, format!("n{} does not answer.", node.id), effect)
}

fn isolated(node: &Node) -> Problem {
    let what = format!("n{} has no working connections with its peers.", node.id);
    Problem::new("node-isolated", Warning, what, "It gets no replicas and no primaries.").runbook("under-replicated")
}

/// The routers that have stopped reporting without a shutdown. The lab's scenarios discard the routers that they crash.
pub(super) fn silent_routers(view: &View<'_>) -> Option<Problem> {
    let silent: Vec<_> = view.snapshot.routers.iter().filter(|router| router.silent_ms.is_some()).collect();
    let what = match &silent[..] {
        _ if !view.snapshot.lab.is_null() => return None,
        [] => return None,
        [router] => format!("The router {} is down or cut off.", router.address),
        more => format!("{} routers are down or cut off.", more.len()),
    };
    let effect = "Clients continue only if they reach another router.";
    Some(Problem::new("router-silent", Warning, what, effect).runbook("process-down"))
}

/// An etcd that answers, but is more than half full, hides its size or lacks members.
pub(super) fn etcd(view: &View<'_>) -> Vec<Problem> {
    let snapshot = view.snapshot;
    let mut problems = Vec::new();
    if let Some(space) = snapshot.metadata_space.filter(|space| space.free_bytes < space.size_bytes / 2) {
        let (severity, what) = match space.free_bytes {
            0 => (Critical, "The metadata store is full."),
            _ => (Warning, "The metadata store is more than half full."),
        };
        problems.push(Problem::new("metadata-fills-up", severity, what, "A full store blocks failovers."));
    }
    if snapshot.is_metadata_space_denied {
        let what = "The size of the metadata store is unknown, because etcd denies it to etcd.user.";
        let effect = "No problem or alert warns before it is full, and a full store blocks failovers.";
        problems.push(Problem::new("metadata-size-unknown", Warning, what, effect).runbook("metadata-fills-up"));
    }

    let silent = snapshot.metadata_members.iter().filter(|member| member.reachable == Some(false)).count();
    if silent > 0 && snapshot.cluster.metadata {
        let what = format!("The metadata store lacks {silent} of its {} members.", snapshot.metadata_members.len());
        let problem = Problem::new("metadata-member-down", Warning, what, "It stops if it loses its majority.");
        problems.push(problem.runbook("metadata-unreachable"));
    }
    problems
}

fn stalled_disk(node: &Node) -> Problem {
    let what = format!("The disk of n{} does not finish its writes.", node.id);
    Problem::new("fsync-slow", Critical, what, "The node stops serving as a primary.")
}

fn invalid_aborts(node: &Node) -> Problem {
    let what = format!("n{} received an abort for a committed transaction.", node.id);
    let effect = "This is a bug. The node's log names the transaction.";
    Problem::new("invalid-aborts", Critical, what, effect).command("fulcrum txn show ID")
}

/// An outage or a rollback of the metadata store, unreadable keyspaces, and nodes that cannot reach the store.
pub(super) fn metadata(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !view.snapshot.cluster.metadata {
        let what = "The metadata store does not answer.";
        let effect = if view.groups.iter().all(|group| group.writable) {
            "Reads and writes continue, but only raft and paxos groups can fail over."
        } else {
            "Only raft and paxos groups can fail over."
        };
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

    for name in &view.unreadable {
        let what = format!("The metadata of {name} is unreadable.");
        let effect = "All its requests fail, and nodes keep its data. The status names the damaged key.";
        let problem = Problem::new("keyspace-unreadable", Critical, what, effect);
        problems.push(problem.runbook("request-errors").about_keyspace(name));
    }

    problems.extend(disconnected(view));
    problems
}

/// One problem for all nodes without their own connection to a metadata store that answers this router.
fn disconnected(view: &View<'_>) -> Option<Problem> {
    let affected = view.snapshot.nodes.iter().filter(|node| node.metadata_problem.is_some());
    let nodes: Vec<u64> = affected.map(|node| node.id).collect();
    if !view.snapshot.cluster.metadata || nodes.is_empty() {
        return None;
    }

    let what = format!("{} cannot reach the metadata store.", names('n', nodes.clone()));
    let effect = "Groups fail over as usual while another node relays the calls. The status names the relay.";
    let problem = Problem::new("metadata-disconnected", Warning, what, effect).runbook("metadata-unreachable");
    Some(Problem { nodes, ..problem })
}

/// The problems of this router itself. A verdict adds those of other routers, but the console does not.
pub(super) fn router(view: &View<'_>) -> Vec<Problem> {
    let traffic = &view.snapshot.traffic;
    let router = &view.snapshot.cluster.router;
    let mut problems = Vec::from_iter(expiring_certificate(view, &format!("the router {router}"), traffic.tls_expires));

    if traffic.receipts_violated > 0 {
        let responses = counted(traffic.receipts_violated, "response");
        let what = format!("The router {router} has withheld {responses} with an invalid receipt.");
        let effect = "A node did not prove the requested consistency level. The clients received errors.";
        problems.push(Problem::new("receipt-violated", Critical, what, effect));
    }

    if traffic.tokens_unreadable {
        let what = format!("The router {router} cannot read the tokens in the metadata store.");
        let problem = Problem::new("tokens-unreadable", Critical, what, "Revoked tokens still work there.");
        problems.push(problem.command("fulcrum token list"));
    }

    problems.extend(rejections(router, traffic.rejections));
    problems
}

/// The connections, handshakes and calls that this router has rejected. A few handshakes and calls are normal.
fn rejections(router: &str, counts: Rejections) -> Vec<Problem> {
    let what = |count, noun| format!("The router {router} rejected {} in the last minute.", counted(count, noun));
    let mut problems = Vec::new();

    if counts.connections > 0 {
        let effect = "It is at its connection limit, so new clients cannot connect.";
        problems.push(Problem::new("connections-full", Warning, what(counts.connections, "connection"), effect));
    }
    if counts.handshakes > HANDSHAKES_MAX {
        let effect = "These clients cannot connect. The router's log has the reasons.";
        problems.push(Problem::new("connections-refused", Warning, what(counts.handshakes, "TLS handshake"), effect));
    }
    if counts.calls > CALLS_MAX {
        let effect = "Their tokens are invalid or lack a right. The router's log names the clients.";
        let problem = Problem::new("calls-rejected", Warning, what(counts.calls, "call"), effect);
        problems.push(problem.command("fulcrum token list"));
    }
    problems
}

/// The nodes whose certificates expire soon.
pub(super) fn expiring_nodes(view: &View<'_>) -> Vec<Problem> {
    let of_node = |node: &Node| {
        let problem = expiring_certificate(view, &format!("n{}", node.id), node.certificate_expires_seconds)?;
        Some(problem.about_node(node.id))
    };
    view.snapshot.nodes.iter().filter_map(of_node).collect()
}

fn expiring_certificate(view: &View<'_>, process: &str, expires: Option<u64>) -> Option<Problem> {
    let days = expires?.saturating_sub(view.snapshot.time_ms / 1000) / DAY_SECONDS;
    if days >= EXPIRY_WARNING_DAYS {
        return None;
    }

    let severity = if days < EXPIRY_CRITICAL_DAYS { Critical } else { Warning };
    let what = format!("The TLS certificate of {process} expires within {}.", counted(days + 1, "day"));
    let effect = "After that, clients and nodes reject its connections.";
    Some(Problem::new("certificate-expires", severity, what, effect).command("openssl x509 -noout -enddate -in FILE"))
}
