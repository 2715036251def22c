//! Injects [faults](Fault) and removes them. Both steps are verified.
//!
//! If a requested fault was not present, the run proves nothing about the store. This module therefore observes the
//! cluster: the state of processes, test datagrams, test writes to disks, and the failpoint status of nodes. If a fault
//! cannot be verified, the run is invalid, which does not count as a pass.
//!
//! | file | faults |
//! | --- | --- |
//! | `processes` | kill, pause or shut down nodes, routers and etcd; lose the disk of a node |
//! | `links` | blocked and delayed links |
//! | `disks` | full disks, fsyncs that hang or fail |
//! | `clocks` | wall clocks that jump |
//! | `machines` | paused, restarted and drained machines of pods |
//!
//! [`heal`] removes all faults at once.

mod clocks;
mod disks;
pub mod heal;
mod links;
mod machines;
mod processes;

use crate::backend::{Backend, Condition, Link, Member};
use anyhow::{Context, Result, anyhow, bail};
use fulcrum_client::Admin;
use fulcrum_lab::checked_load::now;
use fulcrum_lab::fault::{Fault, MachineFault, Peers};
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The target of a fault. It is resolved to a specific cluster member when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultTarget {
    /// The node that leads the most groups of the run. Nodes that lead groups of both replication modes are preferred.
    Primary,
    /// A node that leads the fewest groups.
    Backup,
    /// The target of the previous fault.
    Same,
    /// The node with the given id.
    Node(NodeId),
    /// All nodes. The first node is recorded as the target.
    Nodes,
    /// The first router. The clients of the bank workload prefer it, unless a balancer chooses for them.
    Router,
    /// etcd.
    Etcd,
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultTarget::Primary => f.write_str("a primary"),
            FaultTarget::Backup => f.write_str("a backup"),
            FaultTarget::Same => f.write_str("the same node"),
            FaultTarget::Node(node) => write!(f, "node-{}", node.0),
            FaultTarget::Nodes => f.write_str("all nodes"),
            FaultTarget::Router => f.write_str("a router"),
            FaultTarget::Etcd => f.write_str("etcd"),
        }
    }
}

/// Whether a fault takes its target out of service, so that another node must acknowledge any later write.
#[must_use]
pub fn replaces_target(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::Kill
            | Fault::KillUnheard
            | Fault::KillLeavingHub
            | Fault::Minority
            | Fault::LoseDisk
            | Fault::Pause
            | Fault::Partition(Peers::All, _)
            | Fault::StallSync
            | Fault::FailSync
            | Fault::FillDisk
            | Fault::Machine(MachineFault::Pause | MachineFault::Restart)
    )
}

/// An injected fault.
#[derive(Clone, Debug)]
pub struct InjectedFault {
    /// The fault.
    pub fault: Fault,
    /// The member that has the fault.
    pub member: Member,
    /// The shard-nodes of that member.
    pub nodes: BTreeSet<NodeId>,
    /// The time immediately before the fault was injected, on the clients' clock.
    pub at: u64,
    /// Groups that the target led.
    pub led: BTreeSet<GroupId>,
    /// The affected links.
    pub(crate) links: Vec<Link>,
}

/// Injects and removes faults.
pub struct FaultInjector<'a> {
    /// The cluster.
    pub backend: &'a mut dyn Backend,
    /// Administrative client, which shows the primary of each group.
    pub admin: Admin,
    /// The keyspaces of the run.
    pub keyspaces: &'a [String],
    /// The previous target.
    pub last: Option<NodeId>,
    /// Nodes that currently have a fault. They are not selected again.
    pub hurt: BTreeSet<NodeId>,
}

