//! Finds the token at which a watch starts, or checks the token from which it resumes.
//!
//! All positions of a token must belong to one assignment of slots to groups. Otherwise the watch would wait for a
//! release or an adoption that lies before its position.
//!
//! A token has a log position for each group. While the watch still sends current values, a position also has `loading`
//! entries: the last key sent, with the slots that have reached it. In a slot move, the source's log *releases* slots
//! and the destination's log *adopts* them.

use super::poll::FRESH;
use super::{Watches, request};
use crate::kv::{KvService, unexpected_answer};
use bytes::Bytes;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_server::pools::Account;
use fulcrum_server::routing::other_history;
use fulcrum_types::{
    Answer, ChangesQuery, GroupId, KeyspaceId, Level, MapVersion, MoveId, Query, ReadRequest, RequestError, Selection,
    SlotSet, TraceContext, WatchPosition, WatchToken,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of `loading` entries in a token. A slot has at most one in the source and one in the destination of a
/// move. The watch compares each change with every entry.
const LOADING_MAX: usize = 2 * fulcrum_types::SLOTS as usize;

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

/// Checks that `token` can belong to a watch of `selection`, and returns the part that the watch needs.
pub(super) fn resumed(
    mut token: WatchToken,
    map: &ClusterMap,
    keyspace: &Keyspace,
    selection: &Selection,
) -> Result<WatchToken, RequestError> {
    check_size(&token)?;
    if is_of_other_history(&token, map, keyspace) {
        return Err(other_history());
    }
    let selected = selected_slots(keyspace, selection);
    if token.slot.is_some_and(|slot| selected != std::iter::once(slot).collect::<SlotSet>()) {
        return Err(invalid("belongs to a watch of another partition key".into()));
    }

    // Only a group that has never taken part in a move is known to have had the same slots when the token was issued.
    let has_never_moved = |group: &GroupId| keyspace.scaling.last_move(*group) == MoveId::ZERO;
    let owners = owners(keyspace, selection);
    let mut missing = owners.iter().filter(|group| !token.groups.contains_key(*group));
    if let Some(group) = missing.find(|group| has_never_moved(group) || token.groups.is_empty()) {
        return Err(invalid(format!("has no position for group {group}")));
    }

    // A watch of one partition key needs no other group, unless a move may have brought its slot from there.
    if selected != SlotSet::ALL && owners.iter().all(has_never_moved) {
        token.groups.retain(|group, _| owners.contains(group));
    }

    // Keep only the loading slots that the watch selects. In a token, an empty set stands for all slots of its group.
    for (group, position) in &mut token.groups {
        if map.keyspace_of(*group).is_some_and(|other| other.id != keyspace.id) {
            return Err(invalid(format!("names group {group} of another keyspace")));
        }
        for slots in position.loading.values_mut().filter(|slots| slots.is_empty()) {
            if !has_never_moved(group) || !owners.contains(group) {
                return Err(invalid(format!("does not say which slots group {group} is loading")));
            }
            *slots = keyspace.slots.set_of(*group);
        }
        position.loading = position.take_loading(selected);
    }

    token.map_version = map.version();
    Ok(token)
}

/// Whether the token comes from another cluster, or from an earlier keyspace of this name. Group ids are random and
/// never reused, so the cluster then has none of the token's groups.
fn is_of_other_history(token: &WatchToken, map: &ClusterMap, keyspace: &Keyspace) -> bool {
    // A scale retires the newest groups. Those of a dropped keyspace are older than all of this one.
    let oldest = keyspace.slots.sets().keys().next().map_or(0, |group| group.number());
    let is_retired = |group: GroupId| map.is_drained(group) && group.number() > oldest;
    let is_known = |group: &GroupId| map.keyspace_of(*group).is_some() || is_retired(*group);
    !token.groups.is_empty() && !token.groups.keys().any(is_known)
}

/// Limits the work that a token from a client can cause.
fn check_size(token: &WatchToken) -> Result<(), RequestError> {
    if token.groups.len() > SlotSet::ALL.len() {
        return Err(invalid("names more groups than a keyspace has slots".into()));
    }
    let loading: usize = token.groups.values().map(|position| position.loading.len()).sum();
    if loading > LOADING_MAX {
        return Err(invalid(format!("has more than {LOADING_MAX} entries in `loading_slots`")));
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
    position: WatchPosition,
    /// The map version of the node that has reported the position.
    map_version: MapVersion,
}

/// The token of a new watch, and the keyspace to whose slots it belongs.
type StartResult = Result<(Arc<Keyspace>, WatchToken), RequestError>;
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
    pub(super) service: &'a KvService,
    pub(super) name: &'a str,
    pub(super) selection: &'a Selection,
    pub(super) include_current: bool,
    pub(super) trace: Option<TraceContext>,
}

impl NewWatch<'_> {
    /// Returns the token of a watch that follows so many groups.
    pub(super) async fn token(self, keyspace: KeyspaceId, groups: usize) -> StartResult {
        let Watches { reads, starts, .. } = &*self.service.watches;
        // Watches of several groups select all slots, so they can share the reads. A watch of one group reads alone.
        let (keyspace, mut token) = if groups > 1 {
            // Shared reads must not wait for the memory of one client.
            let read = reads.run(keyspace, groups, || Account::default().scope(self.read_positions()));
            starts.read(keyspace, read).await?
        } else {
            reads.run(keyspace, groups, || self.read_positions()).await?
        };

        // Current values are loaded from the first key on.
        if self.include_current {
            let selected = selected_slots(&keyspace, self.selection);
            for (group, position) in &mut token.groups {
                position.add_loading(Bytes::new(), keyspace.slots.set_of(*group) & selected);
            }
        }
        Ok((keyspace, token))
    }

    /// Returns the current log position of each group. Except in `async` keyspaces, the position includes every write
    /// that was acknowledged before this call. Starts again if slots move meanwhile.
    async fn read_positions(&self) -> StartResult {
        let until = Instant::now() + self.service.default_deadline;
        while Instant::now() < until {
            let keyspace = self.service.keyspace(self.name)?;
            let groups = owners(&keyspace, self.selection).into_iter();
            let positions = match try_join_all(groups.map(|group| self.position(&keyspace, group, until))).await {
                Err(RequestError::WrongGroup { .. }) => continue,
                positions => positions?,
            };

            // Combine the positions.
            let mut token = WatchToken::default();
            for GroupStart { group, position, map_version } in positions {
                token.groups.insert(group, position);
                token.map_version = token.map_version.max(map_version);
            }

            // Each group has confirmed its slots, but these may have left and returned between the reads. The id of its
            // last move would then have changed.
            let newest = self.service.keyspace(self.name)?;
            let is_same = |group: &GroupId| newest.scaling.last_move(*group) == keyspace.scaling.last_move(*group);
            if token.groups.keys().all(is_same) {
                let known = self.service.dispatch.table.view().map.version();
                token.map_version = token.map_version.max(known);
                return Ok((keyspace, token));
            }
        }
        Err(RequestError::SlotMoving)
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
        let query = ChangesQuery { after: None, selection: Selection::All, max_bytes: 1, wait: Duration::ZERO };
        let slots = keyspace.slots.set_of(group);
        let mut read = ReadRequest::new(level, Query::Changes(query));
        read.slots = Some(Box::new(slots));

        let request = request(keyspace, group, read, until);
        let answered = self.service.dispatch.ask(request, self.trace).await?;
        let Answer::Changes { reached, .. } = answered.answer else {
            return Err(unexpected_answer(&answered.answer));
        };
        Ok(GroupStart { group, position: WatchPosition::at(reached), map_version: answered.receipt.map_version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_types::{Mode, NodeId};

    /// Resumes a watch of a keyspace with the groups 1 and 2. Group 3 belongs to another keyspace.
    fn resume(token: &str, selection: &Selection) -> Result<WatchToken, RequestError> {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        for (name, groups) in [("k", 2), ("other", 1)] {
            let mut options = KeyspaceOptions::of(Mode::Sync, 1);
            options.groups = groups;
            map.add_keyspace(name, options).unwrap();
        }
        let keyspace = map.keyspace_by_name("k").unwrap();
        resumed(token.parse().unwrap(), &map, keyspace, selection)
    }

    #[tokio::test]
    async fn watches_share_only_the_reads_that_begin_after_their_calls() {
        let starts = SharedStarts::default();
        let read = async |number| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::task::yield_now().await;
            Err(RequestError::WrongGroup { map_version: MapVersion(number) })
        };
        let results = futures::future::join_all((0..4).map(|number| starts.read(KeyspaceId(1), read(number)))).await;
        let expected = [0, 1, 1, 1].map(|number| RequestError::WrongGroup { map_version: MapVersion(number) });
        assert!(results.into_iter().filter_map(Result::err).eq(expected));
    }

    #[test]
    fn a_watch_token_needs_a_position_for_every_group_and_for_no_other_keyspace() {
        let one = resume("w1;0;1=1.5,2=1.6", &Selection::Key("a".into())).unwrap();
        assert_eq!(one.groups.len(), 1);
        for (token, named) in [("w1;0;1=1.5", "group g2"), ("w1;0;1=1.5,2=1.6,3=1.7", "group g3")] {
            let refused = resume(token, &Selection::All).unwrap_err();
            assert!(refused.to_string().contains(named), "{refused}");
        }
    }

    #[test]
    fn a_token_without_a_group_of_the_cluster_belongs_to_another_history() {
        for selection in [Selection::All, Selection::Key("a".into())] {
            assert_eq!(resume("w1;0;1000000007=1.5,2000000007=1.6", &selection), Err(other_history()));
        }
    }

    #[test]
    fn the_token_of_one_key_resumes_no_watch_of_other_keys() {
        let slot = fulcrum_cluster::slot_of(b"a", KeyspaceOptions::of(Mode::Sync, 1).partitioning());
        let token = format!("w1;0;1=1.5,2=1.6;{}", slot.0);
        assert!(resume(&token, &Selection::Key("a".into())).is_ok());
        assert!(resume(&token, &Selection::Prefix("x/{a}/".into())).is_ok(), "the prefix has the same slot");
        for other in [Selection::Key("b".into()), Selection::Prefix("{b}".into()), Selection::All] {
            assert_eq!(resume(&token, &other).unwrap_err().code(), "INVALID");
        }
    }

    #[test]
    fn a_token_can_load_every_slot_from_its_own_key_but_not_without_limit() {
        let loading = |entries: usize| {
            let mut token: WatchToken = "w1;0;1=1.5,2=1.6".parse().unwrap();
            let position = token.groups.get_mut(&GroupId(1)).unwrap();
            for (key, slot) in (0..entries).zip(SlotSet::ALL.iter().collect::<Vec<_>>().into_iter().cycle()) {
                position.add_loading(key.to_string().into(), std::iter::once(slot).collect());
            }
            resume(&token.to_string(), &Selection::All)
        };
        assert!(loading(SlotSet::ALL.len()).is_ok());
        assert_eq!(loading(LOADING_MAX + 1).unwrap_err().code(), "INVALID");
    }

    #[test]
    fn a_token_without_slots_loads_all_slots_of_its_groups() {
        let token = resume("w1;0;1=1.5~,2=1.6~6b", &Selection::All).unwrap();
        let loading = token.groups.values().flat_map(|position| position.loading.values());
        assert_eq!(loading.fold(SlotSet::EMPTY, |all, slots| all | *slots), SlotSet::ALL);
    }
}
