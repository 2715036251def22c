//! Delays `current_complete` until the client has whole transactions.
//!
//! **Guarantee.** At the first message with `current_complete`, the values and changes so far contain each transaction
//! completely or not at all. That needs cluster version 3.
//!
//! **Protocol.** The watch runs *rounds*, until one passes no change of a transaction:
//!
//! 1. Every transaction that the client has was committed before the round.
//! 2. The watch reads each group. The read waits until the group has resolved the committed intents on selected keys.
//! 3. The watch follows each log to the position of that read. If the client lacked a part of a transaction, the log
//!    has it.
//!
//! The load of the current values is the first round, unless the watch was resumed. If it has passed several
//! transactions, or a further round fails, the watch follows the logs to a cut, as a [bounded](super::bounded) watch
//! does. Without a cut, it runs another round.
//!
//! **Tokens.** Until the end, one group counts as loading after the last possible key, so a resumed watch knows that it
//! is incomplete. Such a token with `included` transactions is at a cut, and has not received all their late changes.

use super::bounded::WatchEnd;
use super::follow::GroupWatcher;
use super::{Watch, memory};
use crate::timers::WATCH_WAIT;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use fulcrum_server::pools::Account;
use fulcrum_types::{
    Change, ClusterVersion, GroupCut, GroupId, Level, Query, ReadRequest, RequestError, ScanQuery, Selection, SlotSet,
    SnapshotToken, TransactionId, WatchPosition, WatchState,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time limit for one attempt at a cut. The client receives no message meanwhile.
const CUT_WAIT_MAX: Duration = Duration::from_secs(10);

/// The transactions that a round has passed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    /// The watch was resumed, and has passed none since.
    Unknown,
    None,
    One(TransactionId),
    /// A further round would probably fail too.
    Several,
}

/// What a watch knows about the transactions in its current values.
pub(super) struct PassedTransactions {
    overlap: Mutex<Overlap>,
    /// Set when all current values are sent, but [`Watch::complete`] must still run.
    is_due: AtomicBool,
}

impl PassedTransactions {
    pub(super) fn new(token: &WatchToken, is_resumed: bool) -> Self {
        let is_at_cut = token.is_loading() && !token.included.is_empty();
        let overlap = if is_resumed { Overlap::Unknown } else { Overlap::None };
        Self { overlap: Mutex::new(overlap), is_due: AtomicBool::new(is_at_cut) }
    }

    /// Notes changes that the watch passes, including those that a page of current values replaces.
    pub(super) fn note(&self, changes: &[Change]) {
        let mut overlap = self.overlap.lock();
        for id in changes.iter().filter_map(|change| change.transaction) {
            *overlap = match *overlap {
                Overlap::Unknown | Overlap::None => Overlap::One(id),
                Overlap::One(first) if first == id => Overlap::One(id),
                Overlap::One(_) | Overlap::Several => Overlap::Several,
            };
        }
    }

    fn overlap(&self) -> Overlap {
        *self.overlap.lock()
    }

    /// Returns true once, when the watch must stop its steps and call [`Watch::complete`].
    pub(super) fn take_due(&self) -> bool {
        self.is_due.swap(false, Ordering::SeqCst)
    }
}

impl Watch {
    /// Stores the position of the next message in the token. After the last page of current values, the position stays
    /// a loading one if they may be torn.
    pub(super) fn set_position(&self, token: &mut WatchToken, group: GroupId, position: &mut WatchPosition) {
        let before = token.groups.insert(group, position.clone());
        let Some(slots) = before.and_then(|before| before.loading.into_values().next()) else { return };

        // A group applies its part of a transaction in one entry. A mirror may show a part of one.
        let is_only_group = token.slot.is_some() || slots == SlotSet::ALL;
        let is_exempt = is_only_group || self.mirror.is_some();
        if token.is_loading() || is_exempt || self.passed.overlap() == Overlap::None {
            return;
        }
        position.add_loading(after_all_keys(&self.selection), slots);
        token.groups.insert(group, position.clone());
        self.passed.is_due.store(true, Ordering::SeqCst);
    }

    /// Sends changes until the client has whole transactions, and then `current_complete`. The token must have all
    /// groups. Returns the groups in which the watch continues.
    pub(super) async fn complete(&self) -> Result<Vec<GroupId>, RequestError> {
        if self.output.token().included.is_empty() {
            self.reach_moment().await?;
        }

        // The router's copy of the token must not drop the late changes.
        let late = WatchEnd::at(take_included(&mut self.output.token()));
        self.in_all_groups(|| late.send_late_changes(self)).await?;
        let end_load = |token: &mut WatchToken| {
            token.groups.values_mut().for_each(|position| position.loading.clear());
            token.groups.keys().copied().collect()
        };
        Ok(self.update_token(end_load).await)
    }

