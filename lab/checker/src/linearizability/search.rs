//! The search for a valid order: just-in-time linearization over sets of configurations.
//!
//! The search visits the starts and ends of operations in order of time. An operation is open between its start and its
//! end. A configuration describes one way in which the operations so far can have taken effect. It contains the state
//! of the register and the open operations that have already taken effect. When an operation ends, it must have taken
//! effect. The search then extends every configuration that still lacks the operation. It tries all orders of open
//! operations in which this operation comes last. If no configuration remains, no order explains the history.
//!
//! Six rules keep the sets small, usually at one configuration. None of them changes the verdict:
//!
//! - An operation that changes nothing takes effect as soon as it can. Moving it earlier affects no other operation.
//! - Writes with known versions take effect in the order of their versions. Any other order would make one of them
//!   impossible.
//! - Of several identical writes with unknown outcomes, the earliest goes first.
//! - A write is optional if its outcome and its version are both unknown. The search applies an optional write only
//!   immediately before an operation that is impossible without the write. If no operation needs the optional write
//!   before it is overwritten, the search can omit it, because versions may have gaps. Otherwise, the search can delay
//!   the write until the first operation that needs it.
//! - The search drops a configuration in which an open operation can no longer take effect, because the version that
//!   the operation read has already been overwritten.
//! - The search drops a configuration B if another configuration A dominates it. A dominates B if three conditions
//!   hold. A and B have the same register state and have applied the same acknowledged writes. Every unknown-outcome
//!   write applied in A is also applied in B. Every read applied in B is also applied in A.
//!
//! An `op` is an index in [`KeyHistory::ops`]. A *ranked* write is one with a known version.

use super::prepare::{KeyHistory, Op};
use super::register::{Action, State, Transition};
use crate::history::ObservedValue;
use std::collections::HashSet;

/// One way in which the operations so far can have taken effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Configuration {
    pub(super) state: State,
    /// Open operations that have taken effect. Ranked writes are not listed here, because `state.rank` counts them.
    applied: Vec<u32>,
    /// Writes with an unknown outcome and an unknown version that have taken effect.
    applied_optional: Vec<u32>,
}

/// The result of a search.
pub(super) enum SearchResult {
    /// A valid order exists.
    Explained,
    /// No order explains this operation.
    Stuck(Stuck),
    /// The search exceeded its budget. `place` is the history index of the operation at which it stopped.
    Exhausted { place: usize },
}

/// Describes where the search failed: the operation that no order explains, and its context.
pub(super) struct Stuck {
    /// The operation that cannot be explained, as an index in the history.
    pub(super) place: usize,
    /// Possible states of the register before this operation.
    pub(super) before: Vec<State>,
    /// Other operations that were open when this operation ended, as indices in the history.
    pub(super) open: Vec<usize>,
}

/// Searches for a valid order of the operations. Gives up after trying `budget` configurations (partial orderings).
pub(super) fn search(prepared: &KeyHistory, budget: u64) -> SearchResult {
    let mut searcher = Searcher { prepared, open: Vec::new(), impossible_op: None, budget };
    let mut configurations = vec![Configuration::default()];

    for event in events(&prepared.ops) {
        // A start only opens the operation. The search decides about it as late as possible, at its end.
        let op = match event {
            Event::Begin(op) => {
                searcher.open.push(op);
                continue;
            }
            Event::End(op) => op,
        };

        let place = prepared.ops[op as usize].place;
        let Some(next) = searcher.extend_until_applied(op, configurations.clone()) else {
            return SearchResult::Exhausted { place };
        };

        // Without a configuration, no order exists. An open read whose version was overwritten explains that best.
        searcher.close(op, &next);
        if next.is_empty() {
            let culprit = searcher.impossible_op.unwrap_or(op);
            return SearchResult::Stuck(Stuck {
                place: prepared.ops[culprit as usize].place,
                before: states(configurations),
                open: searcher.open_places(),
            });
        }
        configurations = next;
    }
    SearchResult::Explained
}

/// The start or the end of an operation. Starts sort before ends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Begin(u32),
    End(u32),
}

/// Returns all starts and ends in order of time. At the same instant, starts come before ends, so such operations
/// overlap.
fn events(ops: &[Op]) -> impl Iterator<Item = Event> {
    let mut events = Vec::with_capacity(ops.len() * 2);
    for (index, op) in (0_u32..).zip(ops) {
        events.push((op.invoked, Event::Begin(index)));
        if let Some(deadline) = op.deadline {
            events.push((deadline, Event::End(index)));
        }
    }
    events.sort_unstable();
    events.into_iter().map(|(_, event)| event)
}

