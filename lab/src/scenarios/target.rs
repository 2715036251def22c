//! Selects the groups that a script uses, gives their replicas the roles that it needs, and sends requests directly to
//! these replicas. A router would hide a replica's errors by retrying elsewhere.
//!
//! For example, `stage.arrange([("feed", Role::Primary), ("ledger", Role::Backup)])` returns a node and two
//! [`Target`]s. The node is the primary of the first and a backup of the second, so one fault of the node hits both
//! roles.

use super::stage::{Failure, Stage, Wait};
use super::words::{self, list};
use crate::lab::Lab;
use crate::timers::FAILOVER_WITHIN;
use fulcrum_api::task;
use fulcrum_client::{ClusterStatus, Error, GetResult, GroupStatus, Session};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{Epoch, GroupId, Level, NodeId, Receipt, RequestError, Role};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Deadline of one request. It exceeds the 2 s after which a primary without a quorum answers with an error.
pub(super) const REQUEST_WITHIN: Duration = Duration::from_secs(5);

/// The name of the keys that a script uses only to wait for a state. Diagrams hide them, like those of the workload.
pub(super) const POLL: &str = "item/poll";

/// Makes keys unique, so that a run never sees the values of an earlier run.
static NEXT_KEY: AtomicU64 = AtomicU64::new(1);

/// A group that a script uses, with the roles that its replicas had before the first fault.
pub(super) struct Target {
    pub(super) keyspace: String,
    pub(super) group: GroupId,
    pub(super) epoch: Epoch,
    pub(super) primary: NodeId,
    pub(super) backups: Vec<NodeId>,
    /// A key of the group that only this run uses. [`Stage::arrange`] sets it to 1 on every replica.
    pub(super) key: String,
    lab: Lab,
    map: Arc<ClusterMap>,
}

/// A read that returned an older value than the last acknowledged write.
pub(super) struct StaleRead {
    pub(super) got: GetResult,
    /// The value of the last write, which the read has missed.
    pub(super) new_value: u64,
    pub(super) write_receipt: Receipt,
    /// Time from the acknowledgement of that write to the start of the read.
    pub(super) age: Duration,
}

impl Stage<'_> {
    /// Selects a node and one group of each keyspace. Moves primaries until the node has the wanted role in each group.
    /// Each group gets a diagram.
    pub(super) async fn arrange<const N: usize>(
        &self,
        wanted: [(&str, Role); N],
    ) -> Result<(NodeId, [Target; N]), Failure> {
        self.arrange_among(&self.lab.nodes(), wanted).await
    }

    /// Like [`Self::arrange`], but selects one of `nodes`.
    pub(super) async fn arrange_among<const N: usize>(
        &self,
        nodes: &[NodeId],
        wanted: [(&str, Role); N],
    ) -> Result<(NodeId, [Target; N]), Failure> {
        let status = self.lab.settle().await?;
        let selections = nodes.iter().filter_map(|node| select_groups(&status, *node, &wanted));
        let Selection { node, groups, .. } = selections
            .min_by_key(|selection| selection.primary_moves)
            .ok_or_else(|| Failure::not_shown("no node has a replica of each keyspace; start the lab with 5 nodes"))?;
        for (group, (_, role)) in groups.iter().zip(wanted) {
            self.assign_role(group, node, role).await?;
        }

        // Read the new roles, and give each group a key that all its replicas have.
        let moved = self.lab.settle().await?;
        let map = self.lab.map().await?;
        let mut targets = Vec::new();
        for group in groups {
            let group = moved.groups.iter().find(|moved| moved.id == group.id).unwrap_or(group);
            let target = Target::new(self.lab, &map, group)?;
            target.write_everywhere().await?;
            targets.push(target);
        }

        for target in &targets {
            self.draw(&[target.group]);
        }
        // The request wakes every node, so that the recording has its replicas before the script kills one.
        self.lab.status().await?;

        let roles = targets.iter().zip(wanted);
        let roles = roles.map(|(target, (_, role))| format!("{role} of {target}"));
        self.note(format!("{node} is {}", list(roles)));
        let targets = targets.try_into().ok().expect("a selection has one group per keyspace");
        Ok((node, targets))
    }

    /// Moves the primary of `group` to `node` or away from it, unless the node already has `role`.
    async fn assign_role(&self, group: &GroupStatus, node: NodeId, role: Role) -> Result<(), Failure> {
        let mut candidates = group.primary.iter().chain(&group.in_sync);
        let primary = match role {
            Role::Primary => candidates.find(|candidate| **candidate == node.0),
            _ => candidates.find(|candidate| **candidate != node.0),
        };
        if let Some(primary) = primary {
            self.lab.move_primary(GroupId(group.id), NodeId(*primary)).await?;
        }
        Ok(())
    }
}