    /// Follows the logs until a round succeeds, or to a cut.
    async fn reach_moment(&self) -> Result<(), RequestError> {
        let mut is_busy = self.passed.overlap() == Overlap::Several;
        while let Some(keyspace) = self.keyspace_with_transactions() {
            if !is_busy && self.in_all_groups(|| self.run_round(&keyspace)).await? {
                break;
            }
            if self.reach_cut().await? {
                break;
            }
            is_busy = false;
            sleep(WATCH_WAIT).await;
        }
        Ok(())
    }

    /// Returns the keyspace in the newest map, if the watch can and must prove whole transactions. A router of 0.2.0
    /// that resumed a token at a cut would lose its late changes.
    fn keyspace_with_transactions(&self) -> Option<Arc<Keyspace>> {
        let view = self.watches.dispatch.table.view();
        let keyspace = view.map.keyspace(self.keyspace.id)?;
        let is_needed = view.map.cluster_version >= ClusterVersion::THIRD && !keyspace.options.mode.may_lose_writes();
        is_needed.then(|| keyspace.clone())
    }

    /// Runs a step that reads all groups. Few watches do that at a time, because each needs memory for its reads.
    async fn in_all_groups<T, F>(&self, step: impl FnOnce() -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let groups = self.output.token().groups.len();
        let charged = || async {
            let _memory = Account::current().admit(groups * memory::STEP_BYTES)?;
            step().await
        };
        self.watches.openings.run(self.keyspace.id, groups, charged).await
    }

    /// Returns whether the round has proved that the client has whole transactions.
    async fn run_round(&self, keyspace: &Keyspace) -> Result<bool, RequestError> {
        *self.passed.overlap.lock() = Overlap::None;
        let reads = keyspace.slots.sets().iter().map(|(group, slots)| self.await_resolves(*group, *slots));
        let groups = match task::try_join_all(reads).await {
            Err(RequestError::WrongGroup { .. }) => return Ok(false),
            groups => groups?.into_iter().collect(),
        };

        let has_reached = WatchEnd::at(SnapshotToken { groups, ..SnapshotToken::default() }).reach(self).await?;
        Ok(has_reached && self.passed.overlap() == Overlap::None)
    }

    /// Returns a position at which the group serves `slots`, and has resolved what had committed before this call.
    async fn await_resolves(&self, group: GroupId, slots: SlotSet) -> Result<(GroupId, GroupCut), RequestError> {
        let scan = ScanQuery { keys_only: true, ..ScanQuery::new(self.selection.range(), 1, 1) };
        let mut read = ReadRequest::new(Level::Linearizable, Query::Current(scan));
        read.slots = Some(Box::new(slots));

        let reader = GroupWatcher::new(self, group).reader();
        let position = reader.ask(read).await?.receipt.position();
        Ok((group, GroupCut { position, committed: Vec::new() }))
    }

    /// Makes one attempt at a cut, and follows each log to its pause. Returns whether that has succeeded. The client's
    /// token then lists the committed intents.
    async fn reach_cut(&self) -> Result<bool, RequestError> {
        let Some(cut) = self.take_cut().await else { return Ok(false) };
        let included = WatchState::after(&cut, cut.groups.keys().copied()).included;
        let end = WatchEnd::at(cut);
        if !self.in_all_groups(|| end.reach(self)).await? {
            return Ok(false);
        }

        if !included.is_empty() {
            self.output.token().included = included;
            self.send_token().await;
        }
        Ok(true)
    }

    /// Returns the groups of the keyspace in a cut that begins after this call.
    async fn take_cut(&self) -> Option<SnapshotToken> {
        let range = self.selection.range();
        let pending = self.watches.snapshots.begin_for_watch(self.keyspace.id, SlotSet::ALL, &range).ok()?;
        let mut cut = timeout(CUT_WAIT_MAX, pending).await.ok()?.ok()?.ok()?.token.clone();
        let keyspace = self.keyspace_with_transactions()?;
        cut.groups.retain(|group, _| keyspace.slots.sets().contains_key(group));
        Some(cut)
    }
}

/// Returns a key that no selected key follows.
fn after_all_keys(selection: &Selection) -> Bytes {
    let end = selection.range().end;
    if end.is_empty() { Bytes::from_static(&[u8::MAX; MAX_KEY_BYTES]) } else { end }
}

/// Removes the included transactions from a token at a cut. Returns the groups of that cut that have any.
fn take_included(token: &mut WatchToken) -> SnapshotToken {
    let mut cut = SnapshotToken::default();
    for (group, version) in std::mem::take(&mut token.included) {
        let Some(at) = token.groups.get(&group) else { continue };
        let empty = GroupCut { position: at.cursor.position, committed: Vec::new() };
        cut.groups.entry(group).or_insert(empty).committed.push(version);
    }
    cut
}
