//! Disk faults: full disks, and fsyncs that hang or fail. They are verified by test writes and by the node's failpoint
//! status.

use super::FaultInjector;
use crate::backend::Member;
use anyhow::{Result, bail};
use fulcrum_types::NodeId;
use std::time::Duration;

/// Time limit for a node to report a failpoint. A node checks its failpoints continuously, and syncs with every write.
const SEEN_WITHIN: Duration = Duration::from_secs(3);
const STALL: &str = "sync stall";
const FAIL: &str = "sync error";

impl FaultInjector<'_> {
    pub(super) async fn fill(&mut self, node: NodeId) -> Result<()> {
        self.backend.fill(node).await?;
        if self.backend.takes_data(node).await? {
            bail!("the disk was filled but still accepts data");
        }
        Ok(())
    }

    pub(super) async fn unfill(&mut self, node: NodeId) -> Result<()> {
        self.backend.unfill(node).await?;
        if !self.backend.takes_data(node).await? {
            bail!("the disk has free space again but accepts no data");
        }
        self.start_if_gone(Member::Node(node)).await
    }

    pub(super) async fn stall_sync(&mut self, node: NodeId) -> Result<()> {
        self.backend.set_failpoints(node, STALL).await?;
        self.until_reported(node, &format!("met {STALL}")).await
    }

    pub(super) async fn fail_sync(&mut self, node: NodeId) -> Result<()> {
        self.backend.set_failpoints(node, FAIL).await?;
        self.until_reported(node, &format!("met {FAIL}")).await
    }

    /// Removes all failpoints of a node, and starts the node again if it has ended.
    pub(super) async fn clear_failpoints(&mut self, node: NodeId) -> Result<()> {
        self.backend.set_failpoints(node, "").await?;
        self.start_if_gone(Member::Node(node)).await?;
        self.until("the node has no failpoint", SEEN_WITHIN, async |backend| {
            Ok(backend.failpoints(node).await?.is_empty())
        })
        .await
    }

    /// Waits until the node reports `line`. It reports `set` for an active failpoint, and `met` once an fsync hits it.
    pub(super) async fn until_reported(&mut self, node: NodeId, line: &str) -> Result<()> {
        self.until(line, SEEN_WITHIN, async |backend| {
            Ok(backend.failpoints(node).await?.lines().any(|said| said == line))
        })
        .await
    }
}
