//! The requests whose latencies the advice predicts, and keys that spread them evenly over the groups.

use crate::scenario::{self, annotate};
use anyhow::Result;
use fulcrum_client::{Client, Error, Keyspace, Level, Mode, Range};
use fulcrum_types::{Mutation, WriteOp};
use futures::TryStreamExt;
use std::collections::BTreeMap;

/// The number of rows for scans.
const ROWS: u64 = 48;
const ROW_PREFIX: &str = "row/";
const SCAN_LIMIT: u64 = 10;
const KEYS_PER_GROUP: u64 = 1_000;

/// A kind of request. Scans and batches have the default level of the mode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Request {
    Write,
    Get(Level),
    BatchGet,
    Scan,
    TransactionRead,
    Commit,
    CrossGroupCommit,
}

impl Request {
    /// The name in `fulcrum advise -o json`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Get(level) => level.name(),
            Self::BatchGet => "batch_get",
            Self::Scan => "scan",
            Self::TransactionRead => "transaction_read",
            Self::Commit => "commit",
            Self::CrossGroupCommit => "cross_group_commit",
        }
    }

    pub(super) fn exists_in(self, mode: Mode) -> bool {
        mode.is_strict()
            || !matches!(
                self,
                Self::Get(Level::Linearizable) | Self::TransactionRead | Self::Commit | Self::CrossGroupCommit
            )
    }

    pub(super) async fn send(
        self,
        client: &Client,
        keyspace: &Keyspace,
        mode: Mode,
        [key, other]: [String; 2],
    ) -> Result<(), Error> {
        let name = keyspace.name();
        match self {
            Self::Write if mode == Mode::Leaderless => keyspace.put(key, scenario::value()).blind().await.map(drop),
            Self::Write => keyspace.put(key, scenario::value()).await.map(drop),
            Self::Get(level) => keyspace.get(key).at(level).siblings().send().await.map(drop),
            Self::BatchGet => keyspace.batch_get([key, other]).await.map(drop),
            Self::Scan => {
                let pages = keyspace.scan(Range::prefix(ROW_PREFIX)).limit(SCAN_LIMIT).pages();
                pages.try_collect::<Vec<_>>().await.map(drop)
            }
            Self::TransactionRead => client.transactions().snapshot([(name, key), (name, other)]).await.map(drop),
            Self::Commit => client.commit().put(name, key, "1").await.map(drop),
            Self::CrossGroupCommit => client.commit().put(name, key, "1").put(name, other, "1").await.map(drop),
        }
    }
}

/// Writes the rows for scans. One batch does not distort the advised mix.
pub(super) async fn write_rows(keyspace: &Keyspace) -> Result<()> {
    let put =
        |row| WriteOp::new(bytes::Bytes::from(scenario::numbered(ROW_PREFIX, row)), Mutation::put(scenario::value()));
    let written = keyspace.batch_write((0..ROWS).map(put)).await.map_err(annotate)?;
    Ok(written.items.into_iter().try_for_each(|item| item.map(drop))?)
}

/// One partition key for each group of a keyspace.
pub(super) struct Keys(Vec<u64>);

impl Keys {
    /// Learns the groups from the receipts of a few gets.
    pub(super) async fn probe(keyspace: &Keyspace, groups: u32) -> Result<Self> {
        let mut by_group = BTreeMap::new();
        let mut partition = 0_u64;
        while by_group.len() < groups as usize {
            let read = keyspace.get(format!("{{{partition}}}")).at(Level::Eventual).await.map_err(annotate)?;
            by_group.insert(read.receipt.group, partition);
            partition += 1;
        }
        Ok(Self(by_group.into_values().collect()))
    }

    pub(super) fn one_per_group(&self) -> impl Iterator<Item = String> {
        (0..self.0.len()).map(|group| self.random_key(group))
    }

    /// Keys in two consecutive groups. Requests use the groups in turn, so that a few of them have a stable median.
    pub(super) fn pair(&self, request: usize) -> [String; 2] {
        [request, request + 1].map(|group| self.random_key(group))
    }

    fn random_key(&self, group: usize) -> String {
        format!("key/{{{}}}/{}", self.0[group % self.0.len()], fastrand::u64(..KEYS_PER_GROUP))
    }
}
