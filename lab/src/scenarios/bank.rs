//! Two accounts in different groups. A transfer between them needs two-phase commit.

use super::stage::{Failure, Stage, Wait};
use super::target::new_key;
use crate::lab::spec;
use fulcrum_client::{Client, Error, KeyspaceSpec, ListInDoubt, TransactionResult};
use fulcrum_types::{GroupId, Mode, NodeId};

/// The keyspace of the accounts. The workload does not use it, so the logs contain only the transfers.
pub(super) const KEYSPACE: &str = "bank";
/// The balance of a new account.
pub(super) const OPENING_BALANCE: i64 = 100;

/// The index of account A in the arrays of [`Accounts`].
pub(super) const A: usize = 0;
/// The index of account B.
pub(super) const B: usize = 1;

/// The accounts A and B.
pub(super) struct Accounts<'a> {
    pub(super) keys: [String; 2],
    /// The primary of each account's group, before the first fault.
    pub(super) primaries: [NodeId; 2],
    pub(super) groups: [GroupId; 2],
    stage: &'a Stage<'a>,
}

impl<'a> Accounts<'a> {
    /// Creates the accounts in two new groups with `replicas` replicas each, and gives these groups one diagram.
    pub(super) async fn open(stage: &'a Stage<'a>, replicas: u32) -> Result<Self, Failure> {
        // New groups first fill the emptiest node, such as one that was drained. Further groups reach a second node.
        let map = stage.lab.map().await?;
        let mut hosted: Vec<usize> = stage.lab.nodes().into_iter().map(|node| map.groups_on(node).count()).collect();
        hosted.sort_unstable();
        let groups_for_emptiest_node = (hosted[1] - hosted[0]) as u32;
        let raft = spec(Mode::Raft, 2 + groups_for_emptiest_node);
        stage.create(KEYSPACE, KeyspaceSpec { replication_factor: Some(replicas), ..raft }).await?;

        let status = stage.lab.settle().await?;
        let map = stage.lab.map().await?;
        let groups = status.groups.iter().filter(|group| group.keyspace == KEYSPACE);
        let mut led: Vec<_> = groups.filter_map(|group| Some((GroupId(group.id), NodeId(group.primary?)))).collect();
        // The first and the last group then have different primaries, if any two have.
        led.sort_by_key(|(_, primary)| *primary);
        let [(a, primary_a), .., (b, primary_b)] = led[..] else {
            return Err(Failure::not_shown(format!("{KEYSPACE} has fewer than 2 primaries")));
        };

        let keys = [new_key(&map, a, "A"), new_key(&map, b, "B")];
        for key in &keys {
            stage.lab.client().keyspace(KEYSPACE).put(key, OPENING_BALANCE.to_string()).send().await?;
        }
        stage.note(format!("A is in {a} and B in {b}; each has {OPENING_BALANCE}"));
        stage.draw(&[a, b]);
        Ok(Self { keys, primaries: [primary_a, primary_b], groups: [a, b], stage })
    }

    /// Sets the balances in one transaction. The group of A is its home group.
    pub(super) async fn commit(&self, client: &Client, balances: [i64; 2]) -> Result<TransactionResult<()>, Error> {
        let [a, b] = &self.keys;
        let [in_a, in_b] = balances;
        client.commit().put(KEYSPACE, a, in_a.to_string()).put(KEYSPACE, b, in_b.to_string()).await
    }

    /// Reads both balances at one moment.
    pub(super) async fn balances(&self) -> Result<[i64; 2], Failure> {
        let keys = self.keys.clone().map(|key| (KEYSPACE.to_owned(), key));
        let snapshot = self.stage.lab.client().transactions().snapshot(keys).await?;
        Ok([A, B].map(|account| balance(snapshot.values[account].as_ref().map(|found| &*found.value))))
    }

    /// Returns whether a transaction is in doubt in the group of [`A`] or [`B`], once that group answers.
    pub(super) async fn is_in_doubt(&self, account: usize) -> Result<bool, Failure> {
        let group = self.groups[account];
        let wait = Wait::new(format!("an answer from {group}"));
        loop {
            let filter = ListInDoubt { keyspace: Some(KEYSPACE.to_owned()), ..ListInDoubt::default() };
            let listed = self.stage.lab.client().admin().in_doubt(filter).await?;
            if !listed.silent.contains(&group) {
                return Ok(listed.transactions.iter().any(|(reporter, _)| *reporter == group));
            }
            wait.pause().await?;
        }
    }

    /// Waits until no transaction holds a lock.
    pub(super) async fn until_unlocked(&self) -> Result<(), Failure> {
        let wait = Wait::new("a decision for every transaction in doubt");
        while self.is_in_doubt(A).await? || self.is_in_doubt(B).await? {
            wait.pause().await?;
        }
        Ok(())
    }
}

/// A missing or malformed balance counts as 0, so that the check of the balances fails.
pub(super) fn balance(value: Option<&[u8]>) -> i64 {
    let text = String::from_utf8_lossy(value.unwrap_or_default());
    text.parse().unwrap_or(0)
}
