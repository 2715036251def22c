//! Problems of peers that are about to be locked out: by the end of a transition to TLS, or of their certificates.

use super::Severity::Warning;
use super::{Problem, listed, rough_time};
use crate::view::View;

/// One problem for all ports that accept plain text beside TLS. It names what still uses plain text.
pub(super) fn transition(view: &View<'_>) -> Option<Problem> {
    let snapshot = view.snapshot;
    let nodes = snapshot.nodes.iter().filter(|node| node.reachable);
    let routers = snapshot.routers.iter().filter(|router| router.silent_ms.is_none());
    let mut processes = Vec::from_iter(nodes.map(|node| (format!("n{}", node.id), &node.tls_transition)));
    processes.extend(routers.map(|router| (format!("the router {}", router.address), &router.tls_transition)));
    let in_steps = |steps: [&str; 2]| {
        let matching = processes.iter().filter(|(_, step)| steps.contains(&step.as_str()));
        listed(matching.map(|(name, _)| name.clone()).collect())
    };

    let accepting = in_steps(["accept", "connect"]);
    let mut what = if !accepting.is_empty() {
        format!("The ports of {accepting} accept plain text.")
    } else if processes.iter().any(|(_, step)| step.as_str() == "etcd") {
        "The ports of etcd accept plain text.".to_owned()
    } else {
        return None;
    };
    let etcd = snapshot.metadata_members.iter().filter(|member| member.peer_url.starts_with("http://"));
    for (label, users) in [
        ("Processes that call in plain text", in_steps(["", "accept"])),
        ("Members of etcd without TLS", listed(etcd.map(|member| member.name.clone()).collect())),
        ("Addresses that have used it in the last minute", snapshot.tls_peers.plain_text_addresses.join(", ")),
    ] {
        if !users.is_empty() {
            what.push_str(&format!(" {label}: {users}."));
        }
    }
    let effect = "A peer needs no certificate there. Finish closing the cluster, or choose an open one.";
    Some(Problem::new("plain-text-accepted", Warning, what, effect))
}

/// The clients whose certificates expire soon.
pub(super) fn expiring_clients(view: &View<'_>) -> Vec<Problem> {
    let problems = view.snapshot.tls_peers.expiring_certificates.iter().map(|certificate| {
        let expiry = match certificate.expires_seconds.checked_sub(view.snapshot.time_ms / 1000) {
            Some(seconds) => format!("expires in {}", rough_time(seconds)),
            None => "has expired".to_owned(),
        };
        let what =
            format!("The certificate '{}' of the client at {} {expiry}.", certificate.subject, certificate.address);
        let effect = "An expired certificate opens no new connection. Give the client a new one.";
        Problem::new("client-certificate-expires", Warning, what, effect).runbook("certificate-expires")
    });
    problems.collect()
}