/// A node, and one of its groups for each wanted keyspace.
struct Selection<'a> {
    node: NodeId,
    groups: Vec<&'a GroupStatus>,
    /// Number of groups whose primary must move, so that the node gets the wanted roles.
    primary_moves: usize,
}

/// Prefers the groups in which `node` already has the wanted role. Returns `None` if it lacks one of the keyspaces.
fn select_groups<'a>(status: &'a ClusterStatus, node: NodeId, wanted: &[(&str, Role)]) -> Option<Selection<'a>> {
    let mut selection = Selection { node, groups: Vec::new(), primary_moves: 0 };
    for (keyspace, role) in wanted {
        let must_move = |group: &GroupStatus| (group.primary == Some(node.0)) != (*role == Role::Primary);
        let hosted =
            status.groups.iter().filter(|group| group.keyspace == *keyspace && group.in_sync.contains(&node.0));
        let group = hosted.min_by_key(|group| must_move(group))?;

        if must_move(group) {
            selection.primary_moves += 1;
        }
        selection.groups.push(group);
    }
    Some(selection)
}

/// Returns an unused key of `group` that begins with `name`. The group must be in `map`.
pub(crate) fn new_key(map: &ClusterMap, group: GroupId, name: &str) -> String {
    let keyspace = map.keyspace_of(group).expect("the group is in the map").id;
    loop {
        let key = format!("{name}/{}", NEXT_KEY.fetch_add(1, Ordering::Relaxed));
        if map.group_of(keyspace, key.as_bytes()) == Some(group) {
            return key;
        }
    }
}

impl Target {
    /// Records the roles in `group`. Fails if it has no primary.
    fn new(lab: &Lab, map: &Arc<ClusterMap>, group: &GroupStatus) -> Result<Self, Failure> {
        let id = GroupId(group.id);
        let primary = match group.primary {
            Some(primary) if map.keyspace_of(id).is_some() => NodeId(primary),
            _ => return Err(Failure::not_shown(format!("{id} has no primary"))),
        };

        Ok(Self {
            keyspace: group.keyspace.clone(),
            group: id,
            epoch: Epoch(group.epoch),
            primary,
            backups: group.in_sync.iter().copied().map(NodeId).filter(|node| *node != primary).collect(),
            key: new_key(map, id, "x"),
            lab: lab.clone(),
            map: Arc::clone(map),
        })
    }

    /// Returns another unused key of the group that begins with `name`.
    pub(super) fn new_key(&self, name: &str) -> String {
        new_key(&self.map, self.group, name)
    }

    /// Sends one write to a replica.
    pub(super) async fn write_at(&self, node: NodeId, key: &str, value: &str) -> Result<Receipt, Error> {
        self.lab.write_at(node, &self.keyspace, key, value, REQUEST_WITHIN).await
    }

    /// Sends one read of [`Target::key`] to a replica.
    pub(super) async fn read_at(
        &self,
        node: NodeId,
        level: Level,
        session: Option<&Session>,
    ) -> Result<GetResult, Error> {
        let keyspace = &self.keyspace;
        let key = &self.key;
        self.lab.read_at(node, keyspace, key, level, session, REQUEST_WITHIN).await
    }

    /// Sets [`Target::key`] at the primary. Retries until the primary acknowledges the write.
    pub(super) async fn write(&self, value: &str) -> Result<Receipt, Failure> {
        self.write_at_any(&[self.primary], &self.key, value).await
    }

    /// Sets the unused [`Target::key`] to 1, and waits until every backup has it.
    pub(super) async fn write_everywhere(&self) -> Result<(), Failure> {
        self.write("1").await?;
        task::try_join_all(self.backups.iter().map(|backup| self.replicated_to(*backup))).await.map(drop)
    }

