//! Finds the token at which a watch starts, or checks the token from which it resumes.
//!
//! A token has a log position for each group. It must follow each slot in exactly one group, but it may be several
//! splits behind the cluster map: a parent's position before a split also covers the child. While the watch still sends
//! current values, a position also has a `loading` entry with the last key sent and the group's slots.

use super::poll::FRESH;
use super::{Watches, request};
use crate::cuts::{decode_with_map, owners_at};
use crate::dispatch::Dispatch;
use crate::replies::unexpected_answer;
use bytes::Bytes;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::v1;
use fulcrum_cluster::key::validate_key;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_routing::other_history;
use fulcrum_server::pools::Account;
use fulcrum_types::{
    Answer, ChangesQuery, Cursor, GroupId, KeyspaceId, Level, MapVersion, Query, ReadRequest, RequestError, Selection,
    SlotSet, TraceContext, WatchPosition,
};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Returns the slots that can contain keys of the selection.
fn selected_slots(keyspace: &Keyspace, selection: &Selection) -> SlotSet {
    match keyspace.slot_of_range(&selection.range()) {
        Some(slot) => std::iter::once(slot).collect(),
        None => SlotSet::ALL,
    }
}

/// Returns the groups that own keys of the selection.
pub(super) fn owners(keyspace: &Keyspace, selection: &Selection) -> BTreeSet<GroupId> {
    let slots = selected_slots(keyspace, selection).iter();
    slots.map(|slot| keyspace.slots.group_of(slot)).collect()
}

/// Takes the token at which a request starts, if it names a token or a snapshot.
pub(super) async fn requested_token(
    dispatch: &Dispatch,
    request: &mut v1::WatchRequest,
    until: Instant,
) -> Result<Option<WatchToken>, RequestError> {
    if !request.current_after.is_empty() {
        validate_key(&request.current_after)?;
        if !request.include_current {
            return Err(RequestError::Invalid { reason: "`current_after` needs `include_current`".into() });
        }
    }

    let has_snapshot = !request.after_snapshot.is_empty();
    let token = match (request.from.take(), has_snapshot, request.include_current) {
        (None, false, _) => return Ok(None),
        (Some(token), false, false) => token.into(),
        (None, true, false) => {
            let snapshot = decode_with_map(dispatch, &request.after_snapshot, until).await?;
            let keyspace = dispatch.keyspace(&request.keyspace)?;
            WatchToken::after(&snapshot, owners_at(&snapshot, &keyspace)?.into_keys())
        }
        _ => {
            let reason = "set at most one of `from`, `after_snapshot` and `include_current`".into();
            return Err(RequestError::Invalid { reason });
        }
    };
    await_groups(dispatch, &token, until).await?;
    Ok(Some(token))
}

/// Waits until the router's map has the groups of a token. A watch can pass a split before any map that it sees has the
/// decision, so the token's map version only covers the plan.
async fn await_groups(dispatch: &Dispatch, token: &WatchToken, until: Instant) -> Result<(), RequestError> {
    dispatch.catch_up(token.map_version, until).await?;
    loop {
        let map = dispatch.table.view().map.clone();
        if !map.split_plans().any(|(_, plan)| token.groups.contains_key(&plan.child)) {
            return Ok(());
        }
        dispatch.catch_up(MapVersion(map.version().0 + 1), until).await?;
    }
}

/// Checks that `token` can belong to a watch of `selection`, and returns the part that the watch needs.
pub(super) fn resumed(
    mut token: WatchToken,
    map: &ClusterMap,
    keyspace: &Keyspace,
    selection: &Selection,
) -> Result<WatchToken, RequestError> {
    check_size(&token)?;
    if is_of_other_history(&token, map) {
        return Err(other_history());
    }
    let selected = selected_slots(keyspace, selection);
    if token.slot.is_some_and(|slot| selected != std::iter::once(slot).collect::<SlotSet>()) {
        return Err(invalid("belongs to a watch of another partition key".into()));
    }

    let is_foreign = |group: &&GroupId| !keyspace.slots.sets().contains_key(*group);
    if let Some(group) = token.groups.keys().find(is_foreign) {
        return Err(invalid(format!("names group {group} of another keyspace")));
    }

    let followed = followed_slots(&token, keyspace, selection)?;
    token.groups.retain(|group, _| followed.contains_key(group));
    token.included.retain(|(group, _)| followed.contains_key(group));

    // Keep only the loading slots that the watch selects. In a token, an empty set stands for all slots of its group.
    for (group, position) in &mut token.groups {
        for slots in position.loading.values_mut().filter(|slots| slots.is_empty()) {
            *slots = followed[group];
        }
        position.loading = position.take_loading(selected);
    }

    token.map_version = map.version();
    Ok(token)
}

