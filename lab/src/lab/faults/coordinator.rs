//! A second router, whose coordinator the lab can kill. The first router serves the page and must survive.

use super::state::{Link, all_links};
use crate::lab::{KEYSPACES, Lab, LabError, connect};
use crate::mutex::lock;
use crate::scenarios::new_key;
use fulcrum_client::Client;
use fulcrum_os::{Clock, SystemClock};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// The delay of the links during [`Lab::kill_busy_coordinator`]. A group needs twice as long to replicate its vote.
const DELAY: Duration = Duration::from_millis(200);
/// The time from the start of that commit to the kill.
const KILL_AFTER: Duration = Duration::from_millis(300);

impl Lab {
    /// Starts the second router unless it runs. Returns a client that uses only this router.
    ///
    /// # Errors
    /// The metadata store is stopped.
    pub async fn start_coordinator(&self) -> Result<Client, LabError> {
        connect(self.start_second_router().await?).await
    }

    /// Starts the second router unless it runs. Returns its address.
    pub(crate) async fn start_second_router(&self) -> Result<SocketAddr, LabError> {
        let mut cluster = self.cluster().await?;
        let running = *lock(&self.inner.faults.coordinator);
        let address = match running {
            Some(address) => address,
            None => cluster.add_router().await?,
        };
        *lock(&self.inner.faults.coordinator) = Some(address);
        Ok(address)
    }

    /// Crashes the second router with its transactions. Returns false if it did not run.
    pub async fn kill_coordinator(&self) -> bool {
        let faults = &self.inner.faults;
        let Ok(mut cluster) = self.cluster().await else {
            return false;
        };
        let Some(address) = lock(&faults.coordinator).take() else {
            return false;
        };

        // The kill is not a lasting fault, so the history shows it only while the router crashes.
        let mut labels = lock(&faults.state).labels(&self.nodes());
        labels.push("coordinator killed".to_owned());
        lock(&faults.history).update(labels, SystemClock.now().wall_ms);
        let crashed = cluster.crash_router(address).await;
        // Record the labels of the lasting faults again, which ends that span.
        self.change(|_| {});
        crashed
    }

    /// Starts the second router, and kills it during the commit of one transaction across two groups. A running
    /// recording provides one of the groups if it can, and gets a diagram of both.
    pub(crate) async fn kill_busy_coordinator(&self) -> Result<(), LabError> {
        let client = self.start_coordinator().await?;
        let map = self.map().await?;
        let keyspaces = KEYSPACES.iter().filter_map(|(name, _)| map.keyspace_by_name(name));
        let mut groups = Vec::new();
        for keyspace in keyspaces.filter(|keyspace| keyspace.options.mode.is_strict()) {
            groups.extend(keyspace.slots.sets().keys().map(|group| (*group, keyspace.name.as_str())));
        }
        groups.sort_by_key(|(group, _)| !self.recorder().records(*group));
        let [(home, of_home), (other, of_other), ..] = groups[..] else {
            return Err(LabError("the lab's keyspaces lack 2 groups with transactions; play a scenario first".into()));
        };
        self.recorder().add_diagram(&[home, other]);
        let invoice = client.commit().put(of_home, new_key(&map, home, "invoice"), "paid");
        let commit = invoice.put(of_other, new_key(&map, other, "payment"), "booked");

        // The links with a fault of the user keep it.
        let mut links = all_links(&self.nodes());
        self.change(|state| {
            links.retain(|link| !state.links.contains_key(link));
            state.set_links(links.clone(), Some(Link::Slow(DELAY)));
        });
        // The commit stays pending until the kill. Dropping it earlier would cancel it.
        let mut commit = pin!(commit.into_future());
        let _ = timeout(KILL_AFTER, &mut commit).await;
        self.kill_coordinator().await;
        self.change(|state| state.set_links(links, None));
        Ok(())
    }
}