    /// Tries a write at each of `nodes` in turn, until one acknowledges it.
    async fn write_at_any(&self, nodes: &[NodeId], key: &str, value: &str) -> Result<Receipt, Failure> {
        let wait = Wait::new(format!("an acknowledged write to {self} at {}", list(nodes)));
        loop {
            for node in nodes {
                if let Ok(receipt) = self.write_at(*node, key, value).await {
                    return Ok(receipt);
                }
            }
            wait.pause().await?;
        }
    }

    /// Waits until a former backup acknowledges a write, and adds a note. Returns that node and the time since `since`.
    /// Fails if the wait takes more than 10 s.
    pub(super) async fn failover(&self, stage: &Stage<'_>, since: Instant) -> Result<(NodeId, Duration), Failure> {
        let began = Instant::now();
        let receipt = self.write_at_any(&self.backups, &self.new_key(POLL), "1").await?;
        if began.elapsed() > FAILOVER_WITHIN {
            let took = words::span(began.elapsed());
            let limit = FAILOVER_WITHIN.as_secs();
            return Err(Failure::not_shown(format!("the failover of {self} took {took}, and the limit is {limit} s")));
        }

        let node = receipt.replica;
        let took = since.elapsed();
        let receipt = words::write_receipt(&receipt);
        stage.note(format!("{self}: {node} acknowledges a write after {} ({receipt})", words::span(took)));
        Ok((node, took))
    }

    /// Like [`Self::failover`], but also checks that [`Target::key`] still has `value`.
    pub(super) async fn lossless_failover(
        &self,
        stage: &Stage<'_>,
        since: Instant,
        value: &str,
    ) -> Result<Duration, Failure> {
        let (primary, took) = self.failover(stage, since).await?;
        let found = words::value(&self.read_at(primary, Level::Linearizable, None).await?);
        if found != value {
            let key = &self.key;
            return Err(Failure::broken(format!(
                "{self} acknowledged {key} = {value}, and returns {found} after the failover"
            )));
        }
        Ok(took)
    }

    /// Tries to write at the former backups for `time`. Each of them must answer that it is not the primary.
    pub(super) async fn stays_without_primary(&self, time: Duration) -> Result<(), Failure> {
        let until = Instant::now() + time;
        let key = self.new_key(POLL);
        let wait = Wait::new(format!("answers from the backups of {self}"));

        while Instant::now() < until {
            for node in &self.backups {
                let instead = match self.write_at(*node, &key, "1").await {
                    Err(Error::Request(RequestError::NotPrimary { .. } | RequestError::NoMajority { .. })) => continue,
                    Err(error) => format!("failed with {}", words::error(&error)),
                    Ok(_) => "succeeded".to_owned(),
                };
                return Err(Failure::not_shown(format!(
                    "{self} was expected to have no primary, but a write at {node} {instead}"
                )));
            }
            wait.pause().await?;
        }
        Ok(())
    }

    /// Provokes a stale read at a `backup` whose link is delayed. Sets [`Target::key`] to the number after
    /// `last_value`, waits for `read_delay`, and reads the key. Repeats this until the backup returns an old value,
    /// because a busy machine can delay the read more than the link delays the write.
    pub(super) async fn stale_read(
        &self,
        backup: NodeId,
        level: Level,
        last_value: u64,
        read_delay: Duration,
    ) -> Result<StaleRead, Failure> {
        let wait = Wait::new(format!("an old value from {backup}"));
        let mut value = last_value;
        loop {
            // Each round writes a new value, so that every earlier value is stale.
            value += 1;
            let receipt = self.write(&value.to_string()).await?;
            let acknowledged = Instant::now();
            sleep(read_delay).await;

            // A failed read or a current value only leads to another round.
            let age = acknowledged.elapsed();
            if let Ok(got) = self.read_at(backup, level, None).await
                && got.value.is_some()
                && words::value(&got) != value.to_string()
            {
                return Ok(StaleRead { got, new_value: value, write_receipt: receipt, age });
            }
            wait.pause().await?;
        }
    }

    /// Waits until `backup` has a value for [`Target::key`].
    async fn replicated_to(&self, backup: NodeId) -> Result<(), Failure> {
        let wait = Wait::new(format!("a value of {} at {backup}", self.key));
        while self.read_at(backup, Level::Eventual, None).await?.value.is_none() {
            wait.pause().await?;
        }
        Ok(())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keyspace = self.map.keyspace_of(self.group);
        let mode = keyspace.map_or("", |keyspace| keyspace.options.mode.name());
        write!(f, "{}/{} ({mode})", self.keyspace, self.group)
    }
}
