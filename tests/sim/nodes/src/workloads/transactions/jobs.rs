//! The jobs of clients, the actions that they request from the simulated world, and the contents of commits.

use super::workload::{CoordinatorRequest, Item, Workload};
use crate::environment::time::Time;
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{
    CommitRequest, Condition, Direction, KeyCondition, KeyRange, KeyWrite, Level, Mutation, Observed, Operation,
    Participant, Query, ReadRequest, ScanQuery, Version,
};

/// A client's job. Items are identified by their index in the workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Reads lists and appends to some of them.
    Lists {
        /// The lists, and whether to append to each.
        touched: Vec<(usize, bool)>,
        /// Whether the commit uses key conditions instead of read checks for the written lists and for some of the
        /// lists that were only read.
        uses_conditions: bool,
        /// Whether a job without appends uses a consistent read. Such a job needs no commit.
        consistent: bool,
    },
    /// Transfers money.
    Transfer {
        /// The source account.
        from: usize,
        /// The destination account.
        to: usize,
        /// The amount.
        amount: i64,
    },
    /// Reads all accounts.
    Statement,
    /// Writes the opening balances of all accounts, once.
    Open,
    /// Uses one list without a coordinator.
    Plain {
        /// The list.
        list: usize,
        /// Whether to append.
        append: bool,
        /// Whether to read the list with a scan instead of a get.
        scan: bool,
    },
    /// Rewrites an account with its current balance, without a coordinator.
    Rewrite(usize),
}

impl Job {
    /// Returns the keys that the job reads.
    pub(super) fn items(&self, workload: &Workload) -> Vec<Item> {
        let list = |index: &usize| workload.lists[*index].clone();
        let account = |index: &usize| workload.accounts[*index].clone();
        match self {
            Job::Lists { touched, .. } => touched.iter().map(|(index, _)| list(index)).collect(),
            Job::Plain { list: index, .. } => vec![list(index)],
            Job::Transfer { from, to, .. } => vec![account(from), account(to)],
            Job::Rewrite(index) => vec![account(index)],
            Job::Statement | Job::Open => workload.accounts.clone(),
        }
    }

    /// Returns whether the job uses no coordinator.
    pub(super) fn is_plain(&self) -> bool {
        matches!(self, Job::Plain { .. } | Job::Rewrite(_))
    }
}

/// The next action of a client.
#[derive(Debug)]
pub enum ClientAction {
    /// Calls coordinators.
    Call {
        /// Whether the client calls two coordinators.
        is_doubled: bool,
        /// The request.
        request: CoordinatorRequest,
        /// How long the client waits.
        timeout: Time,
    },
    /// Calls a coordinator and does not wait for the response.
    Disconnect(CoordinatorRequest),
    /// Calls a group without a coordinator.
    CallGroup {
        /// The group.
        to: Participant,
        /// The operation.
        operation: Operation,
        /// How long the client waits.
        timeout: Time,
    },
    /// Repeats the call at this time.
    Retry(Time),
    /// The job has ended.
    Done,
    /// The client read a value that no client has written.
    Fail(String),
}

/// Adds a key to a commit, which then requires that the key has not changed since `seen` was read. The requirement is
/// a key condition or a read check. If `value` is given, the commit also writes it.
pub(super) fn add_to_commit(
    commit: &mut CommitRequest,
    item: &Item,
    seen: &Observed,
    value: Option<Bytes>,
    uses_condition: bool,
) {
    let key = || item.key.key.clone();
    if uses_condition {
        commit.conditions.push(item.in_keyspace(KeyCondition { key: key(), condition: unchanged(seen) }));
    } else {
        commit.reads.push(item.in_keyspace(seen.check(key())));
    }
    if let Some(value) = value {
        commit.writes.push(item.in_keyspace(KeyWrite::new(key(), Mutation::Put { value, ttl: None })));
    }
}

/// Returns the read for a job that uses no coordinator.
pub(super) fn plain_read(item: &Item, job: &Job, map: Option<&ClusterMap>, timeout: Time) -> ClientAction {
    let key = item.key.key.clone();
    let query = match job {
        Job::Plain { scan: true, .. } => Query::Scan(ScanQuery {
            direction: Direction::reverse_if(timeout % 2 == 1),
            ..ScanQuery::new(KeyRange::default(), 100, 1 << 20)
        }),
        _ => Query::get(vec![key]),
    };
    let is_scan = matches!(query, Query::Scan(_));
    let keyspace = map.and_then(|map| map.keyspace(item.at.keyspace)).filter(|_| is_scan);
    let read = ReadRequest {
        slots: keyspace.map(|keyspace| Box::new(keyspace.slots.set_of(item.at.group))),
        ..ReadRequest::new(Level::Linearizable, query)
    };
    ClientAction::CallGroup { to: item.at, operation: Operation::Read(read), timeout }
}

/// Converts a value to `Observed`, the result type of a transactional read.
pub(super) fn observed(value: Option<fulcrum_types::VersionedValue>) -> Observed {
    let version = value.as_ref().map_or(Version::default(), |value| value.version);
    Observed { version, value }
}

/// Returns a condition that holds if the key is unchanged since `seen` was read. `Absent` suffices for a missing key,
/// because simulated transaction clients never delete keys.
pub(super) fn unchanged(seen: &Observed) -> Condition {
    match seen.value {
        Some(_) => Condition::VersionIs(seen.version),
        None => Condition::Absent,
    }
}
