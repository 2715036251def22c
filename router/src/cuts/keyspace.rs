//! Directs the reads of a cut to the groups that owned the keys then. After a split, that is an ancestor of the present
//! owner.
//!
//! The groups come from the cluster map, so a forged token cannot reach another keyspace.

use crate::dispatch::{RoutedRequest, find_keyspace};
use crate::kv::charge_call;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_server::routing::{RequestKind, RoutingTable};
use fulcrum_types::{CutOperation, CutRead, GroupId, Operation, Query, RequestError, Slot, SlotSet, SnapshotToken};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Estimated memory of a group in a decoded token, without its versions.
const TOKEN_GROUP_BYTES: usize = 128;

/// Whether a read is one of a snapshot.
pub(crate) fn names_snapshot(options: Option<&v1::ReadOptions>) -> bool {
    options.is_some_and(|options| !options.snapshot.is_empty())
}

/// Returns the snapshot that a read names. It replaces all other options, so these are removed.
pub(crate) fn snapshot_of(options: &mut Option<v1::ReadOptions>) -> Result<Option<SnapshotToken>, RequestError> {
    let named = options.take_if(|options| !options.snapshot.is_empty());
    named.map(|options| decode_charged(&options.snapshot)).transpose()
}

/// Decodes a token, and charges its memory to the current call.
pub(crate) fn decode_charged(encoded: &[u8]) -> Result<SnapshotToken, RequestError> {
    let token = SnapshotToken::decode(encoded)?;
    let bytes: usize = token.groups.values().map(|cut| TOKEN_GROUP_BYTES + size_of_val(cut.committed.as_slice())).sum();
    // The reads in flight hold a second copy.
    charge_call(2 * bytes)?;
    Ok(token)
}

/// One keyspace at a cut.
pub(crate) struct KeyspaceSnapshot {
    keyspace: Arc<Keyspace>,
    token: SnapshotToken,
    /// The slots of each group at the cut. Together, they are all slots.
    owners: BTreeMap<GroupId, SlotSet>,
}

impl KeyspaceSnapshot {
    /// Waits until the router knows all groups of the cut, and checks that it contains the keyspace.
    pub(crate) async fn open(
        table: &RoutingTable,
        name: &str,
        token: SnapshotToken,
        until: Instant,
    ) -> Result<Self, RequestError> {
        table.catch_up_briefly(token.map_version, until).await?;
        Self::new(find_keyspace(&table.view(), name)?.clone(), token)
    }

    /// `keyspace` must come from a map that is at least as new as the token.
    pub(crate) fn new(keyspace: Arc<Keyspace>, token: SnapshotToken) -> Result<Self, RequestError> {
        let mut owners: BTreeMap<GroupId, SlotSet> = BTreeMap::new();
        for (group, slots) in keyspace.slots.sets() {
            let Some(owner) = keyspace.scaling.lineage(*group).find(|group| token.groups.contains_key(group)) else {
                let reason = format!(
                    "the snapshot does not contain keyspace '{}'; nothing was read; take a snapshot that names it",
                    keyspace.name
                );
                return Err(RequestError::Invalid { reason });
            };
            let owned = owners.entry(owner).or_default();
            *owned = *owned | *slots;
        }
        Ok(Self { keyspace, token, owners })
    }

    pub(crate) fn owners(&self) -> &BTreeMap<GroupId, SlotSet> {
        &self.owners
    }

    pub(crate) fn owner_of_slot(&self, slot: Slot) -> GroupId {
        let mut lineage = self.keyspace.scaling.lineage(self.keyspace.slots.group_of(slot));
        lineage.find(|group| self.owners.contains_key(group)).expect("`new` has found an owner for each group")
    }

    pub(crate) fn owner_of(&self, key: &[u8]) -> GroupId {
        self.owner_of_slot(self.keyspace.slot_of(key))
    }

    /// Returns the read of one of the [owners](Self::owners).
    pub(crate) fn read(&self, owner: GroupId, query: Query) -> CutRead {
        let slots = matches!(query, Query::Scan(_)).then(|| self.owners[&owner]);
        CutRead { reader: self.token.id, cut: self.token.groups[&owner].clone(), slots, query, is_background: false }
    }

    /// Like [`Self::read`], as the request of a client. `name` is its operation in metrics.
    pub(crate) fn request(&self, name: &'static str, owner: GroupId, query: Query, until: Instant) -> RoutedRequest {
        let operation = Operation::Cut(CutOperation::Read(Box::new(self.read(owner, query))));
        RoutedRequest::new(name, RequestKind::of(&operation), self.keyspace.clone(), owner, operation, until)
    }
}
