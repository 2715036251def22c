//! The faults of a site. Any of them can overlap.

use super::routers::RouterProcess;
use super::{Part, Site, Zone, healthy_link, ms, node_in, pairs};
use fulcrum_simulator::{Link, LinkState};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A flapping fault is present for this long, and then absent for as long.
const FLAP: Duration = ms(2_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process is killed, and loses unsynced data. It restarts at the end of the fault.
    Dead(Part),
    /// The router shuts down gracefully, and restarts at the end of the fault.
    StoppedRouter(Zone),
    Frozen(Part),
    /// The host runs for 10 ms of every 100.
    Slow(Part),
    /// An fsync of the node takes 150 ms.
    SlowDisk(Zone),
    /// All links from and to the host are cut.
    Isolated(Part),
    /// The host sends, but receives nothing.
    Deaf(Part),
    /// The host receives, but sends nothing.
    Mute(Part),
    /// A firewall resets all connections of the host.
    Rejected(Part),
    /// The host's links carry 50 kB/s, with up to 60 ms of further delay.
    Congested(Part),
    /// The link between two hosts is cut in both directions.
    Cut(Part, Part),
    /// The zone reaches no other zone.
    ZoneCut(Zone),
}

impl Fault {
    fn apply_to(self, link: Link, from: Part, to: Part) -> Link {
        let touches = |part| part == from || part == to;
        let cut = Link { state: LinkState::Cut, ..link };
        match self {
            Self::Isolated(part) if touches(part) => cut,
            Self::Deaf(part) if part == to => cut,
            Self::Mute(part) if part == from => cut,
            Self::Cut(one, other) if one != other && touches(one) && touches(other) => cut,
            Self::ZoneCut(zone) if (from.zone() == zone) != (to.zone() == zone) => cut,
            Self::Rejected(part) if touches(part) => Link { state: LinkState::Rejecting, ..link },
            Self::Congested(part) if touches(part) => Link { jitter: ms(60), bytes_per_second: Some(50_000), ..link },
            _ => link,
        }
    }
}

impl Site {
    pub async fn begin(&mut self, fault: Fault) {
        tracing::warn!("fault begins: {fault:?}");
        self.faults.push(fault);
        self.apply_faults();

        match fault {
            Fault::Dead(Part::Etcd) => self.cluster.stop_metadata(),
            Fault::Dead(part @ Part::Node(zone)) => {
                part.host().lose_power();
                self.cluster.crash_node(node_in(zone)).await;
            }
            Fault::Dead(part @ Part::Router(zone)) => {
                part.host().crash();
                self.routers.remove(&zone);
            }
            Fault::Dead(Part::Clients(_)) => panic!("the records of dead clients would be lost"),
            Fault::StoppedRouter(zone) => drop(self.routers.remove(&zone)),
            _ => {}
        }
    }

    pub async fn end(&mut self, fault: Fault) {
        tracing::warn!("fault ends: {fault:?}");
        self.faults.retain(|other| *other != fault);

        match fault {
            Fault::Dead(Part::Etcd) => self.cluster.resume_metadata(),
            Fault::Dead(part @ Part::Node(zone)) => {
                // The start needs a few steps with a CPU. Another fault can delay the registration that follows.
                part.host().limit_cpu(100);
                let _ = timeout(ms(5), self.cluster.restart_node(node_in(zone))).await;
                assert!(self.cluster.node_address(node_in(zone)).is_some(), "the node has not restarted");
            }
            Fault::Dead(Part::Router(zone)) | Fault::StoppedRouter(zone) => {
                self.routers
                    .entry(zone)
                    .or_insert_with(|| RouterProcess::start(zone, self.cluster.store().clone(), self.max_age));
            }
            _ => {}
        }
        self.apply_faults();
    }

    /// Lets a fault be present for 2 s in every 4.
    pub async fn flap(&mut self, fault: Fault, duration: Duration) {
        for _ in 0..duration.as_millis() / (2 * FLAP).as_millis() {
            self.begin(fault).await;
            sleep(FLAP).await;
            self.end(fault).await;
            sleep(FLAP).await;
        }
    }

    /// Derives the state of all links, CPUs and disks from the present faults.
    fn apply_faults(&self) {
        for (from, to) in pairs() {
            let healthy = healthy_link(from, to, self.round_trip);
            let link = self.faults.iter().fold(healthy, |link, fault| fault.apply_to(link, from, to));
            from.host().set_link_to(to.host(), link);
        }

        let has = |fault| self.faults.contains(&fault);
        for part in Part::all() {
            let percent = if has(Fault::Slow(part)) { 10 } else { 100 };
            part.host().limit_cpu(if has(Fault::Frozen(part)) { 0 } else { percent });
            part.host().set_fsync(if has(Fault::SlowDisk(part.zone())) { ms(150) } else { ms(1) });
        }
    }
}
