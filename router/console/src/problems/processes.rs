//! Problems of the nodes, of the metadata store, and of the routers.
//!
//! Each function checks one subject in a [`View`], and words its [`Problem`]s for the page: what is wrong, and the
//! effect on clients.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::model::{Node, Rejections};
use crate::view::View;

/// Free share of a disk below which it is almost full.
const DISK_FREE_MIN: f64 = 0.15;
/// In the lab, a disk with so many free bytes is never almost full.
const LAB_FREE_BYTES_MIN: u64 = 1 << 30;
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

/// An etcd that answers, but is more than half full or lacks members.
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

/// A lack of space that placement cannot resolve.
pub(super) fn disk_shortage(view: &View<'_>) -> Option<Problem> {
    if !view.snapshot.needs_disks {
        return None;
    }
    let effect = "Replicas that must move find no room. Start more nodes, or enlarge the disks.";
    Some(Problem::new("needs-disks", Warning, "The cluster needs more disks.", effect).runbook("disk-almost-full"))
}

/// One problem for all disks that are almost full. The lab's nodes keep a few megabytes on the disk of a workstation,
/// so the free share of that disk says nothing about them.
pub(super) fn full_disks(view: &View<'_>) -> Option<Problem> {
    let is_lab = !view.snapshot.lab.is_null();
    let mut nodes = Vec::new();
    let mut least_free = DISK_FREE_MIN;
    for node in &view.snapshot.nodes {
        let Some(disk) = node.disk else { continue };
        let free_share = disk.free_bytes as f64 / disk.size_bytes as f64;
        let suffices_for_lab = is_lab && disk.free_bytes >= LAB_FREE_BYTES_MIN;
        if free_share < DISK_FREE_MIN && !suffices_for_lab {
            nodes.push(node.id);
            least_free = least_free.min(free_share);
        }
    }

    // The text names the fullest disk's share.
    let percent = (least_free * 100.0).floor();
    let what = match &nodes[..] {
        [] => return None,
        [node] => format!("The disk of n{node} has {percent} % left."),
        more => format!("The disks of {} have as little as {percent} % left.", names('n', more.to_vec())),
    };
    let effect = "A full disk takes no new data. Its groups continue only if enough other replicas have room.";
    let problem = Problem::new("disk-almost-full", Warning, what, effect);
    Some(Problem { nodes, ..problem })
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

/// The problems of this router itself. The console does not see those of other routers.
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

    problems.extend(rejections(traffic.rejections));
    problems
}

/// The connections, handshakes and calls that this router has rejected. A few handshakes and calls are normal.
fn rejections(counts: Rejections) -> Vec<Problem> {
    let what = |count, noun| format!("This router rejected {} in the last minute.", counted(count, noun));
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

fn expiring_certificate(view: &View<'_>) -> Option<Problem> {
    let expires = view.snapshot.traffic.tls_expires?;
    let days = expires.saturating_sub(view.snapshot.time_ms / 1000) / DAY_SECONDS;
    if days >= EXPIRY_WARNING_DAYS {
        return None;
    }

    let severity = if days < EXPIRY_CRITICAL_DAYS { Critical } else { Warning };
    let what = format!("The TLS certificate of this router expires within {}.", counted(days + 1, "day"));
    let effect = "After that, clients and nodes reject the router's connections.";
    Some(Problem::new("certificate-expires", severity, what, effect).command("openssl x509 -noout -enddate -in FILE"))
}
