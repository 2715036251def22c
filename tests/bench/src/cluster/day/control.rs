//! The control: a separate cluster on the same machine, which only ever receives 10 requests/s.
//!
//! It shares the cores and the disk with the measured cluster, but no process. Its latency thus shows the delays that
//! the machine causes, and that no scheduler within a cluster can prevent.

use super::clients::{Clients, Workload};
use super::phases::GROUPS;
use super::site::{REPLICAS, Site};
use crate::scenario;
use anyhow::Result;
use fulcrum_client::Mode;

/// A keyspace for 10 requests/s, in the control or in the measured cluster.
pub(super) struct LightLoad<'a> {
    site: &'a Site<'a>,
    mode: Mode,
}

impl<'a> LightLoad<'a> {
    pub(super) async fn create(site: &'a Site<'a>, mode: Mode) -> Result<Self> {
        let keyspace = scenario::keyspace(&site.client, mode.name(), mode, REPLICAS, GROUPS).await?;
        // The router connects to the primaries now, so that this delays no measured request.
        scenario::fill(&keyspace, 100).await?;
        Ok(Self { site, mode })
    }

    pub(super) async fn start(&self) -> Result<Clients> {
        Clients::start(self.site, Workload { modes: vec![self.mode], connections: 1, watches: 0, locks: 0 }).await
    }
}
