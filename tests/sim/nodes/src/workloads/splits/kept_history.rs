//! Checks the history that replicas keep for watches, at the end of a run with [`Feature::History`].
//!
//! Each replica serves its whole history, which must equal the changes of the replayed log, except those of locks.
//! Without a limit in bytes, rebuilt replicas must have copied all that their peers have, and the others must have
//! dropped nothing.

use super::logs::Replay;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_cluster::locks;
use fulcrum_types::{
    Answer, Change, ChangesQuery, Cursor, GroupId, Index, Level, LogPosition, NodeId, Operation, Query, ReadRequest,
    RequestError, Selection,
};
use std::time::Duration;

const PROPERTY: &str = "history of watches";

impl World {
    pub(crate) fn check_kept_history(&mut self) {
        if !self.plan.has(Feature::History) || self.failure.is_some() {
            return;
        }
        let disks = self.inspect_all().map_err(|failure| failure.reason);
        let replays = match disks.and_then(|disks| self.replay_all(&disks)) {
            Ok(replays) => replays,
            Err(reason) => return self.fail(PROPERTY, reason),
        };

        let due = self.now + self.plan.recovery_limit;
        self.wait("progress (backfills)", due, World::are_backfills_done);
        for (group, node) in self.all_replicas() {
            // The reads of this check make a group count as watched, so a replica can begin its backfill only now.
            if self.kept_after(group, node).is_none() {
                self.wait("progress (backfills)", self.now + self.plan.recovery_limit, World::are_backfills_done);
            }
            let verdict = self.check_history_at(group, node, &replays[&group]);
            self.require(PROPERTY, verdict.map_err(|why| format!("{group} on {node}: {why}")));
        }
    }

    /// Returns the index after which a replica has its history, unless the replica is off or still copies it.
    pub(crate) fn kept_after(&self, group: GroupId, node: NodeId) -> Option<Index> {
        let host = &self.hosts[&node];
        let mut statuses = host.node.iter().flat_map(|running| running.group_statuses(host.now(self.now)));
        let history = statuses.find(|status| status.group == group)?.history;
        (!history.is_backfilling).then_some(history.kept_after)
    }

    /// Whether neither a limit nor a filling disk can have shortened a history of the group.
    fn keeps_all_history(&self, group: GroupId) -> bool {
        let mut nodes = self.plan.map.replicas(group).iter();
        self.plan.keeps_all_history() && !nodes.any(|node| self.disks.was_short(*node, 0))
    }

    fn are_backfills_done(&self) -> bool {
        // A relocation removes its old replica after the backfill of the new one.
        if !self.splits.relocations.is_idle() {
            return false;
        }
        self.plan.groups.iter().all(|plan| {
            let kept: Vec<_> = plan.replicas.iter().map(|node| self.kept_after(plan.group, *node)).collect();
            kept.iter().all(|after| after.is_some() && (*after == kept[0] || !self.keeps_all_history(plan.group)))
        })
    }

    fn check_history_at(&mut self, group: GroupId, node: NodeId, replay: &Replay) -> Result<(), String> {
        let due = self.now + self.plan.recovery_limit;
        let kept_after = self.kept_after(group, node).ok_or("the replica has begun another backfill")?;
        let must_be_whole = self.keeps_all_history(group) && self.original_members(group).next().is_some();
        if must_be_whole && kept_after > replay.forked_at {
            return Err(format!("the history begins after {kept_after} instead of {}", replay.forked_at));
        }

        let first = LogPosition::new(replay.log.epoch_at(kept_after).unwrap_or_default(), kept_after);
        let served = match self.read_history(group, node, first, replay.log.last, due) {
            Ok(served) => served,
            // The replica has applied its limit since the status.
            Err(RequestError::Compacted { .. }) if self.kept_after(group, node) > Some(kept_after) => {
                return self.check_history_at(group, node, replay);
            }
            Err(error) => return Err(format!("cannot read the history after {first}: {error}")),
        };

        let is_replayed = |change: &&Change| change.position.index <= replay.log.last;
        let mut served = served.iter().filter(is_replayed);
        let is_expected = |change: &&Change| change.position.index > kept_after && !locks::is_lock_key(&change.key);
        let logged = replay.changes.iter().filter(is_replayed).filter(is_expected);
        for expected in logged.map(Some).chain([None]) {
            let found = served.next();
            if found != expected {
                return Err(format!("the history has {found:?} instead of {expected:?}"));
            }
        }

        if kept_after == replay.forked_at && self.rebuilt.contains_key(&(group, node)) {
            self.record.count(Situation::HistoryBackfilled);
        }
        Ok(())
    }

    /// Polls one replica for the changes after `first`, at least up to `last`.
    fn read_history(
        &mut self,
        group: GroupId,
        node: NodeId,
        first: LogPosition,
        last: Index,
        due: Time,
    ) -> Result<Vec<Change>, RequestError> {
        let mut served = Vec::new();
        let mut cursor = Cursor::behind(first);
        while self.failure.is_none() && (cursor.position.index < last || cursor.part.is_some()) {
            let query = ChangesQuery {
                after: Some(cursor),
                selection: Selection::All,
                max_bytes: 1 << 20,
                wait: Duration::ZERO,
                through: None,
            };
            let poll = Operation::Read(ReadRequest::new(Level::Eventual, Query::Changes(query)));
            match self.call_node(node, group, poll, SEC).map(|answered| answered.answer) {
                Err(error @ (RequestError::Compacted { .. } | RequestError::HistoryLost { .. })) => return Err(error),
                late if self.now >= due => return Err(late.err().unwrap_or(RequestError::DeadlineExceeded)),
                Ok(Answer::Changes { changes, reached, .. }) => {
                    served.extend(changes);
                    cursor = reached;
                }
                _ => self.run_until(self.now + 20 * MS),
            }
        }
        Ok(served)
    }
}
