//! Selects a leaderless group for a script, and sends requests directly to its replicas.
//!
//! An eventual read asks only the replica that receives it. These reads therefore repair nothing, and a script observes
//! background repair alone.

use super::stage::{Failure, Stage, Wait};
use super::target::{REQUEST_WITHIN, new_key};
use super::words::list;
use crate::lab::direct::put_request;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_client::{Error, SiblingsResult};
use fulcrum_types::{GroupId, Level, NodeId, Receipt};

/// The replicas of a leaderless group, and a key of the group that only this run uses.
pub(super) struct Peers<'a> {
    /// The replica that the script's faults affect.
    pub(super) chosen: NodeId,
    /// Another replica.
    pub(super) other: NodeId,
    pub(super) key: String,
    pub(super) replicas: Vec<NodeId>,
    pub(super) keyspace: &'static str,
    stage: &'a Stage<'a>,
}

impl<'a> Peers<'a> {
    /// Selects the first group of `keyspace`, and gives it a diagram.
    pub(super) async fn select(stage: &'a Stage<'a>, keyspace: &'static str) -> Result<Self, Failure> {
        let status = stage.lab.settle().await?;
        let map = stage.lab.map().await?;
        let found = status.groups.iter().find(|group| group.keyspace == keyspace && group.in_sync.len() >= 2);
        let found = found.ok_or_else(|| Failure::not_shown(format!("{keyspace} has no group with 2 replicas")))?;

        let group = GroupId(found.id);
        let quorum = found.write_quorum;
        let replicas: Vec<NodeId> = found.in_sync.iter().copied().map(NodeId).collect();
        let chosen = replicas[0];
        let other = replicas[1];

        stage.note(format!("{keyspace}/{group} (leaderless, W = {quorum}) has replicas on {}", list(&replicas)));
        stage.draw(&[group]);
        Ok(Self { chosen, other, key: new_key(&map, group, "x"), replicas, keyspace, stage })
    }

    /// Writes the key at one replica, and adds a note. The write replaces the values that `context` covers.
    pub(super) async fn write(&self, node: NodeId, value: &str, context: &Bytes) -> Result<Receipt, Failure> {
        let put = v1::PutRequest { context: context.clone(), ..put_request(self.keyspace, &self.key, value) };
        let receipt = self.stage.lab.put_at(node, put, REQUEST_WITHIN).await?;
        let key = &self.key;
        let durable = list(&receipt.acknowledged_by);
        self.stage.note(format!("{node} sets {key} to {value} (receipt: durable on {durable})"));
        Ok(receipt)
    }

    /// Reads the key at one replica.
    pub(super) async fn read(&self, node: NodeId, level: Level) -> Result<SiblingsResult, Error> {
        let lab = self.stage.lab;
        lab.read_siblings_at(node, self.keyspace, &self.key, level, REQUEST_WITHIN).await
    }

    /// Waits until the replica on `node` has exactly the `expected` values, which are sorted. Returns their context.
    pub(super) async fn until_at(&self, node: NodeId, expected: &[&str]) -> Result<Bytes, Failure> {
        let wait = Wait::new(format!("{} as the values at {node}", list(expected)));
        loop {
            let read = self.read(node, Level::Eventual).await?;
            if values(&read) == expected {
                return Ok(read.context);
            }
            wait.pause().await?;
        }
    }

    /// Like [`Self::until_at`], for all replicas. Adds a note.
    pub(super) async fn until_everywhere(&self, expected: &[&str]) -> Result<Bytes, Failure> {
        let mut context = Bytes::new();
        for node in &self.replicas {
            context = self.until_at(*node, expected).await?;
        }
        self.stage.note(format!("every replica returns {}", expected.join(" and ")));
        Ok(context)
    }

    /// Keeps the current partition for a moment, and then checks that a replica still has only `expected`.
    pub(super) async fn keeps_only(&self, node: NodeId, expected: &str) -> Result<(), Failure> {
        self.stage.linger().await;
        let found = values(&self.read(node, Level::Eventual).await?);
        if found != [expected] {
            return Err(Failure::not_shown(format!(
                "despite the partition, {node} returns [{}] instead of {expected}",
                list(found)
            )));
        }
        self.stage.note(format!("{node} returns only {expected}"));
        Ok(())
    }
}

/// Returns the values of a read as sorted text.
pub(super) fn values(read: &SiblingsResult) -> Vec<String> {
    let texts = read.values.iter().map(|sibling| String::from_utf8_lossy(&sibling.value));
    let mut values: Vec<String> = texts.map(Into::into).collect();
    values.sort();
    values
}
