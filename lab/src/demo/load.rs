//! The load: clients in all zones read and write the imported keys at a fixed rate, while a node and the coordinator
//! crash.

use super::bank::Banks;
use super::setup::Record;
use super::{Demo, RECOVER_WITHIN};
use crate::checked_load::traffic::{OperationMix, Pace, Traffic, levels_of};
use crate::checked_load::{ClientRecords, DEADLINE, PlacedKey};
use crate::fault::Fault;
use crate::local_cluster::Zone;
use crate::ycsb::KeyDistribution;
use anyhow::{Result, ensure};
use fulcrum_client::GroupStatus;
use fulcrum_cluster::Keyspace;
use fulcrum_terminal::span;
use fulcrum_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Interval between the requests of one client. It is longer than the slowest write takes without a fault.
const REQUEST_EVERY: Duration = Duration::from_millis(200);
/// The node that crashes. It is in zone a, like all primaries.
const VICTIM: NodeId = NodeId(1);
/// Time from partitioning the node to killing it. Its `async` groups meanwhile acknowledge writes that are then lost.
const PARTITIONED_FOR: Duration = Duration::from_millis(500);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Describes the clients of a keyspace. The hot keys are spread over the data set, so that every group has some.
fn traffic_of(keyspace: &Keyspace, data: &[Record]) -> Traffic {
    let keys = data.iter().map(|(key, _)| PlacedKey { key: key.clone(), group: keyspace.group_of(key) });
    Traffic::new(keys.collect(), OperationMix::READS_AND_PUTS, Pace::Interval(REQUEST_EVERY))
        .with_distribution(KeyDistribution::Zipfian)
        .with_levels(levels_of(keyspace.options.mode))
}

impl Demo<'_> {
    /// Runs the load and the bank with their faults. Returns the operations of the load.
    pub(super) async fn load(
        &self,
        keyspaces: &[Arc<Keyspace>],
        data: &[Record],
        banks: &Banks,
    ) -> Result<ClientRecords> {
        let bank_clients = self.start_bank_clients(banks).await?;
        let clients = self.start_clients(keyspaces, data).await?;
        let description = format!("{} clients in all zones read and write, and a bank moves money", clients.len());
        self.story.step(2, "Load", &description);

        self.inject_faults().await?;

        self.context.stop();
        bank_clients.join_all().await;
        Ok(clients.join_all().await.into_iter().collect())
    }

    /// Starts the clients of each keyspace in each zone.
    async fn start_clients(&self, keyspaces: &[Arc<Keyspace>], data: &[Record]) -> Result<JoinSet<ClientRecords>> {
        let mut clients = JoinSet::new();
        for keyspace in keyspaces {
            let traffic = traffic_of(keyspace, data);
            for zone in Zone::ALL {
                let target = self.lab.client_in(zone).await?.keyspace(&keyspace.name).within(DEADLINE);
                for _ in 0..self.options.clients {
                    let number = clients.len() as u64;
                    clients.spawn(traffic.clone().run(self.context.clone(), target.clone(), number));
                }
            }
        }
        Ok(clients)
    }

    /// Kills a node and the coordinator, and restarts the node. Returns when the load must end.
    async fn inject_faults(&self) -> Result<()> {
        let Self { lab, story, .. } = self;
        let began = Instant::now();
        // The faults happen at fixed fractions of the load's duration.
        let after_tenths = |tenths: u32| sleep_until(began + self.options.duration * tenths / 10);

        after_tenths(2).await;
        let groups = self.pending_failovers().await?;
        lab.begin(Fault::ISOLATE, VICTIM).await;
        sleep(PARTITIONED_FOR).await;
        lab.begin(Fault::Kill, VICTIM).await;
        story.event(began, &format!("{VICTIM}, the primary of {groups} groups, is cut off and then killed"));

        // Restart the node only after the failovers. Otherwise its replicas could stay primaries.
        self.wait_for_failovers().await?;
        story.event(began, "all these groups have a new primary");

        after_tenths(5).await;
        lab.kill_coordinator().await;
        story.event(began, "the bank's router and coordinator are killed");

        after_tenths(6).await;
        lab.heal().await?;
        story.event(began, &format!("{VICTIM} restarts with the data that it had synced"));

        after_tenths(10).await;
        Ok(())
    }

    /// Waits until no group needs a failover, for at most [`RECOVER_WITHIN`].
    async fn wait_for_failovers(&self) -> Result<()> {
        let deadline = Instant::now() + RECOVER_WITHIN;
        while self.pending_failovers().await? > 0 {
            ensure!(Instant::now() < deadline, "a group has no primary {} after the crash", span(RECOVER_WITHIN));
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Counts the groups that still need a failover.
    async fn pending_failovers(&self) -> Result<usize> {
        let status = self.client.admin().status(None).await?;
        Ok(status.groups.iter().filter(|group| needs_failover(group)).count())
    }
}

/// Whether a group has its primary on the victim, or has no primary that serves.
fn needs_failover(group: &GroupStatus) -> bool {
    !group.is_leaderless() && (!group.ready || group.primary == Some(VICTIM.0))
}
