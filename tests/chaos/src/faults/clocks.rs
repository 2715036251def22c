//! Changes the wall clock of a node through a failpoint. The machine's own clock is not touched. The fault is verified
//! by the node's failpoint status.

use super::FaultInjector;
use anyhow::Result;
use fulcrum_types::NodeId;

impl FaultInjector<'_> {
    pub(super) async fn jump_clock(&mut self, node: NodeId, seconds: i64) -> Result<()> {
        let line = format!("clock {seconds}");
        self.backend.set_failpoints(node, &line).await?;
        self.until_reported(node, &format!("set {line}")).await
    }
}
