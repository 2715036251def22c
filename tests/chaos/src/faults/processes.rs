//! Process faults: killed, paused and terminated members. They are verified by the state of the process.

use super::links::{among, around, between};
use super::{FaultInjector, InjectedFault};
use crate::backend::{Condition, Member, Signal};
use anyhow::{Context, Result, bail};
use fulcrum_lab::checked_load::{nanos, now, sleep_until};
use fulcrum_lab::fault::{Direction, Peers};
use fulcrum_types::NodeId;
use std::time::Duration;

const DIES_WITHIN: Duration = Duration::from_secs(2);
/// Time limit for a graceful shutdown. A node transfers its primaries for at most 3 s, then syncs its data.
const DRAINS_WITHIN: Duration = Duration::from_secs(15);
/// Time limit for a node to start with an empty disk. The node's old lease in the metadata store expires after 10 s.
/// Then the node's replicas must be rebuilt.
const TAKEN_WITHIN: Duration = Duration::from_secs(30);
const START_EVERY: Duration = Duration::from_millis(250);
/// Time between blocking the links and killing the node. During this time, an `async` primary can acknowledge writes
/// that its backups do not receive.
const LAST_WORDS: Duration = Duration::from_millis(80);
/// How long `Fault::KillLeavingHub` isolates the hub before it kills the primary. The hub is the only node that can
/// later reach all other survivors. The time is long enough for every group to commit writes, but too short for a lease
/// to expire.
const HUB_LAGS: Duration = Duration::from_millis(300);

impl FaultInjector<'_> {
    pub(super) async fn kill(&mut self, member: Member) -> Result<()> {
        self.backend.signal(member, Signal::Kill).await?;
        self.until_condition(member, Condition::Gone, DIES_WITHIN).await
    }

    /// Partitions a node from the other nodes, then kills it. The links stay blocked until the node restarts.
    /// Otherwise, the kernel would still send the data left in the dead process's socket buffers.
    pub(super) async fn kill_unheard(&mut self, member: Member, injected: &mut InjectedFault) -> Result<()> {
        injected.links = between(self.backend.members(), member, Peers::Nodes, Direction::Both);
        self.partition_unseen(&injected.links).await?;
        injected.at = now();
        if !self.backend.network_outlives_members() {
            self.see_partition(&injected.links).await?;
        }
        sleep_until(injected.at + nanos(LAST_WORDS)).await;
        self.kill(member).await?;
        self.see_partition(&injected.links).await
    }

    /// Injects `Fault::KillLeavingHub`: kills the primary and leaves only one node, the hub, connected to all other
    /// survivors. The hub is isolated until the primary is dead, so that it lacks the most recent writes.
    pub(super) async fn kill_leaving_hub(&mut self, member: Member, injected: &mut InjectedFault) -> Result<()> {
        let mut nodes = self.backend.members();
        nodes.retain(|other| matches!(other, Member::Node(_)));
        let others: Vec<Member> = nodes.iter().copied().filter(|node| *node != member).collect();
        let (hub, rest) = others.split_first().context("the cluster has only one node")?;
        injected.links = [among(rest), around(&nodes, &[member])].concat();
        // The survivors are separated before the kill. Otherwise they could elect a primary before the links are blocked.
        let before_kill = [among(rest), around(&nodes, &[*hub])].concat();
        self.partition_unseen(&before_kill).await?;
        tokio::time::sleep(HUB_LAGS).await;
        injected.at = now();
        self.kill(member).await?;
        let blocked: Vec<_> = injected.links.iter().copied().filter(|link| !before_kill.contains(link)).collect();
        self.partition_unseen(&blocked).await?;
        self.mend_unseen(&around(&others, &[*hub])).await?;
        self.see_partition(&injected.links).await
    }

    pub(super) async fn revive(&mut self, injected: &InjectedFault) -> Result<()> {
        self.mend_unseen(&injected.links).await?;
        self.start(injected.member).await?;
        self.see_mended(&injected.links).await
    }

    pub(super) async fn lose_disk(&mut self, node: NodeId) -> Result<()> {
        self.kill(Member::Node(node)).await?;
        self.backend.wipe(node).await
    }

    pub(super) async fn pause(&mut self, member: Member) -> Result<()> {
        self.backend.signal(member, Signal::Stop).await?;
        self.until_condition(member, Condition::Stopped, DIES_WITHIN).await
    }

    pub(super) async fn unpause(&mut self, member: Member) -> Result<()> {
        self.backend.signal(member, Signal::Continue).await?;
        self.until_condition(member, Condition::Running, DIES_WITHIN).await
    }

    pub(super) async fn drain(&mut self, member: Member) -> Result<()> {
        self.backend.signal(member, Signal::Terminate).await?;
        self.until_condition(member, Condition::Gone, DRAINS_WITHIN).await
    }

    pub(super) async fn start(&mut self, member: Member) -> Result<()> {
        self.backend.start(member).await?;
        self.until_condition(member, Condition::Running, DIES_WITHIN).await
    }

    /// Starts a node with an empty data directory repeatedly, like a process supervisor. The cluster rejects the node
    /// until the lease of its previous incarnation has expired.
    pub(super) async fn start_until_taken(&mut self, member: Member) -> Result<()> {
        let until = now() + nanos(TAKEN_WITHIN);
        loop {
            // Do not wait for the process to reach the running state. A node that the cluster rejects may exit before
            // the tool observes that state.
            if matches!(self.backend.condition(member).await?, Condition::Gone | Condition::Mixed) {
                self.backend.start(member).await?;
            }
            tokio::time::sleep(START_EVERY).await;
            match self.backend.ready(member).await {
                Ok(()) => return Ok(()),
                Err(why) if now() > until => bail!("{member} does not become ready with an empty disk: {why}"),
                Err(_) => {}
            }
        }
    }

    pub(super) async fn start_if_gone(&mut self, member: Member) -> Result<()> {
        match self.backend.condition(member).await? {
            Condition::Gone | Condition::Mixed => self.start(member).await,
            Condition::Running | Condition::Stopped => Ok(()),
        }
    }

    pub(super) async fn until_condition(&mut self, member: Member, wanted: Condition, within: Duration) -> Result<()> {
        let what = format!("{member} is {wanted:?}");
        self.until(&what, within, async |backend| {
            let seen = backend.condition(member).await.context("cannot check the process")?;
            Ok(seen == wanted)
        })
        .await
    }
}