/// Returns the distinct register states of the configurations.
fn states(configurations: Vec<Configuration>) -> Vec<State> {
    let mut states: Vec<State> = configurations.into_iter().map(|c| c.state).collect();
    states.sort_unstable();
    states.dedup();
    states
}

/// The state of a search that all configurations share.
struct Searcher<'a> {
    prepared: &'a KeyHistory,
    /// Operations that have started and not ended.
    open: Vec<u32>,
    /// An open operation that became impossible in some configuration during the last call of `extend_until_applied`.
    impossible_op: Option<u32>,
    /// How many more configurations the search may extend.
    budget: u64,
}

impl Searcher<'_> {
    /// Extends the configurations in `from` in every possible way until operation `target` has taken effect, and
    /// returns the results. Returns `None` if the search budget is used up.
    fn extend_until_applied(&mut self, target: u32, from: Vec<Configuration>) -> Option<Vec<Configuration>> {
        let mut reached = Vec::new();
        let mut visited: HashSet<Configuration> = HashSet::new();
        let mut stack = from;
        self.impossible_op = None;

        while let Some(mut configuration) = stack.pop() {
            // Apply the reads that are possible now. Drop the configuration if it is too late for another read.
            self.apply_observations(&mut configuration);
            if let Some(op) = self.impossible_op_in(&configuration) {
                self.impossible_op = Some(op);
                continue;
            }

            // The target has ended, so the result no longer lists it among the open operations.
            if self.has_taken_effect(&configuration, target) {
                configuration.applied.retain(|&op| op != target);
                reached.push(configuration);
                continue;
            }

            // Otherwise try each operation that can come next. Several orders can lead to the same configuration.
            self.budget = self.budget.checked_sub(1)?;
            if !visited.is_empty() && visited.contains(&configuration) {
                continue;
            }
            stack.extend(self.successors(&configuration));
            visited.insert(configuration);
        }
        Some(undominated(reached, &self.prepared.ops))
    }

    /// Removes `ended` from the open operations. Also removes each unknown-outcome write whose version is known and
    /// that has taken effect in all `configurations`.
    fn close(&mut self, ended: u32, configurations: &[Configuration]) {
        let lowest_rank = configurations.iter().map(|c| c.state.rank).min().unwrap_or(0);
        let ops = &self.prepared.ops;
        self.open.retain(|&op| match ops[op as usize] {
            Op { deadline: None, action: Action::Write { rank: Some(rank), .. }, .. } => rank >= lowest_rank,
            _ => op != ended,
        });
    }

    fn op(&self, op: u32) -> &Op {
        &self.prepared.ops[op as usize]
    }

    /// Returns what `op` would do to a register in `state`.
    fn step(&self, state: State, op: u32) -> Transition {
        state.step(&self.op(op).action, &self.prepared.ranked)
    }

    fn has_taken_effect(&self, configuration: &Configuration, op: u32) -> bool {
        match self.op(op).action {
            Action::Write { rank: Some(rank), .. } => configuration.state.rank > rank,
            _ => configuration.applied.contains(&op) || configuration.applied_optional.contains(&op),
        }
    }

    /// Applies every open operation that is legal in this configuration and does not change its state.
    fn apply_observations(&self, configuration: &mut Configuration) {
        for &op in &self.open {
            let observes = matches!(self.op(op).action, Action::Observe { .. });
            if !observes || configuration.applied.contains(&op) {
                continue;
            }
            if let Transition::Silent = self.step(configuration.state, op) {
                insert(&mut configuration.applied, op);
            }
        }
    }

    /// Returns an open operation that can no longer take effect in this configuration, because the version that it read
    /// has already been overwritten.
    fn impossible_op_in(&self, configuration: &Configuration) -> Option<u32> {
        let state = configuration.state;
        let too_late = |version| version <= state.max_version && state.version != Some(version);
        let mut open = self.open.iter().copied();
        open.find(|&op| match self.op(op).action {
            Action::Observe { seen: Some(ObservedValue::Present { version: Some(v), .. }), .. } => {
                too_late(v) && !configuration.applied.contains(&op)
            }
            _ => false,
        })
    }

    /// Returns the configurations that follow if one more operation takes effect, with the optional writes that it
    /// needs.
    fn successors(&self, configuration: &Configuration) -> Vec<Configuration> {
        let mut successors = Vec::new();
        for op in self.candidates(configuration) {
            let Transition::Moves(state) = self.step(configuration.state, op) else {
                continue;
            };
            let next = self.with_applied(configuration, op, state);
            if self.is_optional(op) {
                self.add_enabled_operations(configuration.state, &next, &mut successors)
            } else {
                successors.push(next)
            }
        }
        successors
    }

    /// Adds to `successors` one configuration for each open operation that an optional write (see `is_optional`) has
    /// made legal. `before` is the state before that write, and `after` is the configuration after it.
    fn add_enabled_operations(&self, before: State, after: &Configuration, successors: &mut Vec<Configuration>) {
        for op in self.candidates(after) {
            if !matches!(self.step(before, op), Transition::Illegal) {
                continue;
            }
            match self.step(after.state, op) {
                Transition::Illegal => {}
                Transition::Moves(state) if self.is_optional(op) => {
                    let next = self.with_applied(after, op, state);
                    self.add_enabled_operations(after.state, &next, successors);
                }
                Transition::Moves(state) => successors.push(self.with_applied(after, op, state)),
                Transition::Silent => successors.push(self.with_applied(after, op, after.state)),
            }
        }
    }

    /// Open operations that can take effect next.
    fn candidates<'a>(&'a self, configuration: &'a Configuration) -> impl Iterator<Item = u32> + 'a {
        self.open.iter().copied().filter(|&op| {
            let waits_for_twin = (self.op(op).twin).is_some_and(|t| !configuration.applied_optional.contains(&t));
            !waits_for_twin && !self.has_taken_effect(configuration, op)
        })
    }

    /// Whether this is a write with an unknown outcome and an unknown version.
    fn is_optional(&self, op: u32) -> bool {
        let op = self.op(op);
        op.deadline.is_none() && matches!(op.action, Action::Write { rank: None, .. })
    }

    /// Returns a copy of `from` in which `op` has taken effect and has produced `state`.
    fn with_applied(&self, from: &Configuration, op: u32, state: State) -> Configuration {
        let mut next = Configuration { state, ..from.clone() };
        match self.op(op) {
            Op { action: Action::Write { rank: Some(_), .. }, .. } => {}
            Op { deadline: None, .. } => insert(&mut next.applied_optional, op),
            _ => insert(&mut next.applied, op),
        }
        next
    }

    /// Returns the history indices of the open operations.
    fn open_places(&self) -> Vec<usize> {
        self.open.iter().map(|&op| self.op(op).place).collect()
    }
}