/// Returns the groups of `token` that cover the selection, with the slots that they own at their positions.
fn followed_slots(
    token: &WatchToken,
    keyspace: &Keyspace,
    selection: &Selection,
) -> Result<BTreeMap<GroupId, SlotSet>, RequestError> {
    let mut followed = BTreeMap::<_, SlotSet>::new();
    for owner in owners(keyspace, selection) {
        let Some(group) = keyspace.scaling.lineage(owner).find(|group| token.groups.contains_key(group)) else {
            return Err(invalid(format!("has no position for group {owner}")));
        };
        let slots = followed.entry(group).or_default();
        *slots = *slots | keyspace.slots.set_of(owner);
    }
    Ok(followed)
}

/// Whether the token comes from another cluster, or from an earlier keyspace of this name. Group ids are random and
/// never reused, so the cluster then has none of the token's groups.
fn is_of_other_history(token: &WatchToken, map: &ClusterMap) -> bool {
    !token.groups.is_empty() && token.groups.keys().all(|group| map.keyspace_of(*group).is_none())
}

/// Limits the work that a token from a client can cause.
fn check_size(token: &WatchToken) -> Result<(), RequestError> {
    if token.groups.len() > SlotSet::ALL.len() {
        return Err(invalid("names more groups than a keyspace has slots".into()));
    }
    if token.groups.values().any(|position| position.loading.len() > 1) {
        return Err(invalid("has several entries in `loading_slots` of one group".into()));
    }
    Ok(())
}

fn invalid(problem: String) -> RequestError {
    let reason = format!("the watch token {problem}; use a token from a watch on the same keyspace and keys");
    RequestError::Invalid { reason }
}

/// Where a new watch starts in one group.
struct GroupStart {
    group: GroupId,
    cursor: Cursor,
    /// The slots that the group owns at the cursor.
    slots: SlotSet,
    /// The map version of the node that has reported the cursor.
    map_version: MapVersion,
}

/// The groups of a new watch.
type StartResult = Result<Arc<[GroupStart]>, RequestError>;
/// The last result for a keyspace, and the time at which its reads began.
type LastStart = tokio::sync::Mutex<Option<(Instant, StartResult)>>;

/// Lets the watches that open together share one read of each group.
#[derive(Default)]
pub(super) struct SharedStarts(Mutex<HashMap<KeyspaceId, Weak<LastStart>>>);

impl SharedStarts {
    /// Returns the result of a `read` that began after this call. An earlier one could lack acknowledged writes.
    async fn read(&self, keyspace: KeyspaceId, read: impl Future<Output = StartResult>) -> StartResult {
        let called = Instant::now();
        let last = self.last_start(keyspace);
        let mut last = last.lock().await;
        if let Some((began, result)) = &*last
            && *began > called
        {
            return result.clone();
        }

        let began = Instant::now();
        let result = read.await;
        *last = Some((began, result.clone()));
        result
    }

    /// Returns the shared result of a keyspace. It exists only while watches of that keyspace are opening.
    fn last_start(&self, keyspace: KeyspaceId) -> Arc<LastStart> {
        let mut opening = self.0.lock();
        opening.retain(|_, last| last.strong_count() > 0);
        let last = opening.get(&keyspace).and_then(Weak::upgrade).unwrap_or_default();
        opening.insert(keyspace, Arc::downgrade(&last));
        last
    }
}

/// A request for the token of a new watch.
pub(super) struct NewWatch<'a> {
    pub(super) watches: &'a Watches,
    pub(super) keyspace: &'a Keyspace,
    pub(super) selection: &'a Selection,
    /// The key after which the current values begin, if the watch has them. The empty key precedes all others.
    pub(super) current_after: Option<Bytes>,
    pub(super) trace: Option<TraceContext>,
}

