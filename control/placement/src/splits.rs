//! Plans splits, a few at a time. `rules` chooses the groups, and `obstacles` tells which of them must wait.
//!
//! This file keeps the timers. They delay the next attempt after an abort, end a plan that the replicas have not ended,
//! and prevent decisions on measurements from before a split.

mod bookkeeping;
mod obstacles;
mod rules;

pub use obstacles::ScaleStatus;
pub(crate) use obstacles::running_scales;

use crate::cluster_state::ClusterState;
use crate::effect::{Effect, SplitObstacle, SplitProposal, SplitReason};
use crate::ring::split_slots;
use crate::turn::Turn;
use bookkeeping::{CopiedBookkeeping, inherited_for};
use fulcrum_types::{GroupId, Mono};
use rules::KeyspaceGroups;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of planned splits. Their decisions compete for the cluster map while clients wait.
const PLANS_MAX: usize = 3;
/// The same for a scale. A node decides all splits that it leads together.
const SCALE_PLANS_MAX: usize = 8;
/// Placement aborts a plan of this age. A live replica aborts it much earlier.
const PLAN_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after an abort doubles from this value up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How long a load must last. The rates are averages over 20 s, so they then no longer include the other half.
const LOAD_LASTS_FOR: Duration = Duration::from_secs(60);
/// Time for the replicas to apply a decided split.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// What placement has observed of a group since its last split.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Until this time, measurements can include the other half.
    stale_until: Mono,
    /// Until this time, the group can have bookkeeping from before the split.
    inherits_until: Mono,
    /// The planned child, and when placement first saw it.
    plan: Option<(GroupId, Mono)>,
    /// The pause after the last attempt. Zero before the first one.
    pause: Duration,
    next_attempt: Mono,
    overloaded_since: Option<Mono>,
}

/// The part of placement that plans splits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Splitter {
    histories: BTreeMap<GroupId, History>,
    /// The groups that should split and have no plan.
    wanted: Vec<(SplitReason, GroupId)>,
    /// The number of plans in the cluster map.
    planned: usize,
    /// Whether the last step has proposed splits.
    has_proposed: bool,
}

impl Splitter {
    /// The number of groups that should split, with or without a plan.
    pub(crate) fn splits_wanted(&self) -> usize {
        self.wanted.len() + self.planned
    }

    pub(crate) fn is_splitting(&self) -> bool {
        self.has_proposed || self.planned > 0
    }

    /// Updates the timers, and finds the groups that should split.
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState) {
        self.observe_decisions(now, cluster_state);
        self.planned = 0;
        for (id, group) in &cluster_state.groups {
            let history = self.histories.entry(*id).or_default();
            history.plan.take_if(|(child, _)| group.planned_child != Some(*child));
            if let Some(child) = group.planned_child {
                history.plan.get_or_insert((child, now));
                history.next_attempt = now + history.pause;
                self.planned += 1;
            }
        }

        self.wanted.clear();
        for keyspace in KeyspaceGroups::all(cluster_state) {
            let mut wanted = Vec::from_iter(keyspace.to_scale().into_iter().map(|id| (SplitReason::Scale, id)));
            wanted.extend(self.find_outgrown(now, &keyspace));
            let mut listed = BTreeSet::new();
            wanted.retain(|(_, id)| cluster_state.groups[id].planned_child.is_none() && listed.insert(*id));
            self.wanted.extend(wanted.into_iter().take(keyspace.room()));
        }

        // A long scale must not delay the splits of other keyspaces.
        self.wanted.sort_by_key(|(reason, _)| *reason);
    }

    /// Restarts the histories of both halves of each new split. To a new placement leader, all splits are new.
    fn observe_decisions(&mut self, now: Mono, cluster_state: &ClusterState) {
        let stale_until = now + APPLIED_WITHIN + 2 * cluster_state.settings.survey_interval();
        for (id, group) in &cluster_state.groups {
            if let Some(parent) = group.parent
                && !self.histories.contains_key(id)
            {
                let keyspace = cluster_state.keyspaces.get(&group.keyspace);
                let inherits_until = now + keyspace.map(inherited_for).unwrap_or_default();
                let history = History { stale_until, inherits_until, ..History::default() };
                self.histories.extend([parent, *id].map(|half| (half, history)));
            }
        }
        self.histories.retain(|id, _| cluster_state.groups.contains_key(id));
    }

    /// Returns the groups that should split for their size or their load, the largest first.
    fn find_outgrown(&mut self, now: Mono, keyspace: &KeyspaceGroups) -> Vec<(SplitReason, GroupId)> {
        let mut outgrown = Vec::new();
        for (id, excess) in keyspace.excesses() {
            let history = self.histories.entry(id).or_default();
            let overloaded_since = history.overloaded_since.unwrap_or(now);
            history.overloaded_since = (excess == Some(SplitReason::Load)).then_some(overloaded_since);
            let has_lasted = history.overloaded_since.is_none_or(|since| now.since(since) >= LOAD_LASTS_FOR);
            if let Some(reason) = excess
                && has_lasted
                && now >= history.stale_until
            {
                outgrown.push((reason, id));
            }
        }
        outgrown
    }

    /// Aborts old plans, and proposes new ones. `is_busy` tells whether a group is changing its primary.
    pub(crate) fn plan(
        &mut self,
        now: Mono,
        turn: &mut Turn,
        is_busy: impl Fn(GroupId) -> bool,
        effects: &mut Vec<Effect>,
    ) {
        self.hold_or_abort(now, turn, effects);

        let cluster_state = turn.cluster_state;
        let recently_split = self.histories.iter().filter(|(_, history)| now < history.inherits_until);
        let mut copied = CopiedBookkeeping::new(cluster_state, recently_split.map(|(id, _)| *id).collect());
        let mut proposals = Vec::new();
        for &(reason, parent) in &self.wanted {
            let history = self.histories.entry(parent).or_default();
            let obstacle = SplitObstacle::of(cluster_state, parent).or_else(|| copied.obstacle(parent, reason));
            if now < history.next_attempt || obstacle.is_some() {
                continue;
            }

            // A relocation would delay the split, and copy twice as much as after it. But an overfull disk cannot wait.
            if !cluster_state.groups[&parent].placed.iter().any(|node| turn.disks.of(*node).is_overfull()) {
                turn.splitting.insert(parent);
            }
            let plans_max = if reason == SplitReason::Scale { SCALE_PLANS_MAX } else { PLANS_MAX };
            if self.planned + proposals.len() < plans_max && !is_busy(parent) && !turn.changed_groups.contains(&parent)
            {
                history.pause = (2 * history.pause).clamp(FIRST_PAUSE, LONGEST_PAUSE);
                history.next_attempt = now + history.pause;
                let slots = split_slots(&cluster_state.groups[&parent].slots);
                turn.splitting.insert(parent);
                copied.add_copy(parent);
                proposals.push(SplitProposal { parent, slots, reason });
            }
        }

        self.has_proposed = !proposals.is_empty();
        if self.has_proposed {
            effects.push(Effect::PlanSplits(proposals));
        }
    }

    /// Keeps balancing away from planned and recent splits, and aborts the plans that are too old.
    fn hold_or_abort(&self, now: Mono, turn: &mut Turn, effects: &mut Vec<Effect>) {
        for (&parent, history) in &self.histories {
            if history.plan.is_some() || now < history.stale_until {
                turn.splitting.insert(parent);
            }
            if let Some((child, _)) = history.plan.filter(|(_, since)| now.since(*since) >= PLAN_TIMEOUT) {
                effects.push(Effect::AbortSplit { parent, child });
            }
        }
    }
}
