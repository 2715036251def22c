//! A second router, whose coordinator the lab can kill. The first router serves the page and must survive.

use crate::lab::{KEYSPACES, Lab, LabError, connect};
use crate::mutex::lock;
use fulcrum_client::Client;
use fulcrum_os::{Clock, SystemClock};
use futures::StreamExt;
use futures::stream;
use std::net::SocketAddr;
use std::time::Duration;

/// Number of concurrent transactions in [`Lab::kill_busy_coordinator`].
const TRANSACTIONS: usize = 64;
/// How long these transactions run before the coordinator is killed.
const BUSY_FOR: Duration = Duration::from_millis(300);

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

    /// Starts the second router, and kills it while it coordinates transactions across groups.
    pub(crate) async fn kill_busy_coordinator(&self) -> Result<(), LabError> {
        let client = self.start_coordinator().await?;
        let (keyspace, _) = KEYSPACES[0];
        let transactions = stream::iter(0_u64..).for_each_concurrent(TRANSACTIONS, |number| {
            let invoice = format!("invoice/{number}");
            let payment = format!("payment/{number}");
            let commit = client.commit().put(keyspace, invoice, "paid").put(keyspace, payment, "booked");
            async {
                // The pause keeps a transaction that fails at once from blocking the thread.
                if commit.await.is_err() {
                    tokio::time::sleep(BUSY_FOR).await;
                }
            }
        });

        let kill = async {
            tokio::time::sleep(BUSY_FOR).await;
            self.kill_coordinator().await;
        };
        tokio::select! {
            () = transactions => {}
            () = kill => {}
        }
        Ok(())
    }
}