impl FaultInjector<'_> {
    /// Selects a target, injects a fault, and verifies that it is present.
    ///
    /// # Errors
    /// The fault could not be injected or verified.
    pub async fn strike(&mut self, fault: Fault, target: FaultTarget) -> Result<InjectedFault> {
        let (member, led) = self.find(target).await?;
        let mut nodes = BTreeSet::new();
        if let Member::Node(node) = member {
            nodes = self.backend.nodes_of(node);
            self.last = Some(node);
            self.hurt.insert(node);
        }
        let mut injected = InjectedFault { fault, member, nodes, at: now(), led, links: Vec::new() };
        let what = || format!("cannot inject this fault into {member}: {fault}");
        match fault {
            Fault::Kill => self.kill(member).await,
            Fault::KillUnheard => self.kill_unheard(member, &mut injected).await,
            Fault::KillLeavingHub => self.kill_leaving_hub(member, &mut injected).await,
            Fault::Minority => {
                injected.links = links::around(&self.backend.members(), &[member, Member::Router(1)]);
                self.partition(&injected.links).await
            }
            Fault::LoseDisk => self.lose_disk(node_of(member)?).await,
            Fault::Pause => self.pause(member).await,
            Fault::Drain => self.drain(member).await,
            Fault::Partition(others, way) => {
                injected.links = links::between(self.backend.members(), member, others, way);
                self.partition(&injected.links).await
            }
            Fault::Delay(others, way, by) => {
                injected.links = links::between(self.backend.members(), member, others, way);
                self.slow(&injected.links, by).await
            }
            Fault::FillDisk => self.fill(node_of(member)?).await,
            Fault::StallSync => self.stall_sync(node_of(member)?).await,
            Fault::FailSync => self.fail_sync(node_of(member)?).await,
            Fault::JumpClock(seconds) => self.jump_clock(node_of(member)?, seconds).await,
            Fault::Machine(how) => self.hurt_machine(member, how).await,
            Fault::RollOut => self.backend.roll_out(member).await,
            _ => Err(anyhow!("no backend can inject it")),
        }
        .with_context(what)?;
        Ok(injected)
    }

    /// Removes a fault and verifies that it is gone.
    ///
    /// # Errors
    /// The fault could not be removed or is still present.
    pub async fn heal(&mut self, injected: &InjectedFault) -> Result<()> {
        let member = injected.member;
        if let Member::Node(node) = member {
            self.hurt.remove(&node);
        }
        let what = || format!("cannot remove this fault from {member}: {}", injected.fault);
        match injected.fault {
            Fault::LoseDisk => self.start_until_taken(member).await,
            Fault::Kill | Fault::Drain => self.start(member).await,
            Fault::KillUnheard | Fault::KillLeavingHub => self.revive(injected).await,
            Fault::Pause => self.unpause(member).await,
            Fault::Partition(..) | Fault::Minority | Fault::Delay(..) => self.mend(&injected.links).await,
            Fault::FillDisk => self.unfill(node_of(member)?).await,
            Fault::Machine(how) => self.heal_machine(member, how).await,
            Fault::RollOut => self.start(member).await,
            Fault::StallSync | Fault::FailSync | Fault::JumpClock(_) => self.clear_failpoints(node_of(member)?).await,
            _ => Err(anyhow!("no backend can inject it")),
        }
        .with_context(what)
    }

    async fn find(&mut self, target: FaultTarget) -> Result<(Member, BTreeSet<GroupId>)> {
        let member = match target {
            FaultTarget::Etcd => return Ok((Member::Etcd, BTreeSet::new())),
            FaultTarget::Router => return Ok((Member::Router(1), BTreeSet::new())),
            FaultTarget::Node(node) => Some(node),
            FaultTarget::Nodes => Some(NodeId(1)),
            FaultTarget::Same => self.last,
            FaultTarget::Primary | FaultTarget::Backup => None,
        };
        let status = self.admin.status(None).await.context("cannot read the cluster status")?;
        let ours = status.groups.iter().filter(|group| self.keyspaces.contains(&group.keyspace));
        let ours: Vec<_> = ours.collect();
        let mut up = Vec::new();
        for member in self.backend.members() {
            if let Member::Node(node) = member
                && !self.hurt.contains(&node)
                && self.backend.condition(member).await? == Condition::Running
            {
                up.push(node);
            }
        }
        let led = |number: NodeId| {
            let nodes = self.backend.nodes_of(number);
            ours.iter().filter(move |group| group.primary.is_some_and(|primary| nodes.contains(&NodeId(primary))))
        };
        let modes = |node| led(node).map(|group| group.mode).collect::<BTreeSet<_>>().len();
        let node = match (member, target) {
            (Some(node), _) => Some(node),
            (None, FaultTarget::Backup) => up.into_iter().min_by_key(|node| led(*node).count()),
            (None, _) => up.into_iter().max_by_key(|node| (modes(*node), led(*node).count())),
        };
        let node = node.with_context(|| format!("no running node can be the target: {target}"))?;
        let groups: BTreeSet<GroupId> = match target {
            FaultTarget::Nodes => ours.iter().map(|group| GroupId(group.id)).collect(),
            _ => led(node).map(|group| GroupId(group.id)).collect(),
        };
        if target == FaultTarget::Primary && groups.is_empty() {
            bail!("no running node leads a group");
        }
        Ok((Member::Node(node), groups))
    }

    /// Polls the condition `so` until it holds. Fails if it does not hold after `within`.
    async fn until(
        &mut self,
        what: &str,
        within: Duration,
        mut so: impl AsyncFnMut(&mut dyn Backend) -> Result<bool>,
    ) -> Result<()> {
        let until = now() + fulcrum_lab::checked_load::nanos(within);
        loop {
            if so(self.backend).await? {
                return Ok(());
            }
            if now() > until {
                bail!("not observed within {} ms: {what}", within.as_millis());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn node_of(member: Member) -> Result<NodeId> {
    match member {
        Member::Node(node) => Ok(node),
        other => bail!("{other} is not a shard-node"),
    }
}