/// Inserts `op` into a set that is stored as a sorted vector.
fn insert(sorted: &mut Vec<u32>, op: u32) {
    if let Err(index) = sorted.binary_search(&op) {
        sorted.insert(index, op);
    }
}

/// Removes each configuration that another one dominates, as the module comment defines it.
fn undominated(mut configurations: Vec<Configuration>, ops: &[Op]) -> Vec<Configuration> {
    if configurations.len() < 2 {
        return configurations;
    }

    // In this order, a configuration precedes all those that it dominates.
    configurations.sort_unstable_by(|a, b| {
        let order = |c: &Configuration| (c.state, c.applied_optional.len(), usize::MAX - c.applied.len());
        order(a).cmp(&order(b)).then_with(|| a.cmp(b))
    });

    let mut kept: Vec<Configuration> = Vec::with_capacity(configurations.len());
    for candidate in configurations {
        let mut same_state = (kept.iter().rev()).take_while(|k| k.state == candidate.state);
        if !same_state.any(|k| dominates(k, &candidate, ops)) {
            kept.push(candidate);
        }
    }
    kept
}

/// Whether `better` dominates `other`. Both must have the same register state.
fn dominates(better: &Configuration, other: &Configuration, ops: &[Op]) -> bool {
    let observes = |op: &u32| matches!(ops[*op as usize].action, Action::Observe { .. });
    let in_both = |op: &u32| other.applied.binary_search(op).is_ok();
    is_subset(&better.applied_optional, &other.applied_optional)
        && is_subset(&other.applied, &better.applied)
        && better.applied.iter().all(|op| observes(op) || in_both(op))
}

fn is_subset(small: &[u32], large: &[u32]) -> bool {
    small.iter().all(|op| large.binary_search(op).is_ok())
}
