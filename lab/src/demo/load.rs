//! The load: clients in all zones read and write the imported keys at a fixed rate, while a node and the coordinator
//! crash.

use super::setup::Record;
use super::{Demo, RECOVER_WITHIN};
use crate::local_cluster::Zone;
use crate::recorded::bank::Bank;
use crate::recorded::{ClientRecords, DEADLINE, LoadContext, PlacedKey, RecordingClient};
use crate::workload::levels;
use crate::ycsb::{KeyChooser, KeyDistribution};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, GroupStatus};
use fulcrum_cluster::Keyspace;
use fulcrum_terminal::span;
use fulcrum_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until};

/// Interval between the requests of one client. It is longer than the slowest write takes without a fault.
const REQUEST_EVERY: Duration = Duration::from_millis(200);
/// The node that crashes. It is in zone a, like all primaries.
const VICTIM: NodeId = NodeId(1);
/// Time from partitioning the node to killing it. Its `async` groups meanwhile acknowledge writes that are then lost.
const PARTITIONED_FOR: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// State that all clients share.
struct Load {
    context: Arc<LoadContext>,
    keys: Vec<Bytes>,
    /// Spreads the hot keys over the whole data set, so that every group has some.
    chooser: KeyChooser,
}

impl Load {
    /// Runs one client until the load ends. Half of its requests are reads, at all levels of the mode.
    async fn client(self: Arc<Self>, client: Client, keyspace: Arc<Keyspace>, number: u64) -> ClientRecords {
        let (mut rng, levels) = (self.context.rng(number), levels(keyspace.options.mode));
        let mut recorder = RecordingClient::new(self.context.clone(), client.keyspace(&keyspace.name).within(DEADLINE));
        let mut ticks = interval_at(Instant::now() + REQUEST_EVERY.mul_f64(rng.f64()), REQUEST_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.context.is_over() {
            ticks.tick().await;
            let key = self.keys[self.chooser.choose(&mut rng) as usize].clone();
            let place = PlacedKey { group: keyspace.group_of(&key), key };
            if rng.bool() {
                recorder.read(&place, levels[rng.usize(..levels.len())]).await;
            } else {
                recorder.put(&place).await;
            }
        }
        recorder.finish()
    }
}

impl Demo<'_> {
    /// Runs the load and the bank with their faults. Returns the operations of the load.
    pub(super) async fn load(
        &self,
        keyspaces: &[Arc<Keyspace>],
        data: &[Record],
        bank: &Arc<Bank>,
    ) -> Result<ClientRecords> {
        let load = Arc::new(Load {
            context: self.context.clone(),
            keys: data.iter().map(|(key, _)| key.clone()).collect(),
            chooser: KeyChooser::new(KeyDistribution::Zipfian, data.len() as u64),
        });
        let tellers = self.start_bank_clients(bank).await?;
        let mut clients = JoinSet::new();
        for zone in Zone::ALL {
            let client = self.lab.client_in(zone).await?;
            for keyspace in (0..self.options.clients).flat_map(|_| keyspaces) {
                let number = clients.len() as u64;
                clients.spawn(load.clone().client(client.clone(), keyspace.clone(), number));
            }
        }
        let about = format!("{} clients in all zones read and write, and a bank moves money", clients.len());
        self.story.step(2, "Load", &about);
        self.crashes().await?;
        self.context.stop();
        tellers.join_all().await;
        let mut records = ClientRecords::default();
        clients.join_all().await.into_iter().for_each(|client| records.join(client));
        Ok(records)
    }

    /// Kills a node and the coordinator, and restarts the node. Returns when the load must end.
    async fn crashes(&self) -> Result<()> {
        let (lab, story, began) = (self.lab, self.story, Instant::now());
        let after_tenths = |tenths: u32| sleep_until(began + self.options.duration * tenths / 10);
        after_tenths(2).await;
        let groups = self.groups_that_wait().await?;
        lab.isolate(VICTIM);
        sleep(PARTITIONED_FOR).await;
        lab.kill(VICTIM).await;
        story.event(began, &format!("{VICTIM}, the primary of {groups} groups, is cut off and then killed"));

        // Restart the node only after the failovers. Otherwise its replicas could stay primaries.
        let killed = Instant::now();
        while self.groups_that_wait().await? > 0 {
            ensure!(
                killed.elapsed() < RECOVER_WITHIN,
                "a group has no primary {} after the crash",
                span(RECOVER_WITHIN)
            );
            sleep(LOOK_EVERY).await;
        }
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

    /// Number of groups that have their primary on the victim, or have no primary that serves.
    async fn groups_that_wait(&self) -> Result<usize> {
        let waits = |group: &&GroupStatus| !group.is_leaderless() && (!group.ready || group.primary == Some(VICTIM.0));
        Ok(self.client.admin().status(None).await?.groups.iter().filter(waits).count())
    }
}
