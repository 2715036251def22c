//! The keys that transaction clients use, and the clients' calls to coordinators. The keys hold lists and bank
//! accounts.

use crate::plan::{GroupPlan, Plan};
use bytes::Bytes;
use fulcrum_checker::bank::Account;
use fulcrum_checker::{Element, TransactionKey};
use fulcrum_routing_policy::local_reads::transaction_allows;
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{
    AbortCause, CommitRequest, InKeyspace, Observations, Observed, Participant, Priority, SessionToken, Slot,
    TransactionId,
};
use std::collections::BTreeMap;

/// Opening balance of each account.
pub const OPENING_BALANCE: i64 = 100;

/// A call to a coordinator.
#[derive(Clone, Debug)]
pub struct Call {
    /// The client.
    pub client: usize,
    /// The number that the client gave this call, to match the response to it.
    pub attempt: u64,
    /// The timeout, in nanoseconds.
    pub timeout: u64,
    /// The request.
    pub request: CoordinatorRequest,
}

/// A request to a coordinator.
#[derive(Clone, Debug)]
pub enum CoordinatorRequest {
    /// Reads values.
    Read {
        /// The transaction.
        id: TransactionId,
        /// The id of its first attempt.
        priority: Priority,
        /// The keys by group.
        parts: Vec<PlannedRead>,
        /// Whether all values must come from one consistent snapshot.
        consistent: bool,
    },
    /// Commits a transaction.
    Commit(Box<CommitRequest>),
    /// Looks up the outcome of a transaction.
    LookUp {
        /// The transaction.
        id: TransactionId,
        /// Candidates for the transaction's home group.
        places: Vec<Participant>,
        /// The slot of the first written key, if the only candidate was derived from it and groups can split.
        home_slot: Option<Slot>,
        /// If set, an undecided transaction is aborted with this cause.
        settle: Option<AbortCause>,
    },
    /// Notifies the coordinator that the client has closed the connection of this attempt.
    Disconnect,
}

/// A key that transactions use.
#[derive(Clone, Debug)]
pub struct Item {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The key.
    pub key: TransactionKey,
    /// The group of the key.
    pub at: Participant,
}

impl Item {
    /// Names the keyspace of a read, a condition or a write of this key.
    pub fn in_keyspace<T>(&self, what: T) -> InKeyspace<T> {
        InKeyspace { keyspace: self.keyspace.clone(), what }
    }
}

/// All keys that transaction clients use: lists and bank accounts.
#[derive(Clone, Debug, Default)]
pub struct Workload {
    /// The lists, in all groups.
    pub lists: Vec<Item>,
    /// The accounts, spread over the groups.
    pub accounts: Vec<Item>,
    /// Whether the opening balances were written.
    pub has_accounts: bool,
}

impl Workload {
    pub(super) fn new(plan: &Plan) -> Self {
        if plan.transactions.is_none() {
            return Self::default();
        }
        let item = |group: &GroupPlan, key: Bytes| Item {
            keyspace: plan.map.keyspace(group.keyspace).map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
            key: TransactionKey { keyspace: group.keyspace, key },
            at: Participant::new(group.keyspace, group.group),
        };
        let lists = plan.groups.iter().flat_map(|group| group.keys.iter().map(|key| item(group, key.clone())));
        let accounts = plan.groups.iter().cycle().take(plan.groups.len().max(3));
        let accounts = accounts.enumerate().map(|(number, group)| {
            let mut names = (0..).map(|n| Bytes::from(format!("account {number}.{n}")));
            let own = |name: &Bytes| plan.map.group_of(group.keyspace, name) == Some(group.group);
            item(group, names.find(own).unwrap_or_default())
        });
        Self { lists: lists.collect(), accounts: accounts.collect(), has_accounts: false }
    }

    /// Returns the accounts in the form that the checker needs.
    #[must_use]
    pub fn ledger(&self) -> Vec<Account> {
        let account = |item: &Item| Account { key: item.key.clone(), opening: OPENING_BALANCE };
        self.accounts.iter().map(account).collect()
    }
}

/// Builds one read per group for these items. Also returns, for each read, the index in `items` of each of its keys.
#[must_use]
pub fn reads_of(items: &[Item], session: &SessionToken) -> (Vec<PlannedRead>, Vec<Vec<usize>>) {
    let mut groups: BTreeMap<Participant, Vec<usize>> = BTreeMap::new();
    for (number, item) in items.iter().enumerate() {
        groups.entry(item.at).or_default().push(number);
    }
    let read = |(participant, places): (&Participant, &Vec<usize>)| PlannedRead {
        participant: *participant,
        seen: session.groups.get(&participant.group).copied(),
        keys: places.iter().map(|index| items[*index].key.key.clone()).collect(),
        ranges: Vec::new(),
        reservation: None,
        may_be_local: transaction_allows(session, participant.group),
    };
    (groups.iter().map(read).collect(), groups.values().cloned().collect())
}

/// Returns the values of the reads from [`reads_of`] in the order of its items.
#[must_use]
pub fn in_item_order(places: &[Vec<usize>], parts: Vec<Observations>) -> Vec<Observed> {
    let values = parts.into_iter().flat_map(|part| part.observed);
    let by_index: BTreeMap<&usize, Observed> = places.iter().flatten().zip(values).collect();
    by_index.into_values().collect()
}

/// Encodes a list as a value.
#[must_use]
pub fn encode(list: &[Element]) -> Bytes {
    let words: Vec<String> = list.iter().map(ToString::to_string).collect();
    Bytes::from(words.join(","))
}

/// Decodes a list.
///
/// # Errors
/// The value is not a valid list, so no client can have written it.
pub fn decode(seen: &Observed) -> Result<Vec<Element>, String> {
    let Some(value) = &seen.value else {
        return Ok(Vec::new());
    };
    let text = std::str::from_utf8(&value.value).map_err(|e| e.to_string())?;
    let element = |word: &str| word.parse().map(Element).map_err(|_| format!("'{text}' is not a list"));
    text.split(',').map(element).collect()
}

/// Decodes a balance.
#[must_use]
pub fn balance(seen: &Observed) -> Option<i64> {
    std::str::from_utf8(&seen.value.as_ref()?.value).ok()?.parse().ok()
}