impl NewWatch<'_> {
    /// Returns the token of a watch that follows so many groups.
    pub(super) async fn token(self, groups: usize) -> Result<WatchToken, RequestError> {
        let keyspace = self.keyspace.id;
        let Watches { reads, starts, .. } = self.watches;
        // Watches of several groups select all slots, so they can share the reads. A watch of one group reads alone.
        let starts = if groups > 1 {
            // Shared reads must not wait for the memory of one client.
            let read = reads.run(keyspace, groups, || Account::default().scope(self.read_positions()));
            starts.read(keyspace, read).await?
        } else {
            reads.run(keyspace, groups, || self.read_positions()).await?
        };

        let selected = selected_slots(self.keyspace, self.selection);
        let mut token = WatchToken::default();
        for start in starts.iter() {
            let mut position = WatchPosition::at(start.cursor);
            if let Some(after) = &self.current_after {
                position.add_loading(after.clone(), start.slots & selected);
            }
            token.groups.insert(start.group, position);
            token.map_version = token.map_version.max(start.map_version);
        }
        Ok(token)
    }

    /// Returns the current log position of each group. Except in `async` keyspaces, the position includes every write
    /// that was acknowledged before this call. If a group has split meanwhile, only its two halves are asked again.
    async fn read_positions(&self) -> StartResult {
        let until = Instant::now() + self.watches.default_deadline;
        let table = &self.watches.dispatch.table;
        let mut missing = selected_slots(self.keyspace, self.selection);
        let mut starts = Vec::new();
        while !missing.is_empty() {
            let map = table.view().map.clone();
            let keyspace = map.keyspace(self.keyspace.id).ok_or_else(|| map.missing_keyspace(&self.keyspace.name))?;
            let owners: BTreeSet<_> = missing.iter().map(|slot| keyspace.slots.group_of(slot)).collect();
            let mut reads: FuturesUnordered<_> =
                owners.into_iter().map(|group| self.position(keyspace, group, until)).collect();

            while let Some(start) = reads.next().await {
                let start = match start {
                    Err(RequestError::WrongGroup { .. }) if table.view().map.version() > map.version() => continue,
                    start => start?,
                };
                missing = missing - start.slots;
                starts.push(start);
            }
        }
        Ok(starts.into())
    }

    /// Returns a position at which `group` owns exactly its slots in `keyspace`.
    async fn position(
        &self,
        keyspace: &Arc<Keyspace>,
        group: GroupId,
        until: Instant,
    ) -> Result<GroupStart, RequestError> {
        let level = if keyspace.options.mode.may_lose_writes() { FRESH } else { Level::Linearizable };
        // Without a cursor, the query only reports the last applied entry.
        let query =
            ChangesQuery { after: None, selection: Selection::All, max_bytes: 1, wait: Duration::ZERO, through: None };
        let slots = keyspace.slots.set_of(group);
        let mut read = ReadRequest::new(level, Query::Changes(query));
        read.slots = Some(Box::new(slots));

        let request = request(keyspace, group, read, until);
        let answered = self.watches.dispatch.ask(request, self.trace).await?;
        let Answer::Changes { reached, .. } = answered.answer else {
            return Err(unexpected_answer(&answered.answer));
        };
        Ok(GroupStart { group, cursor: reached, slots, map_version: answered.receipt.map_version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Epoch, Mode, NodeId, WatchState};

    /// A keyspace with the groups 1 and 2. Group 3 belongs to another keyspace.
    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        for (name, groups) in [("k", 2), ("other", 1)] {
            let mut options = KeyspaceOptions::of(Mode::Sync, 1);
            options.groups = groups;
            map.add_keyspace(name, options).unwrap();
        }
        map
    }

    fn token_of(groups: &[u64]) -> WatchToken {
        let groups = groups.iter().map(|group| (GroupId(*group), WatchPosition::default()));
        WatchToken(WatchState { groups: groups.collect(), ..WatchState::default() })
    }

    /// A token whose groups 1 and 2 load their slots after these keys, without naming the slots.
    fn loading_after(keys: &[&'static str]) -> WatchToken {
        let mut token = token_of(&[1, 2]);
        for position in token.groups.values_mut() {
            position.loading = keys.iter().map(|key| (Bytes::from(*key), SlotSet::EMPTY)).collect();
        }
        token
    }

    fn resume(token: WatchToken, selection: &Selection) -> Result<WatchToken, RequestError> {
        let map = map();
        let keyspace = map.keyspace_by_name("k").unwrap();
        resumed(token, &map, keyspace, selection)
    }

    #[tokio::test]
    async fn watches_share_only_the_reads_that_begin_after_their_calls() {
        let starts = SharedStarts::default();
        let read = async |number| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::task::yield_now().await;
            Err(RequestError::WrongGroup { map_version: MapVersion(number) })
        };
        let results = task::join_all((0..4).map(|number| starts.read(KeyspaceId(1), read(number)))).await;
        let expected = [0, 1, 1, 1].map(|number| RequestError::WrongGroup { map_version: MapVersion(number) });
        assert!(results.into_iter().filter_map(Result::err).eq(expected));
    }

    #[test]
    fn a_watch_token_needs_a_position_for_every_group_and_for_no_other_keyspace() {
        let one = resume(token_of(&[1, 2]), &Selection::Key("a".into())).unwrap();
        assert_eq!(one.groups.len(), 1);
        for (token, named) in [(token_of(&[1]), "group g2"), (token_of(&[1, 2, 3]), "group g3")] {
            let refused = resume(token, &Selection::All).unwrap_err();
            assert!(refused.to_string().contains(named), "{refused}");
        }
    }

    #[test]
    fn a_token_without_a_group_of_the_cluster_belongs_to_another_history() {
        for selection in [Selection::All, Selection::Key("a".into())] {
            assert_eq!(resume(token_of(&[1_000_000_007, 2_000_000_007]), &selection), Err(other_history()));
        }
    }

    #[test]
    fn the_token_of_one_key_resumes_no_watch_of_other_keys() {
        let slot = fulcrum_cluster::slot_of(b"a", KeyspaceOptions::of(Mode::Sync, 1).partitioning());
        let token = WatchToken(WatchState { slot: Some(slot), ..token_of(&[1, 2]).0 });
        assert!(resume(token.clone(), &Selection::Key("a".into())).is_ok());
        assert!(resume(token.clone(), &Selection::Prefix("x/{a}/".into())).is_ok(), "the prefix has the same slot");
        for other in [Selection::Key("b".into()), Selection::Prefix("{b}".into()), Selection::All] {
            assert_eq!(resume(token.clone(), &other).unwrap_err().code(), "INVALID");
        }
    }

    #[test]
    fn a_group_loads_all_its_slots_from_one_key() {
        assert_eq!(resume(loading_after(&["a", "b"]), &Selection::All).unwrap_err().code(), "INVALID");
    }

    #[test]
    fn a_token_that_is_several_splits_behind_resumes_at_the_last_owner_that_it_knows() {
        // The slot of the key goes to group 4, and then to group 5.
        let mut map = map();
        let before = map.keyspace_by_name("k").unwrap().clone();
        let first = before.group_of(b"a");
        for (parent, others) in [(first, 9), (GroupId(4), 0)] {
            let slots = before.slots.set_of(first).iter().take(others).chain([before.slot_of(b"a")]);
            let child = map.plan_split(parent, slots.collect()).unwrap();
            map.decide_split(parent, child, Epoch(2));
        }
        let keyspace = map.keyspace_by_name("k").unwrap();
        let resume = |token, selection| resumed(token, &map, keyspace, &selection);

        for (token, owner) in [(token_of(&[1, 2]), first), (token_of(&[1, 2, 4]), GroupId(4))] {
            assert!(resume(token, Selection::Key("a".into())).unwrap().groups.keys().eq([&owner]));
        }
        let all = resume(loading_after(&[""]), Selection::All).unwrap();
        assert_eq!(all.groups[&first].loading[&Bytes::new()], before.slots.set_of(first));
        assert_eq!(resume(token_of(&[4, 5]), Selection::All).unwrap_err().code(), "INVALID");
    }

    #[test]
    fn a_token_without_slots_loads_all_slots_of_its_groups() {
        let token = resume(loading_after(&["k"]), &Selection::All).unwrap();
        let loading = token.groups.values().flat_map(|position| position.loading.values());
        assert_eq!(loading.fold(SlotSet::EMPTY, |all, slots| all | *slots), SlotSet::ALL);
    }
}
