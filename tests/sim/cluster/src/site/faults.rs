//! Applies faults to the hosts of a site. Any of them can overlap.

use super::routers::RouterProcess;
use super::{Part, Site, healthy_link, ms, pairs};
use fulcrum_lab::fault::{FLAP, Fault, Peers, ZoneFault};
use fulcrum_sim_hosts::{Link, LinkState};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Returns the link from `from` to `to` with the effect of a fault of `part`.
fn impair(link: Link, from: Part, to: Part, fault: Fault, part: Part) -> Link {
    let is_of_part = part == from || part == to;
    let crosses_border = (from.zone() == part.zone()) != (to.zone() == part.zone());
    let cut = Link { state: LinkState::Cut, ..link };
    match fault {
        Fault::Partition(peers, direction) => match direction.peer(part, from, to) {
            Some(peer) if is_among(peer, peers) => cut,
            _ => link,
        },
        Fault::Zone(ZoneFault::Partitioned) if crosses_border => cut,
        Fault::Reject if is_of_part => Link { state: LinkState::Rejecting, ..link },
        Fault::Congest if is_of_part => Link { jitter: ms(60), bytes_per_second: Some(50_000), ..link },
        _ => link,
    }
}

fn is_among(part: Part, peers: Peers) -> bool {
    match peers {
        Peers::All => true,
        Peers::Node(node) => part.node() == Some(node),
        _ => panic!("the simulated cluster cannot select the links to {peers}"),
    }
}

impl Site {
    pub async fn begin(&mut self, fault: Fault, part: Part) {
        tracing::warn!("fault of {part:?} begins: {fault}");
        self.faults.push((fault, part));
        self.apply_faults();

        match (fault, part) {
            (Fault::Kill, Part::Etcd) => self.cluster.stop_metadata(),
            (Fault::Kill, Part::Node(_) | Part::Annex(_)) => {
                part.host().lose_power();
                self.cluster.crash_node(part.node().unwrap()).await;
            }
            (Fault::Kill, Part::Router(zone)) => {
                part.host().crash();
                self.routers.remove(&zone);
            }
            (Fault::Drain, Part::Router(zone)) => drop(self.routers.remove(&zone)),
            // These faults have no other effect than that of `apply_faults`.
            (Fault::Pause | Fault::SlowCpu, _) | (Fault::SlowSync, Part::Node(_) | Part::Annex(_)) => {}
            (Fault::Partition(..) | Fault::Zone(ZoneFault::Partitioned) | Fault::Reject | Fault::Congest, _) => {}
            _ => panic!("the simulated cluster cannot apply this fault to {part:?}: {fault}"),
        }
    }

    pub async fn end(&mut self, fault: Fault, part: Part) {
        tracing::warn!("fault of {part:?} ends: {fault}");
        self.faults.retain(|other| *other != (fault, part));

        match (fault, part) {
            (Fault::Kill, Part::Etcd) => self.cluster.resume_metadata(),
            (Fault::Kill, Part::Node(_) | Part::Annex(_)) => {
                let node = part.node().unwrap();
                // The start needs a few steps with a CPU. Another fault can delay the registration that follows.
                part.host().limit_cpu(100);
                let _ = timeout(ms(5), self.cluster.restart_node(node)).await;
                assert!(self.cluster.node_address(node).is_some(), "the node has not restarted");
            }
            (Fault::Kill | Fault::Drain, Part::Router(zone)) => {
                self.routers
                    .entry(zone)
                    .or_insert_with(|| RouterProcess::start(zone, self.cluster.store().clone(), self.max_age));
            }
            _ => {}
        }
        self.apply_faults();
    }

    /// Lets a fault be present for 2 s in every 4.
    pub async fn flap(&mut self, fault: Fault, part: Part, duration: Duration) {
        for _ in 0..duration.as_millis() / (2 * FLAP).as_millis() {
            self.begin(fault, part).await;
            sleep(FLAP).await;
            self.end(fault, part).await;
            sleep(FLAP).await;
        }
    }

    /// Derives the state of all links, CPUs and disks from the present faults.
    fn apply_faults(&self) {
        for (from, to) in pairs() {
            let healthy = healthy_link(from, to, self.round_trip);
            let link = self.faults.iter().fold(healthy, |link, &(fault, part)| impair(link, from, to, fault, part));
            from.host().set_link_to(to.host(), link);
        }

        let has = |fault, part| self.faults.contains(&(fault, part));
        for part in Part::all() {
            let percent = if has(Fault::SlowCpu, part) { 10 } else { 100 };
            part.host().limit_cpu(if has(Fault::Pause, part) { 0 } else { percent });
            let node = if part.node().is_some() { part } else { Part::Node(part.zone()) };
            part.host().set_fsync(if has(Fault::SlowSync, node) { ms(150) } else { ms(1) });
        }
    }
}
